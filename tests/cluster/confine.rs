//! Confined stacks. The ids are read on the node, and all servers are stand-ins in the test's own network.

mod notes;
mod reach;

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, can_run, wait_for_value};

const CONFINED: &str = "x-skep: {confine: true}";

/// The ranges of confined stacks begin above this id.
pub(crate) const RANGES_START: u32 = 0x7000_0000;

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

fn shell(machine: &Machine, task: &str, script: &str) -> CommandResult {
    machine.skep(&["exec", task, "sh", "-c", script])
}

/// Writes a file with the service `web`, which has the further `keys`, and returns the command that deploys it.
fn file(machine: &Machine, stack: &str, top: &str, keys: &str) -> String {
    let path = machine.scratch("compose.yaml");
    let text = format!(
        "{top}
services:
  web:
    image: box
    command: [sleep, 1d]
    stop_grace_period: 10ms
    deploy: {{update_config: {{monitor: 1ms}}, rollback_config: {{monitor: 1ms}}}}
    {keys}
"
    );
    fs::write(&path, text).unwrap();
    format!("stack deploy -c {} {stack}", path.display())
}

fn deploy(machine: &Machine, stack: &str, top: &str, keys: &str) -> CommandResult {
    skep(machine, &file(machine, stack, top, keys))
}

fn one_node() -> Swarm {
    let swarm = Swarm::new(1, 0);
    swarm.machines[0].import_busybox("box");
    swarm
}

/// Returns the id under which the node sees the first process of a service's container.
pub(crate) fn id_on_node(machine: &Machine, service: &str) -> u32 {
    let container = skep(machine, &format!("ps -q -f label=com.docker.swarm.service.name={service}")).ok();
    let pid = machine.skep(&["inspect", "-f", "{{.State.Pid}}", container.trim()]).ok();
    let status = fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap();
    status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next()?.parse().ok()).unwrap()
}

#[test]
fn root_is_another_id_on_the_node_and_files_keep_their_owners() {
    if !can_run() {
        return;
    }
    let swarm = one_node();
    let node = &swarm.machines[0];
    let top = format!("{CONFINED}\nvolumes: {{data: }}\nconfigs: {{key: {{content: hidden}}}}");
    let keys = "volumes: ['data:/data']
    working_dir: /new
    tmpfs: ['/cache:uid=7']
    configs: [{source: key, target: /key, uid: '7', mode: 0400}]
    pre_start: [{command: [sh, -c, 'cat /key >/data/step; busybox chown 7:1516583083 /data/step']}]";
    deploy(node, "shop", &top, keys).ok();
    assert!(id_on_node(node, "shop_web") > RANGES_START);
    let owners = "busybox stat -c %u:%g / /bin/busybox /new /dev/null /etc/hosts /cache /key /data/step";
    let expected = "0:0\n0:0\n0:0\n0:0\n0:0\n7:0\n7:0\n7:1516583083\n";
    assert_eq!(shell(node, "shop_web.1", owners).ok(), expected);
    let volume = node.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", "shop_data"]).ok();
    let step = fs::metadata(format!("{}/step", volume.trim())).unwrap();
    assert_eq!((step.uid(), step.gid()), (7, 1_516_583_083));

    let user = "id -u; busybox grep CapEff /proc/self/status; echo again >/dev/stdout";
    let printed = node.skep(&["exec", "-u", "1000650000", "shop_web.1", "sh", "-c", user]).ok();
    assert_eq!(printed, "1000650000\nCapEff:\t0000000000000000\nagain\n");
    let bounds = shell(node, "shop_web.1", "busybox grep -h CapBnd /proc/1/status /proc/self/status").ok();
    assert_eq!(bounds, "CapBnd:\t00000000a80425fb\n".repeat(2));
    shell(node, "shop_web.1", "busybox ping -c1 127.0.0.1 && ! busybox mknod /tmp/null c 1 3").ok();
}

#[test]
fn cron_job_can_log_through_the_init_process() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let node = &swarm.machines[0];
    node.import_busybox("box");
    for (stack, user) in [("root", 0), ("user", 7)] {
        deploy(node, stack, CONFINED, &format!("init: true\n    user: '{user}'\n    environment: [COLOR=red]")).ok();
        shell(node, &format!("{stack}_web.1"), "busybox tr '\\0' '\\n' </proc/1/environ >/proc/1/fd/1").ok();
        wait_for_value("the line", true, || skep(node, &format!("stack logs {stack}")).out.contains("COLOR=red"));
    }
}

