//! The program without the code of a node. It is the `skep` of macOS.

use std::process::ExitCode;

pub(crate) fn main() -> ExitCode {
    skep_api::COMMIT.get_or_init(|| env!("SKEP_BUILT_COMMIT").to_owned());
    skep_client::main()
}
