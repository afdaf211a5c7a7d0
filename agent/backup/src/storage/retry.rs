//! Adds time limits and retries to a storage.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::{FolderList, Storage, StoredObject};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::ContentId;

/// The waits before the retries. After the last retry, a call fails unless it belongs to an upload.
const DELAYS_MS: [u64; 4] = [250, 1000, 3000, 8000];
/// A call that has taken this long is repeated only once.
const PATIENCE: Duration = Duration::from_secs(45);
/// The calls of an upload are repeated for this long, because a failure would waste all earlier work.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(5 * 60);
/// An attempt fails after this time, plus the time for its bytes at the slowest rate.
const CALL_LIMIT: Duration = Duration::from_secs(90);
const SLOWEST_BYTES_PER_SECOND: u64 = 32 << 10;
/// The size of a long list, for its time limit.
const LIST_BYTES: u64 = 8 << 20;

/// Returns a storage whose calls always end, and survive a short outage.
pub fn retrying(storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
    Arc::new(Retrying { inner: storage, is_uploading: AtomicBool::new(false) })
}

struct Retrying {
    inner: Arc<dyn Storage>,
    /// Whether a write has succeeded. Before that, a target that is down must show at once.
    is_uploading: AtomicBool,
}

type Attempt<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Returns the wait after `retry` earlier retries, or `None` if the call must fail. `asked` is the wish
/// of the server.
fn delay(retry: usize, elapsed: Duration, asked: Duration, is_uploading: bool) -> Option<Duration> {
    let usual = Duration::from_millis(DELAYS_MS[retry.min(DELAYS_MS.len() - 1)]);
    if is_uploading {
        let left = UPLOAD_PATIENCE.checked_sub(elapsed)?;
        return Some(usual.max(asked.min(left)));
    }
    (retry == 0 || (retry < DELAYS_MS.len() && elapsed < PATIENCE)).then_some(usual)
}

impl Retrying {
    async fn repeat<'a, T>(&self, bytes: u64, attempt: impl Fn() -> Attempt<'a, T>) -> Result<T> {
        let limit = CALL_LIMIT + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
        let silence = format!("the target did not answer in {} seconds", limit.as_secs());
        let start = Instant::now();
        let mut retry = 0;
        loop {
            let is_uploading = self.is_uploading.load(Ordering::Relaxed);
            let error = match timeout(limit, attempt()).await {
                Ok(Err(error)) if error.kind() == RepoErrorKind::Unreachable => error,
                Ok(result) => return result,
                Err(_) if is_uploading => RepoError::new(RepoErrorKind::Unreachable, silence.as_str()),
                Err(_) => return Err(RepoError::new(RepoErrorKind::Unreachable, silence)),
            };
            let wait = delay(retry, start.elapsed(), error.retry_after(), is_uploading).ok_or(error)?;
            // Up to a quarter more, so that parallel requests do not return together.
            sleep(wait + wait * u32::from(ContentId::random().0[0]) / 1024).await;
            retry += 1;
        }
    }
}

#[async_trait]
impl Storage for Retrying {
    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.put_confirmed(name, data).await.map(drop)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let bytes = range.as_ref().map_or(0, |range| range.end.saturating_sub(range.start));
        self.repeat(bytes, || self.inner.get(name, range.clone())).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>> {
        Ok(self.list_whole(folder).await?.objects)
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.repeat(0, || self.inner.delete(name)).await
    }

    async fn list_whole(&self, folder: &str) -> Result<FolderList> {
        self.repeat(LIST_BYTES, || self.inner.list_whole(folder)).await
    }

    async fn put_confirmed(&self, name: &str, data: Bytes) -> Result<bool> {
        let is_confirmed = self.repeat(data.len() as u64, || self.inner.put_confirmed(name, data.clone())).await?;
        self.is_uploading.store(true, Ordering::Relaxed);
        Ok(is_confirmed)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::storage::FolderStorage;

    /// Returns the number of attempts and the seconds until a call fails. Each attempt takes `seconds`.
    async fn failure(error: RepoError, seconds: u64, is_uploading: bool) -> (u32, u64) {
        let inner = Arc::new(FolderStorage::new("unused".into()));
        let storage = Retrying { inner, is_uploading: AtomicBool::new(is_uploading) };
        let attempts = Cell::new(0);
        let start = Instant::now();
        let result = storage.repeat::<()>(0, || {
            attempts.set(attempts.get() + 1);
            let error = error.clone();
            Box::pin(async move {
                sleep(Duration::from_secs(seconds)).await;
                Err(error)
            })
        });
        assert_eq!(result.await.unwrap_err().kind(), error.kind());
        (attempts.get(), start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_bounded() {
        use RepoErrorKind::{Refused, Unreachable};
        for (kind, seconds, expected) in
            [(Refused, 0, 1), (Unreachable, 0, 5), (Unreachable, 60, 2), (Unreachable, 999, 1)]
        {
            let (attempts, _) = failure(RepoError::new(kind, "failed"), seconds, false).await;
            assert_eq!(attempts, expected, "{kind:?} after {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_waits_five_minutes_for_a_busy_or_silent_target() {
        for seconds in [0, 999] {
            let (_, waited) = failure(RepoError::new(RepoErrorKind::Unreachable, "busy"), seconds, true).await;
            assert!((300..400).contains(&waited), "{waited} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_waits_as_long_as_the_server_asks_within_its_patience() {
        for (asked, expected) in [(160, 3), (86_400, 2)] {
            let busy = RepoError::new(RepoErrorKind::Unreachable, "busy").with_retry_after(Duration::from_secs(asked));
            let (attempts, waited) = failure(busy, 0, true).await;
            assert!(attempts == expected && waited < 400, "{attempts} attempts in {waited} s");
        }
    }
}