#[test]
fn copies_into_and_out_of_a_running_task_keep_their_owners() {
    if !can_run() {
        return;
    }
    let swarm = one_node();
    let node = &swarm.machines[0];
    deploy(node, "shop", CONFINED, "").ok();
    let (sent, back) = (node.scratch("sent"), node.scratch("back"));
    fs::write(&sent, "text").unwrap();
    skep(node, &format!("cp {} shop_web.1:/tmp/file", sent.display())).ok();
    assert_eq!(shell(node, "shop_web.1", "busybox stat -c %u:%g /tmp/file; busybox chown 7:8 /tmp/file").ok(), "0:0\n");
    skep(node, &format!("cp -a shop_web.1:/tmp/file {}", back.display())).ok();
    assert_eq!(fs::metadata(&back).map(|it| (it.uid(), it.gid())).unwrap(), (7, 8));
}

#[test]
fn stacks_have_different_ids_also_after_a_restart_of_the_daemon() {
    if !can_run() {
        return;
    }
    let mut swarm = one_node();
    let node = &mut swarm.machines[0];
    deploy(node, "one", CONFINED, "").ok();
    node.kill_daemon();
    node.start();
    wait_for_value("the leader", true, || skep(node, "stack ls").out.contains("one"));
    deploy(node, "two", CONFINED, "").ok();
    assert_ne!(id_on_node(node, "one_web"), id_on_node(node, "two_web"));
}

#[test]
fn only_an_explicit_request_releases_a_stack() {
    if !can_run() {
        return;
    }
    let swarm = one_node();
    let node = &swarm.machines[0];
    let state = || node.skep(&["stack", "ls", "--format", "{{.Confined}}"]).ok();
    let token = skep(node, "token create -q ci --role deployer --stack shop --allow-exec --confine").ok();
    let as_token = |line: &str| {
        let mut command = node.skep_command(&Vec::from_iter(line.split(' ')));
        CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap())
    };
    deploy(node, "shop", "", "").ok();
    assert!(as_token("service run shop_web true").refused(125).contains("it is not confined"));
    as_token(&file(node, "shop", "", "")).ok();
    assert!(skep(node, "service rollback shop_web").refused(1).contains("is not confined"));
    deploy(node, "shop", "", "environment: [A=1]").ok();
    skep(node, "stack rollback --to 1 shop").ok();
    let updated = skep(node, "service update --container-label-rm skep.confine shop_web");
    assert!(updated.err.contains("stays confined"), "{}", updated.err);
    updated.ok();
    as_token(&file(node, "shop", "x-skep: {confine: false}", "")).ok();
    for (top, keys, exception) in [
        ("", "userns_mode: host", "--allow host-namespaces"),
        ("x-skep: {confine: true, reach: [10.99.0.1]}", "", "--allow reach=10.99.0.1"),
    ] {
        assert!(as_token(&file(node, "shop", top, keys)).refused(1).contains(exception), "{exception}");
    }
    assert_eq!((state(), id_on_node(node, "shop_web") > RANGES_START), ("yes\n".to_owned(), true));

    deploy(node, "shop", "", "userns_mode: host").ok();
    assert_eq!((state(), id_on_node(node, "shop_web")), ("partly\n".to_owned(), 0));
    deploy(node, "shop", "x-skep: {confine: false}", "").ok();
    assert_eq!((state(), id_on_node(node, "shop_web")), ("no\n".to_owned(), 0));
}

#[test]
fn confined_build_gives_the_same_layer() {
    if !can_run() {
        return;
    }
    let swarm = one_node();
    let node = &swarm.machines[0];
    let context = node.scratch("app");
    fs::create_dir(&context).unwrap();
    let steps = "FROM box\nRUN cat /proc/self/uid_map; busybox mkdir /app; echo a >/app/a; echo b >/app/b; \
                 busybox chown 7:1516583083 /app/a; busybox chmod 4711 /app/b; busybox rm /etc/group; \
                 busybox touch -d @1 /app/a /app/b /app /etc\n";
    fs::write(context.join("Dockerfile"), steps).unwrap();
    let build = |stack: &str, top: &str| {
        let keys = format!("build: {{context: {}, no_cache: true}}", context.display());
        let line = file(node, stack, top, &keys).replace("deploy", "deploy --build");
        let path = node.scratch("compose.yaml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("image: box", "")).unwrap();
        let built = skep(node, &line);
        let is_mapped = format!("{}{}", built.out, built.err).contains("2147483648");
        built.ok();
        (is_mapped, node.skep(&["image", "inspect", "-f", "{{.RootFS.Layers}}", &format!("{stack}_web")]).ok())
    };
    let (plain, confined) = (build("plain", ""), build("shop", CONFINED));
    assert_eq!((plain.0, confined), (false, (true, plain.1)));
}
