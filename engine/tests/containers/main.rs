//! Tests the engine with real busybox containers. Most rules are tested without real containers, in
//! `engine/src/container/tests`.
//!
//! The tests have their own main function, because the runtime starts this binary again as the shim
//! of each container. Run as root: `cargo test -p skep-engine --test containers [NAME]`.
#![expect(clippy::unwrap_used, reason = "a test that cannot prepare its environment has failed")]

mod life;
mod support;

use std::ffi::OsString;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;

/// Name and function of a test.
pub(crate) type Test = (&'static str, fn());

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|a| a == "shim") {
        return skep_runtime::shim::main(&args[2..]);
    }
    if !support::can_run() {
        println!("SKIP containers: needs root, a network namespace and {}", support::BUSYBOX);
        return if std::env::var_os("SKEP_REQUIRE_ALL").is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    let filter = args.iter().skip(1).find(|a| !a.to_string_lossy().starts_with('-'));
    let wanted = |name: &str| filter.is_none_or(|f| name.contains(&*f.to_string_lossy()));
    let tests: Vec<&Test> = life::TESTS.iter().filter(|(name, _)| wanted(name)).collect();
    let failed = tests.iter().filter(|test| !passes(test)).count();
    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    println!("\ntest result: {verdict}. {} passed; {failed} failed", tests.len() - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn passes((name, test): &Test) -> bool {
    let passed = std::panic::catch_unwind(AssertUnwindSafe(test)).is_ok();
    println!("test {name} ... {}", if passed { "ok" } else { "FAILED" });
    passed
}
