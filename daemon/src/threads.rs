//! Starts the threads of the daemon, and makes them return their free memory to the kernel.
//!
//! Each thread has its own memory pages in the allocator, and only the owning thread can release
//! them. An async thread does so before it sleeps, once in each round. A round therefore begins by
//! waking all threads that sleep.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::sys::return_free_memory;

/// Minimum number of threads for async work. With two threads, a slow call does not block the
/// others.
const THREADS_MIN: usize = 2;

/// Idle time after which a blocking thread exits and releases its memory. The time is short,
/// because the threads get work in round-robin order. With a longer time, even a few periodic
/// checks could give each thread new work before it exits.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(2);

/// Interval at which the threads return their free memory to the kernel.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time for which a round blocks threads. A thread that still sleeps after this time keeps
/// its memory until the next round.
const WAKE_TIME_MAX: Duration = Duration::from_millis(20);

/// Maximum time for which the end of the daemon waits for blocking calls. A call on a mount that
/// hangs never returns.
const END_TIME_MAX: Duration = Duration::from_secs(2);

thread_local! {
    /// The round in which this thread last went to sleep.
    static SLEPT_IN: Cell<u64> = const { Cell::new(0) };
}

/// Runs `daemon` on a new async runtime, and then ends the runtime. The runtime has one thread for
/// each processor that the affinity mask and the CPU quota of the process allow.
///
/// # Errors
/// If a thread or a file descriptor cannot be created.
pub(crate) fn run<T>(daemon: impl Future<Output = T>) -> io::Result<T> {
    let threads = available_parallelism().map_or(0, NonZero::get).max(THREADS_MIN);
    let (runtime, sleepers) = start(threads, return_free_memory)?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = daemon => result,
            never = run_rounds(sleepers) => match never {},
        }
    });
    runtime.shutdown_timeout(END_TIME_MAX);
    Ok(result)
}

/// Starts a runtime whose threads call `return_memory` once in each round.
fn start(threads: usize, return_memory: impl Fn() + Send + Sync + 'static) -> io::Result<(Runtime, Arc<Sleepers>)> {
    let sleepers = Arc::new(Sleepers::default());
    let (parked, unparked) = (Arc::clone(&sleepers), Arc::clone(&sleepers));
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_keep_alive(UNUSED_TIME_MAX)
        .on_thread_park(move || {
            if parked.add_this_thread() {
                return_memory();
            }
        })
        .on_thread_unpark(move || unparked.remove_this_thread())
        .enable_all()
        .build()?;
    Ok((runtime, sleepers))
}

/// Begins the rounds, and returns the memory of the main thread, which is not one of the runtime's.
async fn run_rounds(sleepers: Arc<Sleepers>) -> Infallible {
    loop {
        tokio::time::sleep(RETURN_INTERVAL).await;
        let _ = tokio::spawn(Arc::clone(&sleepers).begin_round(WAKE_TIME_MAX)).await;
        return_free_memory();
    }
}

/// The async threads that sleep.
#[derive(Default)]
struct Sleepers {
    counts: Mutex<SleeperCounts>,
    all_woken: Condvar,
}

#[derive(Default)]
struct SleeperCounts {
    round: u64,
    /// Number of threads that went to sleep in this round.
    recent: usize,
    /// Number of threads that sleep since an earlier round.
    earlier: usize,
}

impl Sleepers {
    /// Returns whether this is the thread's first sleep in this round.
    fn add_this_thread(&self) -> bool {
        let mut counts = self.counts.lock();
        counts.recent += 1;
        SLEPT_IN.replace(counts.round) != counts.round
    }

    fn remove_this_thread(&self) {
        let mut counts = self.counts.lock();
        if SLEPT_IN.get() == counts.round {
            counts.recent -= 1;
        } else {
            counts.earlier -= 1;
            if counts.earlier == 0 {
                self.all_woken.notify_all();
            }
        }
    }

    /// Wakes every thread that sleeps. tokio wakes a thread only for a task that no other thread
    /// takes, so each task blocks its thread until the last sleeper is awake. The tasks never wait
    /// for a busy thread.
    async fn begin_round(self: Arc<Self>, time_max: Duration) {
        {
            let mut counts = self.counts.lock();
            counts.round += 1;
            counts.earlier += std::mem::take(&mut counts.recent);
        }
        let (deadline, mut tasks) = (Instant::now() + time_max, JoinSet::new());
        for _ in 0..tokio::runtime::Handle::current().metrics().num_workers() {
            let sleepers = Arc::clone(&self);
            tasks.spawn(async move {
                sleepers.all_woken.wait_while_until(&mut sleepers.counts.lock(), |counts| counts.earlier > 0, deadline);
            });
        }
        while tasks.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    /// Time limit for steps that normally take milliseconds.
    const SOON: Duration = Duration::from_secs(30);

    #[test]
    fn every_idle_thread_returns_its_memory_while_one_thread_is_busy() {
        for threads in [2, 64] {
            let (returned, returns) = mpsc::channel();
            let (runtime, sleepers) = start(threads, move || _ = returned.send(thread::current().id())).unwrap();
            let ((release, released), (begin, begun)) = (mpsc::channel::<()>(), mpsc::channel());
            runtime.spawn(async move { begin.send(thread::current().id()).map(|()| released.recv()) });
            let busy = begun.recv_timeout(SOON).unwrap();
            for _ in 0..3 {
                let deadline = Instant::now() + SOON;
                while sleepers.counts.lock().recent < threads - 1 {
                    assert!(Instant::now() < deadline, "the idle threads must sleep");
                    thread::yield_now();
                }
                runtime.spawn(Arc::clone(&sleepers).begin_round(SOON * 2));
                let idle: HashSet<_> = (1..threads).map(|_| returns.recv_timeout(SOON).unwrap()).collect();
                assert_eq!(idle.len(), threads - 1);
            }
            drop(release);
            assert_eq!(returns.recv_timeout(SOON).unwrap(), busy);
        }
    }
}
