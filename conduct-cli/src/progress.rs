//! Shows how far a transfer is.

use std::time::Duration;

use conduct_client::{ByteCounter, ClientError};

use crate::Progress;

const REDRAW: Duration = Duration::from_millis(100);

/// Shows how many bytes were sent or fetched so far.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = Result<T, ClientError>>,
    counter: &ByteCounter,
    mut progress: Progress<'_>,
) -> Result<T, ClientError> {
    let mut work = Box::pin(work);
    let mut shown = 0;
    loop {
        let done = tokio::time::timeout(REDRAW, &mut work).await;
        let now = counter.bytes();
        progress.add(now.saturating_sub(shown));
        shown = shown.max(now);
        if let Ok(done) = done {
            return done;
        }
    }
}
