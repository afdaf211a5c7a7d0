//! A database without a mount, which saves its rows to a `VOLUME` of its image only when it stops, as Redis does.

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::servers::{Engine, Server};
use crate::support::{SOON, busybox_tar, wait_for};

const LOAD_AND_SAVE: &str = "busybox mkdir -p /data; cat /store/dump >/data/rows || :
trap 'cat /data/rows >/store/dump' EXIT; trap 'exit 0' TERM";

impl Operator {
    pub(super) fn save_first_file_during_stop(&mut self) -> Outcome {
        if !self.site.has_available_node() {
            return None;
        }
        for host in self.site.hosts.iter().filter(|host| host.is_available()) {
            let tar = host.machine.scratch("busybox.tar");
            busybox_tar(&tar);
            host.machine.skep(&["image", "import", "--change", "VOLUME /store", tar.to_str().unwrap(), "store"]).ok();
        }
        let row = self.number();
        let stack = format!("store{row}");
        Engine::File.insert(&self.deploy_store(&stack), row).unwrap();
        if self.dice.coin() {
            self.remove_stack(&stack, &stack);
        }
        let rows = Engine::File.rows(&self.deploy_store(&stack)).unwrap();
        assert_eq!(rows, [row].into(), "seed {}: the rows of {stack}", self.seed);
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Deploys a new revision, and returns its server.
    fn deploy_store(&mut self, stack: &str) -> Server {
        let revision = self.number();
        let mut database = database_service(&format!("{LOAD_AND_SAVE}\n{}", Engine::File.script()), stack, revision);
        database["image"] = json!("store");
        let line = self.deploy_files(stack, &[json!({"services": {"db": database}})], stack);
        let client = self.client();
        self.harmless(client, &format!("{line} -d"));
        wait_for("the server to start", SOON, || self.servers(stack).into_iter().find(|it| it.revision == revision))
    }
}
