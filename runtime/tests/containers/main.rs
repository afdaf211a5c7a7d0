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
#[path = "../../../tests/support/harness.rs"]
mod harness;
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
use std::process::ExitCode;

/// Name and function of a test.
pub(crate) type Test = (&'static str, fn());

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|a| a == "shim") {
        return skep_runtime::shim::main(&args[2..]);
    }
    // Some tests start hundreds of programs, and each program needs some descriptors.
    skep_runtime::raise_open_files();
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
    harness::run(&groups.concat(), prepare, |test| test())
}

fn prepare() -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() || !std::path::Path::new(support::BUSYBOX).exists() {
        return Err(format!("root and {}", support::BUSYBOX));
    }
    Ok(())
}
