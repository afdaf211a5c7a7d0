//! Waits for work that runs in another task or thread.

use tokio::task::{JoinError, spawn_blocking};

/// Runs a blocking function, such as disk I/O, on a separate thread. If it panics, the caller panics, too.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    value_of(spawn_blocking(work).await).await
}

/// Returns the value of a task that nobody aborts, and continues its panic.
pub async fn value_of<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Tokio is shutting down and has cancelled the work, so no caller needs the result.
        Err(Err(_)) => std::future::pending().await,
    }
}
