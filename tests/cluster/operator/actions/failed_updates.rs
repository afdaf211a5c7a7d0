//! Updates to another volume that fail. The database then runs on a volume that its last new task has not used.

use std::collections::BTreeSet;

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::reports::mentions;
use crate::operator::servers::{Engine, Server};
use crate::operator::site::Client::{self, Skep};
use crate::support::{SOON, wait_for};

/// The order and the failure action of each update, and its exit code.
const FAILURES: [(&str, &str, i32); 3] =
    [("stop-first", "pause", 1), ("start-first", "pause", 1), ("start-first", "rollback", 3)];

impl Operator {
    /// After each failure, only the files with the present volume may be deployed.
    pub(super) fn fail_update_to_earlier_volume(&mut self) -> Outcome {
        let stack = self.site.has_available_node().then(|| format!("journal{}", self.number()))?;
        self.deploy_journal(Skep, &stack, "earlier", "-d");
        let mut server = self.deploy_journal(Skep, &stack, "present", "-d --allow-new-data");
        let mut rows = BTreeSet::new();
        for (order, action, code) in self.dice.shuffled(FAILURES) {
            let mount = format!("--mount-rm /data --mount-add src={stack}_earlier,dst=/data");
            let options = format!("--update-order {order} --update-failure-action {action} --update-monitor 1m");
            let result = self.run(Skep, &format!("service update -q {mount} {options} --env-add FAIL=1 {stack}_db"));
            assert!(result.code == code && result.err.contains("non-zero exit"), "seed {}: {result:?}", self.seed);
            let row = self.number();
            Engine::File.insert(&self.await_journal(&stack, server.revision), row).unwrap();
            rows.insert(row);
            if self.dice.coin() {
                self.remove_stack(&stack, &stack);
            }
            let (client, revision) = (self.client(), self.number());
            let refusal = self.run(client, &format!("{} -d", self.journal_files(&stack, "earlier", revision)));
            let is_refused = refusal.code == 1 && mentions(&refusal.err, &format!("{stack}_present"));
            assert!(is_refused, "seed {}: the deploy leaves the rows: {refusal:?}", self.seed);
            server = self.deploy_journal(client, &stack, "present", "-d");
            assert_eq!(Engine::File.rows(&server).unwrap(), rows, "seed {}: the rows of {stack}", self.seed);
        }
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Returns the command that deploys a database on a volume. Its tasks fail if they have the variable `FAIL`.
    fn journal_files(&self, stack: &str, volume: &str, revision: u64) -> String {
        let script = format!("[ -z \"$FAIL\" ]\n{}", Engine::File.script());
        let mut database = database_service(&script, stack, revision);
        // Skep gives the directory of PostgreSQL no `start-first`.
        database["environment"].as_object_mut().unwrap().remove("PGDATA");
        database["volumes"] = json!([format!("{volume}:/data")]);
        self.deploy_files(stack, &[json!({"services": {"db": database}, "volumes": {volume: {}}})], stack)
    }

    /// Deploys a new revision, and returns its server after the update has completed.
    fn deploy_journal(&mut self, client: Client, stack: &str, volume: &str, flags: &str) -> Server {
        let revision = self.number();
        self.harmless(client, &format!("{} {flags}", self.journal_files(stack, volume, revision)));
        let server = self.await_journal(stack, revision);
        // A failure returns to the last version that has worked.
        self.harmless(Skep, &format!("service scale {stack}_db=1"));
        server
    }

    /// Waits for a server that has created or opened its file.
    fn await_journal(&self, stack: &str, revision: u64) -> Server {
        wait_for("the server to have its file", SOON, || {
            self.await_store(stack, revision, 1).pop().filter(|server| Engine::File.rows(server).is_ok())
        })
    }
}
