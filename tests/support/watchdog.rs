//! Shared test code for the loops of `manager` and `agent`. It polls a loop step by step, and fails
//! the test if the loop spins. A loop can spin in two ways:
//! - It wakes itself after every poll. A limit on the number of polls detects this.
//! - It never returns from a poll. This blocks the async runtime and its timeouts, so the check for
//!   this case runs on another thread.
#![expect(clippy::disallowed_methods, reason = "driver: starts the thread under test")]

use std::any::Any;
use std::pin::pin;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of polls while the clock does not advance. A loop that reaches this limit is
/// spinning, so the test fails.
const SPIN: usize = 1_000;

/// Time limit for one test case. A case normally takes a few milliseconds. Even on a busy machine,
/// it takes much less than this limit.
const CASE_TIME_MAX: Duration = Duration::from_secs(30);

/// Runs a test on its own thread, and fails if a test case hangs or panics. The test must send the
/// name of each case before it starts the case. The failure message then names the failed case.
pub(crate) fn watched(test: impl FnOnce(&Sender<String>) + Send + 'static) {
    let (cases, names) = channel();
    let thread = std::thread::spawn(move || test(&cases));
    let mut case = String::from("before the first case");
    loop {
        match names.recv_timeout(CASE_TIME_MAX) {
            Ok(name) => case = name,
            Err(RecvTimeoutError::Disconnected) => break,
            // The thread cannot be stopped. It ends with the process, after the other tests.
            Err(RecvTimeoutError::Timeout) => panic!("{case}: the loop hangs in a poll"),
        }
    }
    if let Err(panic) = thread.join() {
        panic!("{case}: {}", text(&*panic));
    }
}

/// Polls a loop, and calls `step` after each poll that returns `Pending`. Drops the loop when
/// `is_gone` returns true.
pub(crate) async fn stepwise(life: impl Future<Output = ()>, step: impl Fn(), is_gone: impl Fn() -> bool) {
    let mut life = pin!(life);
    let (mut at, mut polls) = (Instant::now(), 0);
    std::future::poll_fn(|context| {
        if is_gone() {
            return Poll::Ready(());
        }
        let now = Instant::now();
        (at, polls) = if at == now { (at, polls + 1) } else { (now, 1) };
        assert!(polls < SPIN, "the loop spins: {SPIN} polls without passing time");
        let polled = life.as_mut().poll(context);
        if polled.is_pending() {
            step();
            if is_gone() {
                return Poll::Ready(());
            }
        }
        polled
    })
    .await;
}

/// Returns the message of a panic.
pub(crate) fn text(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked")
}
