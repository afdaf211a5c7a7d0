//! Tests the API with the real `docker` command.
//!
//! The tests have their own main function, because the binary also runs itself as the shim. Run the
//! tests as root. They need the `docker` command, either in the `PATH` or unpacked by
//! `tests/docker/prepare`: `cargo test -p skep-docker --test clients [NAME]`. To try other commands
//! by hand, start only the API: `cargo test -p skep-docker --test clients serve /tmp/docker.sock`.
//!
//! With `SKEP_TEST_DOCKERD=1`, the same tests run against the `dockerd` in the `PATH`. Each call of
//! `TestEnv::is_skep` marks a place where Skep differs from Docker.
#![expect(clippy::unwrap_used, reason = "tests touch files and wait; the runner prints")]

mod containers;
mod dockerd;
mod execs;
mod files;
#[path = "../../../../tests/support/harness.rs"]
mod harness;
mod images;
mod networks;
mod options;
mod support;
mod system;
mod tls;
mod volumes;

use std::ffi::OsString;
use std::process::ExitCode;

use support::TestEnv;

/// Name and function of a test.
pub(crate) type Test = (&'static str, fn(&TestEnv));

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|a| a == "shim") {
        return skep_runtime::shim::main(&args[2..]);
    }
    if let [_, word, socket] = &args[..]
        && word == "serve"
    {
        let _env = TestEnv::listen(socket.as_ref());
        println!("DOCKER_HOST=unix://{}", socket.display());
        loop {
            std::thread::park();
        }
    }
    let groups = [
        containers::TESTS,
        options::TESTS,
        execs::TESTS,
        files::TESTS,
        system::TESTS,
        images::TESTS,
        volumes::TESTS,
        networks::TESTS,
        tls::TESTS,
    ];
    harness::run(&groups.concat(), || support::prepare().map_err(str::to_owned), |test| test(&TestEnv::new()))
}
