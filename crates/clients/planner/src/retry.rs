//! Retries requests, so that a command survives when the node it is connected to briefly loses
//! quorum.

use std::time::Duration;

use conduct_client::ClientError;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

/// Retries a request while the node is busy (429), unavailable (503) or unable to get the change
/// confirmed by a quorum (504), or while another release conflicts with it. The request must be
/// idempotent.
pub async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut retries = Retries::default();
    loop {
        let result = request().await;
        match &result {
            Err(error) if retries.wait_for_retry(error).await => {}
            _ => return result,
        }
    }
}

/// State for a handwritten retry loop. Used where the request cannot be passed to [`retry`] as a
/// closure.
#[derive(Default)]
pub struct Retries {
    first_failure: Option<Instant>,
}

impl Retries {
    /// Returns whether the request should be retried after `error`. If so, sleeps for the retry
    /// interval first.
    pub async fn wait_for_retry(&mut self, error: &ClientError) -> bool {
        let should_retry = matches!(error.status(), Some(429 | 503 | 504))
            && self.first_failure.get_or_insert_with(Instant::now).elapsed() < RETRY_TIME_MAX;
        if should_retry {
            sleep(RETRY_INTERVAL).await;
        }
        should_retry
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
            let status = statuses.borrow_mut().next().expect("no request after a rejection");
            let (url, phrase, code, body) = Default::default();
            Err::<(), _>(ClientError::Status { url, status, phrase, code, body })
        };
        assert_eq!(retry(request).await.unwrap_err().status(), Some(403));
    }
}
