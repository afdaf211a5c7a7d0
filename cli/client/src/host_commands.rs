//! The commands that work on the machine of a node, such as `up`. This crate has only their names.
//! The crate `skep-cli` adds their flags and their work. Without it, they refuse with advice.

use std::sync::OnceLock;

use anyhow::anyhow;
use clap::{Arg, ArgMatches, Args, Command, Error, FromArgMatches};

use crate::exit::Exit;

const ADVICE: &str = "it works on a node, and this skep is only a client; run it on a Linux machine, \
                      which `skep node add USER@HOST` can set up";

static COMMANDS: OnceLock<&[HostCommand]> = OnceLock::new();

/// The definition of one command.
#[derive(Debug)]
pub struct HostCommand {
    /// The last word of the command.
    pub name: &'static str,
    /// Adds the flags or the subcommands.
    pub define: fn(Command) -> Command,
    /// Runs the command with the address of the daemon and the parsed flags.
    pub run: fn(&str, &ArgMatches) -> anyhow::Result<Exit>,
}

/// Completes the command line. The program must call this before it reads any definition.
pub fn add_host_commands(commands: &'static [HostCommand]) {
    COMMANDS.get_or_init(|| commands);
}

/// Returns whether this program lacks the code of a node.
pub(crate) fn is_client_only() -> bool {
    COMMANDS.get().is_none()
}

/// Returns the error of a client for a command of a host.
pub(crate) fn refusal(command: &str) -> anyhow::Error {
    anyhow!("run `skep {command}`: {ADVICE}")
}

fn find(name: &str) -> Option<&'static HostCommand> {
    COMMANDS.get()?.iter().find(|command| command.name == name)
}

/// The parsed flags of a command of a host.
#[derive(Debug)]
pub(crate) struct HostFlags(ArgMatches);

impl HostFlags {
    /// Runs a command such as `system check`.
    ///
    /// # Errors
    /// If this program is only a client, or if the command fails.
    pub(crate) fn run(&self, command: &str, host: &str) -> anyhow::Result<Exit> {
        let found = command.split(' ').next_back().and_then(find).ok_or_else(|| refusal(command))?;
        (found.run)(host, &self.0)
    }
}

impl Args for HostFlags {
    fn augment_args(command: Command) -> Command {
        if let Some(found) = find(command.get_name()) {
            return (found.define)(command);
        }
        // A client accepts all words, so that its user gets the advice, and no error about a flag.
        let words = Arg::new("words").num_args(0..).trailing_var_arg(true).allow_hyphen_values(true);
        command.arg(words.hide(true)).after_help(format!("Not available here: {ADVICE}."))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for HostFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}
