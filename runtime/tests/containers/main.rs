//! Tests the runtime with real busybox containers: limits, isolation, restarts of the daemon, and
//! cleanup.
//!
//! The tests have their own main function, because the binary also runs itself as the shim. Run as
//! root: `cargo test -p skep-runtime --test containers [NAME]`.
#![expect(clippy::unwrap_used, reason = "tests touch files and wait; the runner prints")]

mod adoption;
mod apparmor;
mod exec;
mod files;
mod home;
mod isolation;
mod life;
mod limits;
mod mounts;
mod namespaces;
mod pause;
mod privileges;
mod streams;
mod support;
mod usage;
mod volumes;
mod watchdog;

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
    if !nix::unistd::geteuid().is_root() || !std::path::Path::new(support::BUSYBOX).exists() {
        println!("SKIP containers: needs root and {}", support::BUSYBOX);
        return if std::env::var_os("SKEP_REQUIRE_ALL").is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    // Some tests start hundreds of programs, and each program needs some descriptors.
    skep_runtime::raise_open_files();
    let filter = args.iter().skip(1).find(|a| !a.to_string_lossy().starts_with('-'));
    let wanted = |name: &str| filter.is_none_or(|f| name.contains(&*f.to_string_lossy()));
    let has_v2_controllers = support::cgroup_v2().is_some_and(|tree| !tree.controllers.is_empty());
    let groups = [
        life::TESTS,
        limits::TESTS,
        pause::TESTS,
        usage::TESTS,
        isolation::TESTS,
        adoption::TESTS,
        watchdog::TESTS,
        volumes::TESTS,
        streams::TESTS,
        exec::TESTS,
        if has_v2_controllers { exec::V2_CONTROLLER_TESTS } else { &[] },
        mounts::TESTS,
        namespaces::TESTS,
        privileges::TESTS,
        apparmor::TESTS,
        home::TESTS,
        files::TESTS,
    ];
    let tests: Vec<Test> = groups.concat().into_iter().filter(|(name, _)| wanted(name)).collect();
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
