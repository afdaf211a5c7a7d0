//! Runs the commands of the operator, and judges their exit codes.

use std::collections::BTreeSet;

use super::knowledge::Operator;
use super::reports::{Service, services};
use super::servers;
use super::site::{Client, MANAGER};
use crate::support::CommandResult;

impl Operator {
    /// Chooses the program for a command that both have.
    pub(super) fn client(&mut self) -> Client {
        if self.dice.coin() { Client::Skep } else { Client::Docker }
    }

    /// Runs a `skep` command that must succeed, on any machine.
    #[track_caller]
    pub(super) fn command(&self, node: usize, line: &str) -> String {
        self.note(&format!("{}: skep {line}", self.site.hostname(node)));
        if node == MANAGER { self.site.ask(line) } else { self.site.run(node, line).ok() }
    }

    /// Runs a command on the manager. The caller judges the result.
    pub(super) fn run(&self, client: Client, line: &str) -> CommandResult {
        self.note(&format!("{client:?}: {line}"));
        let result = self.site.run_with(client, MANAGER, line);
        self.note(&format!("exit code {}: {}", result.code, result.err.trim_end()));
        result
    }

    /// Runs a command that can harm no data. So it must succeed.
    #[track_caller]
    pub(super) fn harmless(&self, client: Client, line: &str) -> CommandResult {
        let result = self.run(client, line);
        assert_eq!(result.code, 0, "seed {}: the harmless `{line}` is refused or has failed: {result:?}", self.seed);
        result
    }

    /// Runs a command that may be refused. Checks that a refusal has changed nothing.
    #[track_caller]
    pub(super) fn attempt(&self, client: Client, line: &str) -> CommandResult {
        let before = self.state();
        let result = self.run(client, line);
        if result.code != 0 {
            assert_eq!(result.code, 1, "seed {}: {result:?}", self.seed);
            if !is_interrupted(&result) {
                assert_eq!(self.state(), before, "seed {}: the refusal has changed this", self.seed);
            }
        }
        result
    }

    /// Runs a command whose refusal is right only in some situations. Returns whether it has succeeded.
    #[track_caller]
    pub(super) fn harmless_if(&self, is_harmless: bool, client: Client, line: &str) -> bool {
        let result = if is_harmless { self.harmless(client, line) } else { self.attempt(client, line) };
        result.code == 0
    }

    /// Returns all that a refused command must leave as it is.
    fn state(&self) -> (Vec<Service>, String, BTreeSet<String>) {
        let mut servers = servers::running(&self.site.cgroups());
        servers.retain(|server| server.is_first() && self.databases.iter().any(|it| it.name == server.database));
        let nodes = self.site.ask("node ls --format {{.ID}}={{.Availability}}");
        (services(&self.site), nodes, servers.into_iter().map(|server| server.task).collect())
    }
}

/// On a busy machine, a node can miss its heartbeats in the middle of a move.
pub(super) fn is_interrupted(result: &CommandResult) -> bool {
    result.err.contains("is down") && format!("{result:?}").contains(": stopping ")
}
