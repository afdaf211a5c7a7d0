//! Adds time limits and retries to a storage.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::{Storage, StoredObject};
use crate::error::{RepoError, RepoErrorKind, Result};

/// The waits before the retries. After the last retry, the call fails.
const DELAYS_MS: [u64; 4] = [250, 1000, 3000, 8000];
/// A call that has taken this long is repeated only once.
const PATIENCE: Duration = Duration::from_secs(45);
/// An attempt fails after this time, plus the time for its bytes at the slowest rate.
const CALL_LIMIT: Duration = Duration::from_secs(90);
const SLOWEST_BYTES_PER_SECOND: u64 = 32 << 10;
/// The size of a long list, for its time limit.
const LIST_BYTES: u64 = 8 << 20;

/// Returns a storage whose calls always end, and survive a short outage.
pub fn retrying(storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
    Arc::new(Retrying(storage))
}

struct Retrying(Arc<dyn Storage>);

type Attempt<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

async fn repeat<'a, T>(bytes: u64, attempt: impl Fn() -> Attempt<'a, T>) -> Result<T> {
    let limit = CALL_LIMIT + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
    let silent = |_| {
        RepoError::new(RepoErrorKind::Unreachable, format!("the target did not answer in {} seconds", limit.as_secs()))
    };
    let start = Instant::now();
    let mut delays = DELAYS_MS.into_iter().enumerate();
    loop {
        let error = match timeout(limit, attempt()).await.map_err(silent)? {
            Err(error) if error.kind() == RepoErrorKind::Unreachable => error,
            result => return result,
        };
        match delays.next() {
            Some((retry, delay)) if retry == 0 || start.elapsed() < PATIENCE => {
                sleep(Duration::from_millis(delay)).await
            }
            _ => return Err(error),
        }
    }
}

#[async_trait]
impl Storage for Retrying {
    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        repeat(data.len() as u64, || self.0.put(name, data.clone())).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let bytes = range.as_ref().map_or(0, |range| range.end.saturating_sub(range.start));
        repeat(bytes, || self.0.get(name, range.clone())).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>> {
        repeat(LIST_BYTES, || self.0.list(folder)).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        repeat(0, || self.0.delete(name)).await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_are_bounded() {
        use RepoErrorKind::{Refused, Unreachable};
        for (kind, seconds, expected) in
            [(Refused, 0, 1), (Unreachable, 0, 5), (Unreachable, 60, 2), (Unreachable, 999, 1)]
        {
            let attempts = Cell::new(0);
            let result = repeat::<()>(0, || {
                attempts.set(attempts.get() + 1);
                Box::pin(async move {
                    sleep(Duration::from_secs(seconds)).await;
                    Err(RepoError::new(kind, "failed"))
                })
            });
            assert_eq!(result.await.unwrap_err().kind(), kind);
            assert_eq!(attempts.get(), expected, "{kind:?} after {seconds} s");
        }
    }
}
