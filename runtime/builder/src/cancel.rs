//! Runs work that must end when its build is cancelled.

use std::io::{self, Read, Write};

use tokio_util::sync::CancellationToken;

use crate::error::{BuildError, Result};

/// Runs `work` on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    joined(tokio::task::spawn_blocking(work).await)
}

/// Returns the result of a task, and continues its panic.
pub(crate) fn joined<T>(result: Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    result.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(BuildError::cancelled()),
    })
}

/// Drops `work` if the build is cancelled.
pub(crate) async fn unless_cancelled<T>(cancel: &CancellationToken, work: impl Future<Output = T>) -> Result<T> {
    cancel.run_until_cancelled(work).await.ok_or_else(BuildError::cancelled)
}

/// A stream that fails after the build was cancelled.
pub(crate) struct Cancellable<'a, T>(pub(crate) T, pub(crate) &'a CancellationToken);

impl<T> Cancellable<'_, T> {
    fn stream(&mut self) -> io::Result<&mut T> {
        if self.1.is_cancelled() { Err(io::Error::other(BuildError::cancelled())) } else { Ok(&mut self.0) }
    }
}

impl<T: Read> Read for Cancellable<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream()?.read(buffer)?;
        // The cancellation may have ended the stream, and a part must not pass for the whole.
        self.stream().map(|_| count)
    }
}

impl<T: Write> Write for Cancellable<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
