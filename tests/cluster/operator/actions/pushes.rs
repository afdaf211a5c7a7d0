//! Commits to a branch that a stack follows. The action has a stack and a git server of its own.

use serde_json::json;

use super::Outcome;
use crate::follow::git::{Repository, URL};
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::servers::Engine;
use crate::operator::site::Client::Skep;
use crate::support::{SOON, wait_for};

impl Operator {
    /// Writes a new revision of a database with this volume, and returns the revision.
    fn write_commit(&mut self, repository: &Repository, stack: &str, volume: &str) -> u64 {
        let revision = self.number();
        let mut database = database_service(&Engine::File.script(), stack, revision);
        database["volumes"] = json!([format!("{volume}:/data")]);
        repository.write("compose.yaml", &json!({"services": {"db": database}, "volumes": {volume: {}}}).to_string());
        revision
    }

    /// Adds the revision as a row, and returns the earlier rows.
    fn add_row(&self, stack: &str, revision: u64) -> Vec<u64> {
        let (server, rows) = wait_for(&format!("revision {revision} of {stack}"), SOON, || {
            let server = self.servers(stack).pop().filter(|server| server.revision == revision)?;
            Engine::File.rows(&server).ok().map(|rows| (server, rows))
        });
        Engine::File.insert(&server, revision).unwrap();
        rows.into_iter().collect()
    }

    /// A commit that would hide the rows changes nothing, and the next one goes live with them.
    pub(super) fn push_commits(&mut self) -> Outcome {
        let available = || self.site.hosts.iter().filter(|host| host.is_available());
        if available().next().is_none() || !available().all(|host| host.has_disk) {
            return None;
        }
        let (repository, stack) = (Repository::start(self.site.network()), format!("git{}", self.number()));
        let (first, look) = (self.write_commit(&repository, &stack, "data"), format!("stack follow {stack}"));
        repository.push("main");
        self.harmless(Skep, &format!("{look} {URL}#main {}", repository.secret()));
        self.add_row(&stack, first);
        // The managers learn of the rows with the next report of the node. A follower might look before.
        let plan = format!("stack plan --resolve-image never -c {} {stack}", repository.path("compose.yaml").display());
        self.write_commit(&repository, &stack, "typo");
        wait_for("the plan to miss the rows", SOON, || (self.run(Skep, &plan).code != 0).then_some(()));
        repository.push("main");
        self.must_be_refused(&look);
        let second = self.write_commit(&repository, &stack, "data");
        repository.push("main");
        self.harmless(Skep, &look);
        assert_eq!(self.add_row(&stack, second), [first], "seed {}", self.seed);
        // `docker stack rm` removes only the services.
        self.harmless(Skep, &format!("stack unfollow {stack}"));
        self.remove_stack(&stack, &stack);
        self.has_leftovers = true;
        Some(true)
    }
}
