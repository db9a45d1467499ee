//! Lets a command outlast a short quarantine of the node that it talks to.

use std::time::Duration;

use conduct_client::ClientError;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

/// Repeats a request while the node is busy (429), accepts none (503) or cannot confirm it (504). So the
/// request must do no harm if it takes effect twice.
pub(crate) async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut retries = Retries::default();
    loop {
        let result = request().await;
        match &result {
            Err(error) if retries.waits_after(error).await => {}
            _ => return result,
        }
    }
}

/// The same for a request that no closure can make.
#[derive(Default)]
pub(crate) struct Retries {
    first_failure: Option<Instant>,
}

impl Retries {
    /// Returns whether to try again.
    pub(crate) async fn waits_after(&mut self, error: &ClientError) -> bool {
        let may_pass = matches!(error.status(), Some(429 | 503 | 504))
            && self.first_failure.get_or_insert_with(Instant::now).elapsed() < RETRY_TIME_MAX;
        if may_pass {
            sleep(RETRY_INTERVAL).await;
        }
        may_pass
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn only_temporary_errors_are_retried() {
        let statuses = RefCell::new([429, 503, 504, 403].into_iter());
        let request = || async {
            let status = statuses.borrow_mut().next().expect("no request after a refusal");
            let (url, phrase, code, body) = Default::default();
            Err::<(), _>(ClientError::Status { url, status, phrase, code, body })
        };
        assert_eq!(retry(request).await.unwrap_err().status(), Some(403));
    }
}
