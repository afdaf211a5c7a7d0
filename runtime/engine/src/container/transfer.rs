//! Keeps clients that copy files from blocking a container.
//!
//! A *transfer* reads or writes the files of a container at the speed of a client, as `export` and
//! `cp` do. It does not hold the lock of the container. A start or a removal changes these files, so
//! it gives the transfers a short time to finish, and then interrupts them. The clients get an error.
//! A transfer is also interrupted if its client stalls while another access waits for the files.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Time for transfers to finish before a start or a removal interrupts them.
const FINISH_TIME_MAX: Duration = Duration::from_secs(3);

/// Time for an interrupted transfer to end. After that, it probably hangs on a mount, and is ignored.
const END_TIME_MAX: Duration = Duration::from_secs(3);

/// Time without progress after which a client counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(3);

/// Interval at which a waiting access asks stalled transfers to end.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

/// The transfers of one container.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// While the container is stopped, each access mounts its writable layer. So a writer must be
    /// alone.
    pub(super) layer: Arc<RwLock<()>>,
    active: Mutex<(TaskTracker, CancellationToken)>,
    is_awaited: Arc<Notify>,
}

/// Tells a transfer when it must end.
#[derive(Clone, Debug, Default)]
pub(super) struct Interruption {
    pub(super) token: CancellationToken,
    /// Notified while another access waits for [`Transfers::layer`].
    is_awaited: Arc<Notify>,
}

impl Interruption {
    /// Waits for one call of a client's stream. Returns `None` if the transfer must end.
    async fn guard<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let is_in_the_way = async {
            sleep(STALL_TIME).await;
            self.is_awaited.notified().await;
        };
        tokio::select! {
            result = self.token.run_until_cancelled(call) => result,
            () = is_in_the_way => {
                self.token.cancel();
                None
            }
        }
    }
}

/// A transfer in progress.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) interruption: Interruption,
    _tracked: TaskTrackerToken,
}

impl Transfers {
    /// Registers a transfer. The caller must hold the lock of the container.
    pub(super) fn begin(&self) -> Transfer {
        let (tracker, interrupted) = &*self.active.lock();
        let interruption = Interruption { token: interrupted.child_token(), is_awaited: Arc::clone(&self.is_awaited) };
        Transfer { interruption, _tracked: tracker.token() }
    }

    /// Waits for a lock on [`Self::layer`], and meanwhile interrupts the transfers of stalled clients.
    pub(super) async fn acquire<T>(&self, lock: impl Future<Output = T>) -> T {
        tokio::pin!(lock);
        loop {
            match timeout(ASK_INTERVAL, &mut lock).await {
                Ok(guard) => return guard,
                Err(_) => self.is_awaited.notify_waiters(),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active.lock().0.is_empty()
    }

    /// Ends all transfers. The caller must hold the lock of the container.
    pub(super) async fn end(&self, container: &str) {
        let (tracker, interrupted) = std::mem::take(&mut *self.active.lock());
        tracker.close();
        if timeout(FINISH_TIME_MAX, tracker.wait()).await.is_err() {
            tracing::warn!(
                container.id = container,
                "a client still copies files of a container that must start or be removed; the copy is interrupted"
            );
            interrupted.cancel();
            drop(timeout(END_TIME_MAX, tracker.wait()).await);
        }
    }
}

/// The stream of a client. Each call runs on another thread, so that the transfer can end while the
/// client is stalled.
pub(super) struct ClientStream<T> {
    /// `None` after an interruption.
    stream: Option<T>,
    interruption: Interruption,
    tokio: Handle,
}

impl<T: Send + 'static> ClientStream<T> {
    /// Must be called on a blocking thread of tokio.
    pub(super) fn new(stream: T, interruption: Interruption) -> Self {
        Self { stream: Some(stream), interruption, tokio: Handle::current() }
    }

    fn call<R: Send + 'static>(
        &mut self,
        call: impl FnOnce(&mut T) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let interrupted = || io::Error::other("the copy was interrupted");
        let mut stream =
            self.stream.take().filter(|_| !self.interruption.token.is_cancelled()).ok_or_else(interrupted)?;
        let running = self.tokio.spawn_blocking(move || (call(&mut stream), stream));
        let ended = self.tokio.block_on(self.interruption.guard(running));
        let (result, stream) = ended.ok_or_else(interrupted)??;
        self.stream = Some(stream);
        result
    }
}

impl<T: Write + Send + 'static> Write for ClientStream<T> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = data.to_vec();
        // Flush at once. Otherwise dropping the stream could wait for the client.
        self.call(move |stream| stream.write_all(&data).and_then(|()| stream.flush()).map(|()| data.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T: Read + Send + 'static> Read for ClientStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut data = vec![0; buffer.len()];
        let (length, data) = self.call(move |stream| Ok((stream.read(&mut data)?, data)))?;
        buffer[..length].copy_from_slice(&data[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfer_that_finishes_in_time_is_not_interrupted() {
        let transfers = Transfers::default();
        let transfer = transfers.begin();
        let interrupted = transfer.interruption.token.clone();
        let finish = async {
            sleep(FINISH_TIME_MAX / 2).await;
            drop(transfer);
        };
        let end = async {
            transfers.end("c").await;
            tokio::time::Instant::now()
        };
        let begun = tokio::time::Instant::now();
        assert_eq!(tokio::join!(end, finish).0 - begun, FINISH_TIME_MAX / 2);
        assert!(!interrupted.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_that_hangs_delays_only_one_change() {
        let transfers = Transfers::default();
        let hung = transfers.begin();
        transfers.end("c").await;
        assert!(hung.interruption.token.is_cancelled() && transfers.is_empty());
        assert!(!transfers.begin().interruption.token.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_is_interrupted_only_if_it_stalls_while_another_access_waits() {
        let transfers = Transfers::default();
        let (transfer, reading) = (transfers.begin(), transfers.layer.read().await);
        let client = &transfer.interruption;
        assert!(client.guard(sleep(STALL_TIME * 10)).await.is_some(), "no other access waits");
        let read = async {
            for _ in 0..10 {
                assert!(client.guard(sleep(STALL_TIME / 2)).await.is_some(), "the client is only slow");
            }
            assert!(client.guard(sleep(STALL_TIME * 10)).await.is_none());
            drop(reading);
        };
        drop(tokio::join!(read, transfers.acquire(transfers.layer.write())));
        assert!(client.token.is_cancelled() && !transfers.begin().interruption.token.is_cancelled());
    }
}
