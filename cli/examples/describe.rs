//! Describes the commands for `deploy/package`, which cannot run a binary of another architecture.
//!
//! `describe manual DIR` writes a manual page for each command. `describe completion SHELL` is the
//! same as `skep completion SHELL`.

use std::process::ExitCode;
use std::{env, io};

use clap::Command;
use clap_mangen::Man;

fn main() -> io::Result<ExitCode> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [word, dir] if word == "manual" => {
            let mut skep = skep_cli::definitions();
            skep.build();
            write_pages(&skep, dir).map(|()| ExitCode::SUCCESS)
        }
        _ => Ok(skep_cli::main()),
    }
}

fn write_pages(command: &Command, dir: &str) -> io::Result<()> {
    let source = concat!("Skep ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone()).source(source).manual("Skep Manual").generate_to(dir)?;
    command.get_subcommands().filter(|below| !below.is_hide_set()).try_for_each(|below| write_pages(below, dir))
}
