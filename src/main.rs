//! The `skep` binary. It contains the daemon, the command line, the shim of each container, the
//! keeper, and the web server of `skep/hello`.

mod cli;
mod daemon;
mod exit;
mod hello;
mod sys;
mod telemetry;
mod up;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: sys::Allocator = sys::Allocator;

/// First argument that starts the shim of a container. A shim must stay small and single-threaded.
/// So `main` checks for this word before it touches the command line parser or the async runtime.
pub(crate) const SHIM_WORD: &str = "shim";

/// First argument that starts the keeper of a node.
pub(crate) const KEEPER_WORD: &str = "keeper";

/// First argument that starts the web server of `skep/hello`.
pub(crate) const HELLO_WORD: &str = "hello";

fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(1);
    match arguments.next().as_deref().and_then(|word| word.to_str()) {
        Some(SHIM_WORD) => skep_runtime::shim::main(&arguments.collect::<Vec<OsString>>()),
        Some(KEEPER_WORD) => skep_agent::keeper::main(),
        Some(HELLO_WORD) => hello::main(),
        _ => cli::main(),
    }
}
