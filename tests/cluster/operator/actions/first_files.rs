//! A database without a mount, which saves its rows to a `VOLUME` of its image only when it stops, as Redis does.

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::servers::{Engine, Server};
use crate::operator::site::Client::{Docker, Skep};
use crate::support::{SOON, busybox_tar, wait_for};

const LOAD_AND_SAVE: &str = "busybox mkdir -p /data; cat /store/dump >/data/rows || :
trap 'cat /data/rows >/store/dump' EXIT; trap 'exit 0' TERM";

use super::mistakes::advised_rollback;

impl Operator {
    pub(super) fn save_first_file_during_stop(&mut self) -> Outcome {
        let stack = self.begin_store()?;
        let row = self.number();
        Engine::File.insert(&self.deploy_store(&stack)[0], row).unwrap();
        if self.dice.coin() {
            self.remove_stack(&stack, &stack);
        }
        let rows = Engine::File.rows(&self.deploy_store(&stack)[0]).unwrap();
        assert_eq!(rows, [row].into(), "seed {}: the rows of {stack}", self.seed);
        self.rename_with_docker(&stack);
        let rows = Engine::File.rows(&self.deploy_store(&stack)[0]).unwrap();
        assert_eq!(rows, [row].into(), "seed {}: the rows of {stack} after its rename", self.seed);
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Adds a named volume, rolls that back, and adds another one.
    pub(super) fn mount_volume_after_rollback(&mut self) -> Outcome {
        let stack = self.begin_store()?;
        let rows = [self.number(), self.number()];
        let first = self.deploy_store(&stack).remove(0);
        Engine::File.insert(&first, rows[0]).unwrap();
        self.deploy_store_on(&stack, Some("first"));
        let refusal = self.attempt(Skep, &format!("service rollback {stack}_db"));
        self.harmless(Skep, advised_rollback(&refusal).unwrap());
        Engine::File.insert(&self.await_store(&stack, first.revision, 1)[0], rows[1]).unwrap();
        let found = Engine::File.rows(&self.deploy_store_on(&stack, Some("second"))[0]).unwrap();
        assert_eq!(found, rows.into(), "seed {}: the rows of {stack}", self.seed);
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    fn rename_with_docker(&self, stack: &str) {
        let line = self.deploy_files(stack, &[json!({"services": {"renamed": {"image": "store"}}})], stack);
        let result = self.run(Docker, &format!("{line} -d --prune"));
        assert!(result.err.contains("--allow-new-data=renamed"), "seed {}: {result:?}", self.seed);
    }

    /// Imports the image, and returns a name for the stack.
    fn begin_store(&mut self) -> Option<String> {
        for host in self.site.hosts.iter().filter(|host| host.is_available()) {
            let tar = host.machine.scratch("busybox.tar");
            busybox_tar(&tar);
            host.machine.skep(&["image", "import", "--change", "VOLUME /store", tar.to_str().unwrap(), "store"]).ok();
        }
        self.site.has_available_node().then(|| format!("store{}", self.number()))
    }

    /// Deploys a new revision, and returns its servers in the order of their slots.
    fn deploy_store(&mut self, stack: &str) -> Vec<Server> {
        self.deploy_store_on(stack, None)
    }

    /// Like [`Self::deploy_store`], with a named volume in place of that of the image.
    fn deploy_store_on(&mut self, stack: &str, volume: Option<&str>) -> Vec<Server> {
        let revision = self.number();
        let mut database = database_service(&format!("{LOAD_AND_SAVE}\n{}", Engine::File.script()), stack, revision);
        database["image"] = json!("store");
        let mut files = vec![json!({"services": {"db": database}})];
        if let Some(name) = volume {
            files.push(json!({"services": {"db": {"volumes": [format!("{name}:/store")]}}, "volumes": {name: {}}}));
        }
        let line = self.deploy_files(stack, &files, stack);
        let client = self.client();
        self.harmless(client, &format!("{line} -d"));
        self.await_store(stack, revision, 1)
    }

    pub(super) fn await_store(&self, stack: &str, revision: u64, replicas: usize) -> Vec<Server> {
        wait_for("the servers to start", SOON, || {
            let mut servers = self.servers(stack);
            servers.retain(|it| it.revision == revision);
            servers.sort_by_key(|it| it.task.clone());
            (servers.len() == replicas).then_some(servers)
        })
    }
}
