//! The whole command line of `skep` on Linux.
//!
//! This crate has the commands that work on the machine of a node: [`up`] and `down`, `daemon`,
//! [`halt`], [`migrate`] and `system` [`check`]. `skep-client` has all other commands, and runs on any
//! laptop. It has only the names of these commands, and this crate adds their flags and their work.

mod check;
mod halt;
mod migrate;
mod up;

use std::process::ExitCode;

use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand};
pub use skep_client::Exit;
use skep_client::shared::{HostCommand, add_host_commands, block_on, usage};
use skep_daemon::config::DaemonFlags;
use skep_proto::chain::chain;

use crate::check::CheckFlags;
use crate::halt::HaltFlags;
use crate::migrate::MigrateCommand;
use crate::up::steps::{self, DownOptions, UpOptions};

static COMMANDS: [HostCommand; 6] = [
    HostCommand { name: "daemon", define: DaemonFlags::augment_args, run: run_daemon },
    HostCommand {
        name: "up",
        define: UpOptions::augment_args,
        run: |_, flags| block_on(steps::up(&UpOptions::from_arg_matches(flags)?)),
    },
    HostCommand {
        name: "down",
        define: DownOptions::augment_args,
        run: |_, flags| block_on(steps::down(&DownOptions::from_arg_matches(flags)?)),
    },
    HostCommand {
        name: "halt",
        define: HaltFlags::augment_args,
        run: |_, flags| halt::run(&HaltFlags::from_arg_matches(flags)?),
    },
    HostCommand {
        name: "check",
        define: CheckFlags::augment_args,
        run: |_, flags| check::run(&CheckFlags::from_arg_matches(flags)?),
    },
    HostCommand {
        name: "migrate",
        define: |group| {
            MigrateCommand::augment_subcommands(group).subcommand_required(true).arg_required_else_help(true)
        },
        run: |host, flags| block_on(migrate::run(host, MigrateCommand::from_arg_matches(flags)?)),
    },
];

/// Parses the command line, runs the command, and prints any error. Returns the exit code.
pub fn main() -> ExitCode {
    add_host_commands(&COMMANDS);
    skep_client::main()
}

/// Returns the definitions of all commands, for tools that describe them.
#[must_use]
pub fn definitions() -> Command {
    add_host_commands(&COMMANDS);
    skep_client::definitions()
}

fn run_daemon(_: &str, flags: &ArgMatches) -> anyhow::Result<Exit> {
    let wrong_usage = |cause| usage(format!("failed to {}", chain(&cause)));
    let options = DaemonFlags::from_arg_matches(flags)?.load().map_err(wrong_usage)?;
    skep_daemon::lifecycle::main(&options).map(|()| Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_command_definitions_are_valid() {
        definitions().debug_assert();
    }
}
