//! Moves a stack from a swarm of real Docker daemons to Skep and back, as `docs/migration.md` says.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

use crate::support::{Machine, SOON, TestNetwork, busybox_tar, can_run, remove_cgroups, wait_for, wait_for_value};

/// Each start of `db` adds a row. The stack needs no IPVS, which some kernels lack.
const STACK: &str = r#"
services:
  db:
    image: busybox
    command: [sh, -c, "cat /row /run/secrets/key >>/data/index.html; exec httpd -f -h /data"]
    stop_grace_period: 1s
    ports: [{target: 80, published: 8080, mode: host}]
    volumes: [data:/data]
    secrets: [key]
    configs: [row]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.disk == ssd]}}
volumes: {data: {}}
secrets: {key: {file: key}}
configs: {row: {file: row}}
"#;

/// A machine that also runs dockerd. All processes of Docker end with its namespace of process ids.
struct BothDaemons {
    dockerd: Child,
    machine: Machine,
}

impl BothDaemons {
    fn new(machine: Machine, uses_containerd: bool) -> Self {
        let script = format!(
            "echo {{}} >daemon.json; exec unshare --mount-proc --uts --pid --kill-child sh -ec 'hostname {}; \
             mount -t tmpfs tmpfs /run; mount --make-rshared /; exec dockerd -H $DOCKER_HOST --config-file daemon.json \
             --data-root $PWD/docker --cgroup-parent {}-docker --userland-proxy=false \
             --feature containerd-snapshotter={uses_containerd}'",
            machine.hostname, machine.name
        );
        let log = File::create(machine.scratch("dockerd.log")).unwrap();
        let both = Self { dockerd: shell(&machine, &script).stderr(log).spawn().unwrap(), machine };
        let answers = || shell(&both.machine, "docker version").output().unwrap().status.success();
        wait_for("dockerd to answer", SOON * 4, || answers().then_some(()));
        both
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = shell(&self.machine, script).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

impl Drop for BothDaemons {
    fn drop(&mut self) {
        let _ = self.dockerd.kill().and_then(|()| self.dockerd.wait());
        remove_cgroups(&format!("{}-docker", self.machine.name));
    }
}

fn shell(machine: &Machine, script: &str) -> Command {
    let engine = concat!(env!("CARGO_MANIFEST_DIR"), "/target/dockerd/usr");
    let path = format!(
        "{}:{engine}/bin:{engine}/sbin:{}",
        machine.binary.parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", machine.name)).args(["sh", "-ec", script]);
    command.env("DOCKER_HOST", format!("unix://{}", machine.scratch("dockerd.sock").display())).env("PATH", path);
    command.env("SKEP_HOST", machine.run_dir().join("skep.sock")).current_dir(machine.scratch(""));
    command
}

#[test]
#[ignore = "downloads dockerd"]
fn stack_moves_from_docker_with_its_data_and_has_a_way_back() {
    move_stack(false);
}

#[test]
#[ignore = "downloads dockerd"]
fn stack_moves_from_docker_with_the_image_store_of_containerd() {
    move_stack(true);
}

fn move_stack(uses_containerd: bool) {
    if !can_run() {
        return;
    }
    static PREPARED: std::sync::Once = std::sync::Once::new();
    let prepare = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/docker/prepare-engine");
    PREPARED.call_once(|| assert!(Command::new(prepare).status().unwrap().success()));
    let network = TestNetwork::new();
    let [manager, worker] = [(); 2].map(|()| BothDaemons::new(network.machine(), uses_containerd));
    let (address, url) = (&manager.machine.address, format!("http://{}:8080", worker.machine.address));
    let wait_for_rows = |count: usize| {
        let rows = || network.run(&["timeout", "5", "busybox", "wget", "-qO-", &url]).stdout;
        wait_for_value("the rows", "row with key\n".repeat(count), || String::from_utf8(rows()).unwrap());
    };
    busybox_tar(&worker.machine.scratch("busybox.tar"));
    fs::write(manager.machine.scratch("stack.yaml"), STACK).unwrap();
    let token =
        manager.run(&format!("docker swarm init --advertise-addr {address} >&2; docker swarm join-token -q worker"));
    worker.run(&format!("docker import busybox.tar busybox; docker swarm join --token {token} {address}:2377"));
    wait_for("the worker", SOON, || manager.run("docker node ls").contains(" m2 ").then_some(()));
    manager.run("docker node update --label-add disk=ssd m2; printf 'row with ' >row; echo key >key");
    manager.run("docker stack deploy --detach --resolve-image never -c stack.yaml shop");
    wait_for_rows(1);

    let listen = "--listen-addr :2378";
    let token = manager
        .run(&format!("skep swarm init {listen} --advertise-addr {address} >&2; skep swarm join-token -q worker"));
    worker.run(&format!("skep swarm join {listen} --token {token} {address}:2378"));
    worker.machine.wait_until_ready(&manager.machine);
    let import = || [&manager, &worker].map(|node| node.run("skep migrate import --from $DOCKER_HOST"));
    manager.run("skep migrate export --from $DOCKER_HOST stacks; stacks/setup.sh");
    import();
    let deploy = "skep stack deploy --resolve-image never -c stacks/shop/compose.yaml shop";
    manager.run(&format!("if {deploy}; then echo 'the deploy must wait for the volume'; exit 1; fi"));
    manager.run("stacks/shop/docker-stop.sh");
    import();
    manager.run(deploy);
    wait_for_rows(2);

    assert!(manager.run("! stacks/shop/docker-start.sh 2>&1").contains("Skep still runs this stack"));
    manager.run("skep stack rm shop; stacks/shop/docker-start.sh");
    wait_for_rows(2);
    let refusal = worker.run("skep migrate import --from $DOCKER_HOST 2>&1 || true");
    assert!(refusal.contains("volume shop_data: failed to import it: it has changed in Docker"), "{refusal}");
}
