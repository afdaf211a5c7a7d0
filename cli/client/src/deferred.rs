//! Builds the definition of a command only if the user runs that command.
//!
//! All commands together have more than a thousand flags. Building their definitions takes longer
//! than most calls to the daemon.

use std::ops::Deref;

use clap::builder::Resettable;
use clap::{ArgMatches, Args, Command, Error, FromArgMatches, Subcommand};

use super::usage_error::allow_hyphen_values;

/// A wrapper that defines a command's flags or subcommands lazily, when the parser reaches that
/// command. Code that inspects all commands must call [`Command::build`] first.
#[derive(Debug)]
pub(crate) struct Deferred<T>(Box<T>);

impl<T> Deferred<T> {
    /// Returns the parsed value.
    pub(crate) fn into_inner(self) -> T {
        *self.0
    }
}

impl<T> Deref for Deferred<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Calls `define` to add the flags or subcommands to a command. Restores the command's help text
/// afterwards, because `define` overwrites it with the doc comment of the Rust type.
fn complete(command: Command, define: fn(Command) -> Command) -> Command {
    let about = Resettable::from(command.get_about().cloned());
    let long_about = Resettable::from(command.get_long_about().cloned());
    allow_hyphen_values(define(command)).about(about).long_about(long_about)
}

impl<T: FromArgMatches> FromArgMatches for Deferred<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        Box::from_arg_matches(matches).map(Self)
    }

    fn from_arg_matches_mut(matches: &mut ArgMatches) -> Result<Self, Error> {
        Box::from_arg_matches_mut(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.update_from_arg_matches(matches)
    }
}

impl<T: Args> Args for Deferred<T> {
    fn augment_args(command: Command) -> Command {
        command.defer(|command| complete(command, T::augment_args))
    }

    fn augment_args_for_update(command: Command) -> Command {
        T::augment_args_for_update(command)
    }
}

impl<T: Subcommand> Subcommand for Deferred<T> {
    fn augment_subcommands(command: Command) -> Command {
        command.defer(|command| complete(command, T::augment_subcommands))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        T::augment_subcommands_for_update(command)
    }

    fn has_subcommand(name: &str) -> bool {
        T::has_subcommand(name)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::args::Arguments;

    #[test]
    fn lazily_defined_command_has_its_flags_and_description() {
        let mut tree = Arguments::command();
        assert!(!tree.find_subcommand("service").unwrap().has_subcommands());
        tree.build();
        let create = tree.find_subcommand("service").unwrap().find_subcommand("create").unwrap();
        assert!(create.get_arguments().any(|flag| flag.get_long() == Some("replicas")));
        assert_eq!(create.get_about().unwrap().to_string(), "Create a new service");
    }
}
