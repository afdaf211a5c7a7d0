//! The whole program. Its first argument decides what the process does.

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

use skep_daemon::{Allocator, KEEPER_WORD, SHIM_WORD};

use crate::hello;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// First argument that starts the web server of `skep/hello`.
pub(crate) const HELLO_WORD: &str = "hello";

pub(crate) fn main() -> ExitCode {
    // mimalloc has turned huge pages off with a flag that every container would inherit. Without the flag, it still
    // asks for none. A filter of system calls may refuse this call, but then it has also refused mimalloc's.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    skep_daemon::use_builtin_name_lookup();
    let mut arguments = env::args_os().skip(1);
    match arguments.next().as_deref().and_then(|word| word.to_str()) {
        Some(SHIM_WORD) => skep_runtime::shim::main(&arguments.collect::<Vec<OsString>>()),
        Some(KEEPER_WORD) => skep_agent::keeper::main(),
        Some(skep_edge::EDGE_WORD) => skep_edge::main(),
        Some(HELLO_WORD) => hello::main(),
        _ => {
            skep_api::COMMIT.get_or_init(|| env!("SKEP_BUILT_COMMIT").to_owned());
            skep_cli::main()
        }
    }
}
