//! Tests that no task stops before the node of its successor has the image.

use super::{REGISTRY, Registry, can_run_registry, machine};
use crate::support::{CommandResult, Machine, TestNetwork, busybox_tar, wait_for_value};

/// Two nodes, and a registry with the images `team/box:1` and `team/box:2`.
struct Site {
    manager: Machine,
    worker: Machine,
    _registry: Registry,
    _network: TestNetwork,
}

impl Site {
    fn new() -> Self {
        let network = TestNetwork::new();
        let registry = Registry::start(&network);
        let tar = registry.files.path().join("second.tar");
        busybox_tar(&tar);
        CommandResult::of(network.run(&["tar", "-rf", &tar.display().to_string(), "-C", "/etc", "passwd"])).ok();
        registry.push(&network, &format!("tarball:{}", tar.display()), "team/box:2");
        let (manager, worker) = (machine(&network), machine(&network));
        manager.init();
        worker.join(&manager);
        Self { manager, worker, _registry: registry, _network: network }
    }

    fn skep(&self, line: &str) -> CommandResult {
        let line = line.replace("BOX", &format!("{REGISTRY}/team/box")).replace("WORKER", &self.worker.hostname);
        self.manager.skep(&Vec::from_iter(line.replace("MANAGER", &self.manager.hostname).split(' ')))
    }

    /// Lets the worker's packets to the registry meet a verdict of nftables. `drop` makes its pulls hang.
    fn treat_pulls(&self, verdict: &str) {
        let table = format!(
            "table ip link\ndelete table ip link\n\
             table ip link {{ chain out {{ type filter hook output priority 0; tcp dport 5000 {verdict}; }}; }}"
        );
        CommandResult::of(self.worker.run(&["nft", &table])).ok();
    }

    /// Returns the id, the node and the desired state of each task.
    fn tasks(&self, service: &str) -> Vec<String> {
        self.manager.column(&["service", "ps", service], "{{.ID}} {{.Node}} {{.DesiredState}}")
    }

    fn nodes(&self, service: &str) -> Vec<String> {
        self.manager.column(&["service", "ps", "-f", "desired-state=running", service], "{{.Node}}")
    }
}

const REFUSED: &str = "reject with tcp reset";

#[test]
fn update_stops_no_task_while_its_pull_hangs_or_after_it_has_failed() {
    if !can_run_registry() {
        return;
    }
    let site = Site::new();
    site.skep("service create --name app --init --constraint node.hostname==WORKER BOX:1 sleep 999").ok();
    let before = site.tasks("app");
    site.treat_pulls(REFUSED);
    let refusal = site.skep("service update --image BOX:2 app").refused(1);
    assert!(refusal.contains(&format!("node {} has failed to pull the image", site.worker.hostname)), "{refusal}");
    assert_eq!(site.tasks("app"), before);

    site.treat_pulls("drop");
    site.skep("service update --resume --timeout 2s app").refused(4);
    assert_eq!(site.tasks("app"), before);
    site.treat_pulls("accept");
    wait_for_value("the update", ["completed"], || {
        site.manager.column(&["service", "inspect", "app"], "{{.UpdateStatus.State}}")
    });
    assert_eq!(site.tasks("app").len(), 2);
}

#[test]
fn deploy_stops_no_service_if_a_later_one_cannot_get_its_image() {
    if !can_run_registry() {
        return;
    }
    let site = Site::new();
    let deploy = |tag: u32| {
        let file = format!(
            "x-all: &all {{init: true, command: sleep 999, environment: [TAG={tag}],\n  \
               deploy: {{update_config: {{monitor: 1ms}}, placement: {{constraints: [node.role==worker]}}}}}}\n\
             services:\n  db: {{<<: *all, image: '{REGISTRY}/team/box:1'}}\n  \
               app: {{<<: *all, image: '{REGISTRY}/team/box:{tag}', depends_on: [db]}}\n"
        );
        site.manager.skep_with(&["stack", "deploy", "-c", "-", "shop"], file.as_bytes())
    };
    deploy(1).ok();
    let before = [site.tasks("shop_db"), site.tasks("shop_app")];
    site.treat_pulls(REFUSED);
    let refusal = deploy(2).refused(3);
    assert!(refusal.contains("service shop_app has failed: node"), "{refusal}");
    assert_eq!([site.tasks("shop_db"), site.tasks("shop_app")], before);
    site.treat_pulls("accept");
    deploy(2).ok();
}

#[test]
fn move_and_drain_stop_no_task_before_the_next_node_has_its_image() {
    if !can_run_registry() {
        return;
    }
    let site = Site::new();
    site.skep("node update --availability pause WORKER").ok();
    site.skep("service create --name db --init --mount src=data,dst=/data BOX:1 sh -c :>/data/a;sleep${IFS}999").ok();
    site.skep("service create --name proxy --init --mount src=certs,dst=/certs BOX:2 sleep 999").ok();
    site.skep("node update --availability active WORKER").ok();
    let before = [site.tasks("db"), site.tasks("proxy")];
    site.treat_pulls("drop");
    site.skep("volume move data --to WORKER --timeout 2s").refused(4);
    site.skep("node update --availability drain --timeout 2s MANAGER").refused(4);
    assert_eq!([site.tasks("db"), site.tasks("proxy")], before);

    // The volume of the proxy is empty, so it holds no task.
    site.treat_pulls("accept");
    let worker = [site.worker.hostname.as_str()];
    wait_for_value("the proxy", worker, || site.nodes("proxy"));
    wait_for_value("the database", worker, || site.nodes("db"));
}
