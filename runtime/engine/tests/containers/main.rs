//! Tests the engine with real busybox containers. Most rules are tested without real containers, in
//! `runtime/engine/src/container/tests`.
//!
//! The tests have their own main function, because the runtime starts this binary again as the shim
//! of each container. Run as root: `cargo test -p skep-engine --test containers [NAME]`.
#![expect(clippy::unwrap_used, reason = "a test that cannot prepare its environment has failed")]

#[path = "../../../../tests/support/harness.rs"]
mod harness;
mod life;
mod support;

use std::ffi::OsString;
use std::process::ExitCode;

/// Name and function of a test.
pub(crate) type Test = (&'static str, fn());

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|a| a == "shim") {
        return skep_runtime::shim::main(&args[2..]);
    }
    harness::run(life::TESTS, prepare, |test| test())
}

fn prepare() -> Result<(), String> {
    if support::can_run() { Ok(()) } else { Err(format!("root, a network namespace and {}", support::BUSYBOX)) }
}
