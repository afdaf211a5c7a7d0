//! The command line of `skep`. It has the commands of Docker, and calls the daemon through a local
//! socket, SSH or TLS ([`host`], [`context`], [`remote`]).
//!
//! Each of these files and folders contains a group of commands: [`service`], [`node`], [`swarm`],
//! [`object`] (for configs and secrets), [`image`], [`container`], [`volume`], [`system`],
//! [`stack`], [`prune`], [`login`], [`info`], [`version`], [`inspect`], [`backup`], [`completion`]. A command
//! converts its flags to a request and calls the daemon: through [`connect`] for the cluster, and
//! through [`docker`] for the containers and volumes of this machine. Then it passes plain values
//! to [`mod@format`], which creates the output. Each command returns an [`Exit`], which becomes the
//! exit code of the program. Errors are printed only in this file, as one sentence on standard
//! error.
//!
//! The crate uses no crate of a node, and also runs on macOS. `skep-cli` adds the commands that work
//! on the machine of a node ([`host_commands`]).
//!
//! *Shared code*: [`flags`] parses the values of flags. [`json`] converts objects to the JSON of
//! Docker's API. [`list`] contains the common flags of all listings. [`log`] contains the flags of
//! all commands that print logs. [`usage_error`] describes errors in the command line. [`wait`] waits
//! until a service has converged, and [`convergence`] interprets its progress. Only [`output`] uses
//! the terminal and the clock.
//!
//! *Code without I/O*: [`flags`], [`json`], [`mod@format`], [`names`], [`usage_error`] and
//! [`convergence`] do no I/O, and have unit tests. In the other files, only `run` and the async
//! functions do I/O. To test these functions, `tests/cli` runs the program with a fake daemon.
//!
//! *Where to read next*: [`args`] for the command tree, [`help`] for its groups, then [`service`].

pub(crate) mod args;
mod audit;
pub(crate) mod backup;
mod backup_target;
pub(crate) mod build;
pub(crate) mod completion;
pub(crate) mod connect;
pub(crate) mod container;
mod context;
pub(crate) mod convergence;
pub(crate) mod dashboard;
mod deferred;
pub(crate) mod docker;
pub(crate) mod error;
pub(crate) mod flags;
pub(crate) mod format;
mod git;
mod help;
mod history;
pub(crate) mod host;
mod host_commands;
pub(crate) mod image;
pub(crate) mod info;
pub(crate) mod inspect;
pub(crate) mod key_file;
mod last_lines;
mod list;
pub(crate) mod log;
pub(crate) mod login;
mod login_rule;
mod machines;
mod manual;
pub(crate) mod names;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod object;
mod outcome;
pub(crate) mod output;
mod problems;
pub(crate) mod prune;
mod registry;
mod remote;
mod route;
pub(crate) mod secret;
pub(crate) mod service;
pub mod shared;
pub(crate) mod stack;
pub(crate) mod swarm;
pub(crate) mod system;
mod token;
pub(crate) mod usage_error;
pub(crate) mod version;
pub(crate) mod volume;
pub(crate) mod wait;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
pub(crate) use skep_api::{exit, json};

pub use crate::exit::Exit;

/// Parses the command line, runs the command, and prints any error. Returns the exit code. The
/// commands of a host, such as `daemon`, need `skep_cli::main`.
pub fn main() -> ExitCode {
    let matches = parser().try_get_matches();
    let arguments = match matches.and_then(|mut found| args::Arguments::from_arg_matches_mut(&mut found)) {
        Ok(arguments) => arguments,
        Err(error) => return usage(&error, &env::args_os().skip(1).collect::<Vec<OsString>>()).into(),
    };
    match args::run(arguments) {
        Ok(exit) => exit.into(),
        Err(error) => {
            // If a command has several arguments, the message has one line for each argument that
            // failed.
            error::message(&error).lines().for_each(report);
            error::exit(&error).into()
        }
    }
}

/// Returns the definitions of all commands, for tools that describe them.
#[must_use]
pub fn definitions() -> clap::Command {
    args::Arguments::command()
}

fn parser() -> clap::Command {
    usage_error::allow_hyphen_values(help::with_groups(args::Arguments::command()))
}

fn report(line: &str) {
    // There is nowhere to report that standard error is closed.
    let _ = output::print_to_stderr(&format!("skep: {line}"));
}

/// Prints the help of a command. Ignores the words after a command that has no subcommands.
fn show_help(words: &[String]) -> Exit {
    let (mut tree, mut path) = (args::Arguments::command(), Vec::<OsString>::new());
    tree.build();
    let mut command = Some(&tree);
    for word in words {
        let Some(group) = command.filter(|command| command.has_subcommands()) else { break };
        path.push(word.into());
        command = group.find_subcommand(word);
    }
    let line = ["skep".into()].into_iter().chain(path.clone()).chain(["--help".into()]);
    parser().try_get_matches_from(line).map_or_else(|page| usage(&page, &path), |_| Exit::Usage)
}

/// Prints the help, the version, or an error message about wrong usage. A group of commands, such
/// as `skep node`, prints its help if the subcommand is missing.
fn usage(error: &clap::Error, words: &[OsString]) -> Exit {
    use clap::error::ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, DisplayVersion};
    match error.kind() {
        DisplayHelp | DisplayVersion | DisplayHelpOnMissingArgumentOrSubcommand => {
            // Ignore errors. Printing fails only if the output is closed, and then there is nowhere
            // to report the failure.
            let _ = error.print();
        }
        _ => {
            let mut tree = args::Arguments::command();
            tree.build();
            report(&usage_error::message(error, &tree, words));
            return usage_error::exit(&tree, words);
        }
    }
    if error.use_stderr() { Exit::Usage } else { Exit::Done }
}
