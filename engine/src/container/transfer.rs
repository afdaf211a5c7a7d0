//! Keeps clients that copy files from blocking a container.
//!
//! A *transfer* reads or writes the files of a container at the speed of a client, as `export` and
//! `cp` do. It does not hold the lock of the container. A start or a removal changes these files, so
//! it gives the transfers a short time to finish, and then interrupts them. The clients get an error.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::RwLock;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Time for transfers to finish before a start or a removal interrupts them.
const FINISH_TIME_MAX: Duration = Duration::from_secs(3);

/// Time for an interrupted transfer to end. After that, it probably hangs on a mount, and is ignored.
const END_TIME_MAX: Duration = Duration::from_secs(3);

/// The transfers of one container.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// While the container is stopped, each access mounts its writable layer. So a writer must be
    /// alone.
    pub(super) layer: Arc<RwLock<()>>,
    active: Mutex<(TaskTracker, CancellationToken)>,
}

/// A transfer in progress.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) interrupted: CancellationToken,
    _tracked: TaskTrackerToken,
}

impl Transfers {
    /// Registers a transfer. The caller must hold the lock of the container.
    pub(super) fn begin(&self) -> Transfer {
        let (tracker, interrupted) = &*self.active.lock();
        Transfer { interrupted: interrupted.clone(), _tracked: tracker.token() }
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
    interrupted: CancellationToken,
    tokio: Handle,
}

impl<T: Send + 'static> ClientStream<T> {
    /// Must be called on a blocking thread of tokio.
    pub(super) fn new(stream: T, interrupted: CancellationToken) -> Self {
        Self { stream: Some(stream), interrupted, tokio: Handle::current() }
    }

    fn call<R: Send + 'static>(
        &mut self,
        call: impl FnOnce(&mut T) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let interrupted = || io::Error::other("the copy was interrupted");
        let mut stream = self.stream.take().filter(|_| !self.interrupted.is_cancelled()).ok_or_else(interrupted)?;
        let running = self.tokio.spawn_blocking(move || (call(&mut stream), stream));
        let ended = self.tokio.block_on(self.interrupted.run_until_cancelled(running));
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
        let interrupted = transfer.interrupted.clone();
        let finish = async {
            tokio::time::sleep(FINISH_TIME_MAX / 2).await;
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
        assert!(hung.interrupted.is_cancelled() && transfers.is_empty());
        assert!(!transfers.begin().interrupted.is_cancelled());
    }
}
