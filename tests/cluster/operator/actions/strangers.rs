//! Unrelated stacks, such as the previews of branches. Their databases have the service name, the image and the
//! path of all others. None of this is a reason for a refusal.

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::{database_service, idle_service};
use crate::operator::reports::services;
use crate::operator::servers::Engine;
use crate::support::{SOON, wait_for};

const PREFIX: &str = "preview";

/// With this number of unrelated stacks, the operator deploys no further one.
const STACKS_MAX: usize = 2;

impl Operator {
    /// Asks the managers, because a restore brings removed stacks back.
    fn unrelated_stacks(&self) -> Vec<String> {
        let names = services(&self.site).into_iter().map(|service| service.database);
        names.filter(|name| name.starts_with(PREFIX)).collect()
    }

    pub(super) fn deploy_unrelated_stack(&mut self) -> Outcome {
        if !self.site.has_available_node() || self.unrelated_stacks().len() >= STACKS_MAX {
            return None;
        }
        let (revision, volume) = (self.number(), self.dice.pick(["data", "files"])?);
        let stack = format!("{PREFIX}{revision}");
        let mut database = database_service(&Engine::File.script(), &stack, revision);
        database["volumes"] = json!([format!("{volume}:/data")]);
        let file = json!({"services": {"db": database, "tools": idle_service()}, "volumes": {volume: {}}});
        let (client, node) = (self.client(), self.new_home(None)?);
        self.deploy_on(node, (&stack, revision), client, &format!("{} -d", self.deploy_files(&stack, &[file], &stack)));
        let (server, rows) = wait_for(&format!("the unrelated stack {stack} to start"), SOON, || {
            let server = self.servers(&stack).pop()?;
            Engine::File.rows(&server).ok().map(|rows| (server, rows))
        });
        assert!(rows.is_empty(), "seed {}: {stack} has the rows of another database", self.seed);
        Engine::File.insert(&server, revision).unwrap();
        Some(self.has_leftovers)
    }

    pub(super) fn remove_unrelated_stack(&mut self) -> Outcome {
        let stacks = self.unrelated_stacks();
        let stack = self.dice.pick(stacks)?;
        self.remove_stack(&stack, &stack);
        self.has_leftovers = true;
        Some(true)
    }
}
