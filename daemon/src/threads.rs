//! Starts the threads of the daemon, and makes them return their free memory to the kernel.
//!
//! Each thread has its own memory pages in the allocator, and only the owning thread can release
//! them.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

/// Number of threads for async work. With two threads, a slow call does not block the others. More
/// threads would only need more memory, because no call needs a CPU for long.
const THREADS: usize = 2;

/// Idle time after which a blocking thread exits and releases its memory. The time is short,
/// because the threads get work in round-robin order. With a longer time, even a few periodic
/// checks could give each thread new work before it exits.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(2);

/// Interval at which the async worker threads return their free memory to the kernel.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time for which the end of the daemon waits for blocking calls. A call on a mount that
/// hangs never returns.
const END_TIME_MAX: Duration = Duration::from_secs(2);

/// Counter that is incremented to ask all threads to return their free memory.
static REQUESTS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The value of [`REQUESTS`] when this thread last returned its memory.
    static SERVED: Cell<u64> = const { Cell::new(0) };
}

/// Runs `daemon` on a new async runtime, and then ends the runtime.
///
/// # Errors
/// If a thread or a file descriptor cannot be created.
pub(crate) fn run<T>(daemon: impl Future<Output = T>) -> io::Result<T> {
    let runtime = start()?;
    let result = runtime.block_on(daemon);
    runtime.shutdown_timeout(END_TIME_MAX);
    Ok(result)
}

fn start() -> io::Result<Runtime> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(THREADS)
        .thread_keep_alive(UNUSED_TIME_MAX)
        .on_thread_park(return_memory_if_requested)
        .enable_all()
        .build()?;
    runtime.spawn(request_returns());
    Ok(runtime)
}

async fn request_returns() {
    loop {
        tokio::time::sleep(RETURN_INTERVAL).await;
        REQUESTS.fetch_add(1, Ordering::Relaxed);
        // Spawn empty tasks to wake idle threads. Each woken thread checks `REQUESTS` before it
        // sleeps again.
        for _ in 0..THREADS {
            tokio::spawn(async {});
        }
    }
}

fn return_memory_if_requested() {
    let requests = REQUESTS.load(Ordering::Relaxed);
    if SERVED.replace(requests) != requests {
        crate::sys::return_free_memory();
    }
}
