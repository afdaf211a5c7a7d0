//! A database without a mount, which saves its rows to a `VOLUME` of its image only when it stops, as Redis does.

use std::collections::BTreeSet;

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::reports::problems;
use crate::operator::servers::{Engine, Server};
use crate::operator::site::Client::{Docker, Skep};
use crate::support::{SOON, busybox_tar, wait_for};

const LOAD_AND_SAVE: &str = "busybox mkdir -p /data; cat /store/dump >/data/rows || :
trap 'cat /data/rows >/store/dump' EXIT; trap 'exit 0' TERM";

/// Each one gets the stack, and the machine of its second replica.
const INTERRUPTIONS: [fn(&mut Operator, &str, usize); 8] = [
    Operator::roll_back_to_image_without_volume,
    Operator::remove_and_reboot,
    Operator::restore_managers,
    Operator::return_to_paused_node,
    Operator::drain_with_docker,
    Operator::lose_volume_of_image,
    Operator::rename_after_removal,
    |operator, stack, _| operator.rename_with_docker(stack),
];

impl Operator {
    pub(super) fn save_first_file_during_stop(&mut self) -> Outcome {
        let stack = self.begin_store()?;
        let row = self.number();
        Engine::File.insert(&self.deploy_store(&stack, 1)[0], row).unwrap();
        if self.dice.coin() {
            self.remove_stack(&stack, &stack);
        }
        let rows = Engine::File.rows(&self.deploy_store(&stack, 1)[0]).unwrap();
        assert_eq!(rows, [row].into(), "seed {}: the rows of {stack}", self.seed);
        self.rename_with_docker(&stack);
        let rows = Engine::File.rows(&self.deploy_store(&stack, 1)[0]).unwrap();
        assert_eq!(rows, [row].into(), "seed {}: the rows of {stack} after its rename", self.seed);
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Adds a named volume, rolls that back, and adds another one.
    pub(super) fn mount_volume_after_rollback(&mut self) -> Outcome {
        let stack = self.begin_store()?;
        let rows = [self.number(), self.number()];
        let first = self.deploy_store(&stack, 1).remove(0);
        Engine::File.insert(&first, rows[0]).unwrap();
        self.deploy_store_on(&stack, 1, Some("first"));
        self.harmless(Skep, &format!("service rollback {stack}_db"));
        Engine::File.insert(&self.await_store(&stack, first.revision, 1)[0], rows[1]).unwrap();
        let found = Engine::File.rows(&self.deploy_store_on(&stack, 1, Some("second"))[0]).unwrap();
        assert_eq!(found, rows.into(), "seed {}: the rows of {stack}", self.seed);
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Each of two replicas must find its own rows after each interruption.
    pub(super) fn interrupt_replicas(&mut self) -> Outcome {
        if self.site.hosts.iter().any(|host| host.is_available() && !host.has_disk) {
            return None;
        }
        let stack = self.begin_store()?;
        let mut servers = self.deploy_store(&stack, 2);
        let mut expected = vec![BTreeSet::new(); 2];
        for interrupt in self.dice.shuffled(INTERRUPTIONS) {
            for (server, rows) in servers.iter().zip(&mut expected) {
                let row = self.number();
                Engine::File.insert(server, row).unwrap();
                rows.insert(row);
            }
            interrupt(self, &stack, servers[1].node);
            servers = self.deploy_store(&stack, 2);
            let found: Vec<_> = servers.iter().map(|server| Engine::File.rows(server).unwrap()).collect();
            assert_eq!(found, expected, "seed {}: the rows of {stack}", self.seed);
        }
        self.remove_stack(&stack, &stack);
        self.check();
        // The earlier backup would bring the stack back.
        self.back_up()
    }

    /// Starts two replicas on one machine, and asks to spread them while their rows are only in memory.
    pub(super) fn rebalance_unsaved_replicas(&mut self) -> Outcome {
        let available = self.site.hosts.iter().filter(|host| host.is_available());
        let others: Vec<_> = available.skip(1).map(|host| host.machine.hostname.clone()).collect();
        if others.is_empty() {
            return None;
        }
        let stack = self.begin_store()?;
        let set_others = |operator: &Self, availability| {
            for host in &others {
                operator.harmless(Skep, &format!("node update -d --availability {availability} {host}"));
            }
        };
        set_others(self, "pause");
        let servers = self.deploy_store(&stack, 2);
        // A rebalance needs a completed deploy.
        self.harmless(Skep, &format!("service scale {stack}_db=2"));
        set_others(self, "active");
        let rows = [self.number(), self.number()];
        servers.iter().zip(rows).for_each(|(server, row)| Engine::File.insert(server, row).unwrap());
        let result = self.run(Skep, &format!("service rebalance {stack}_db"));
        let has_tried = format!("{result:?}").contains("moving ");
        assert!(result.code == 1 || !has_tried, "seed {}: a replica has left its rows: {result:?}", self.seed);
        let found: Vec<_> = self.deploy_store(&stack, 2).iter().map(|it| Engine::File.rows(it).unwrap()).collect();
        assert_eq!(found, rows.map(|row| BTreeSet::from([row])), "seed {}: the rows of {stack}", self.seed);
        self.remove_stack(&stack, &stack);
        Some(has_tried)
    }

    fn rename_with_docker(&self, stack: &str) {
        let line = self.deploy_files(stack, &[json!({"services": {"renamed": {"image": "store"}}})], stack);
        let result = self.run(Docker, &format!("{line} -d --prune"));
        assert!(result.err.contains("--allow-new-data=renamed"), "seed {}: {result:?}", self.seed);
    }

    fn rename_after_removal(&mut self, stack: &str, _: usize) {
        self.remove_stack(stack, stack);
        let line = self.deploy_files(stack, &[json!({"services": {"renamed": {"image": "store"}}})], stack);
        let result = self.run(Skep, &format!("{line} -d"));
        assert!(result.err.contains("--allow-new-data=renamed"), "seed {}: {result:?}", self.seed);
        self.harmless(Docker, &format!("{line} -d"));
        let id = format!("service/{stack}_renamed");
        wait_for(&id, SOON, || problems(&self.site).remove(&id).filter(|it| it.contains("waits for a decision")));
        self.remove_stack(stack, stack);
    }

    fn lose_volume_of_image(&mut self, stack: &str, _: usize) {
        self.remove_stack(stack, stack);
        let service = json!({"image": "database", "deploy": {"replicas": 2}});
        let line = self.deploy_files(stack, &[json!({"services": {"db": service}})], stack);
        let client = self.client();
        let result = self.run(client, &format!("{line} -d"));
        assert!(result.code == 1 && result.err.contains("no such VOLUME"), "seed {}: {result:?}", self.seed);
    }

    fn roll_back_to_image_without_volume(&mut self, stack: &str, _: usize) {
        self.remove_stack(stack, stack);
        self.deploy_store(stack, 2);
        self.scale_store(stack, 0);
        for image in ["database", "store"] {
            self.harmless(Skep, &format!("service update -d --image {image} {stack}_db"));
        }
        let client = self.client();
        let result = self.run(client, &format!("service rollback -d {stack}_db"));
        assert!(result.code == 0 && result.err.contains("no such VOLUME"), "seed {}: {result:?}", self.seed);
        // The next deploy may come from docker, which keeps the image of a service unless its file has changed.
        self.harmless(Skep, &format!("service update -d --image store {stack}_db"));
    }

    fn drain_with_docker(&mut self, stack: &str, node: usize) {
        let host = self.site.hostname(node).to_owned();
        self.harmless(Docker, &format!("node update --availability drain {host}"));
        let id = format!("service/{stack}_db");
        wait_for(&id, SOON, || problems(&self.site).remove(&id).filter(|it| it.contains("and is drained")));
        wait_for("the replicas to save", SOON, || self.servers(stack).iter().all(|it| it.node != node).then_some(()));
        self.harmless(Docker, &format!("node update --availability active {host}"));
        wait_for("the replicas to return", SOON, || (self.servers(stack).len() == 2).then_some(()));
    }

    fn remove_and_reboot(&mut self, stack: &str, node: usize) {
        self.remove_stack(stack, stack);
        self.boot(node, true);
        self.check();
    }

    fn restore_managers(&mut self, stack: &str, _: usize) {
        self.scale_store(stack, 1);
        self.back_up();
        self.restore();
        self.check();
    }

    fn return_to_paused_node(&mut self, stack: &str, node: usize) {
        let host = self.site.hostname(node).to_owned();
        self.harmless(Skep, &format!("node update --availability pause {host}"));
        self.scale_store(stack, 0);
        self.scale_store(stack, 2);
        let id = format!("service/{stack}_db");
        wait_for(&id, SOON, || problems(&self.site).remove(&id).filter(|it| it.contains(&format!("{host} is paused"))));
        self.harmless(Skep, &format!("node update -d --availability active {host}"));
        wait_for("the replicas to return", SOON, || (self.servers(stack).len() == 2).then_some(()));
    }

    fn scale_store(&mut self, stack: &str, replicas: usize) {
        let client = self.client();
        self.harmless(client, &format!("service scale -d {stack}_db={replicas}"));
        wait_for("the other replicas to end", SOON, || {
            let states = self.site.ask(&format!("service ps --format {{{{.CurrentState}}}} {stack}_db"));
            (self.servers(stack).len().max(states.matches("Running").count()) <= replicas).then_some(())
        });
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
    fn deploy_store(&mut self, stack: &str, replicas: usize) -> Vec<Server> {
        self.deploy_store_on(stack, replicas, None)
    }

    /// Like [`Self::deploy_store`], with a named volume in place of that of the image.
    fn deploy_store_on(&mut self, stack: &str, replicas: usize, volume: Option<&str>) -> Vec<Server> {
        let revision = self.number();
        let mut database = database_service(&format!("{LOAD_AND_SAVE}\n{}", Engine::File.script()), stack, revision);
        database["image"] = json!("store");
        database["deploy"]["replicas"] = json!(replicas);
        let mut files = vec![json!({"services": {"db": database}})];
        if let Some(name) = volume {
            files.push(json!({"services": {"db": {"volumes": [format!("{name}:/store")]}}, "volumes": {name: {}}}));
        }
        let line = self.deploy_files(stack, &files, stack);
        let client = self.client();
        self.harmless(client, &format!("{line} -d"));
        self.await_store(stack, revision, replicas)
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
