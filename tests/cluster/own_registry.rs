//! Tests the images that the cluster stores itself, with real daemons and clients.

mod distribution;
mod teams;

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

use crate::docker_swarm::docker;
use crate::registry::{REGISTRY, Registry, can_run_registry};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, busybox_tar, can_run, wait_for, wait_for_value};

const CREATE: &str = "service create --mode global --stop-grace-period 1ms --update-monitor 100ms --name";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

/// Imports busybox with the variable `VERSION`.
fn import(machine: &Machine, name: &str, version: &str) {
    let tar = machine.scratch("busybox.tar");
    busybox_tar(&tar);
    machine.skep(&["import", "-c", &format!("ENV VERSION={version}"), &tar.display().to_string(), name]).ok();
}

/// Waits until each machine runs the service with this version.
#[track_caller]
fn expect_version(machines: &[&Machine], service: &str, version: &str) {
    for machine in machines {
        wait_for_value(&format!("{service} on {}", machine.hostname), version, || {
            let id = skep(machine, &format!("ps -q -f label=com.docker.swarm.service.name={service}")).out;
            machine.skep(&["exec", id.trim(), "sh", "-c", "echo -n $VERSION"]).out
        });
    }
}

fn holders(manager: &Machine, repository: &str) -> Vec<String> {
    manager.column(&["registry", "ls", "-f", &format!("name={repository}")], "{{.Nodes}}")
}

fn blobs(machine: &Machine) -> Vec<PathBuf> {
    let files = fs::read_dir(machine.data_dir().join("images/cluster")).expect("list the blobs");
    files.flatten().map(|file| file.path()).collect()
}

fn block_copies(machine: &Machine, is_blocked: bool) {
    let table =
        "table ip wall { chain input { type filter hook input priority 0; tcp dport 7946 reject with tcp reset; }; }";
    assert!(machine.run(&["nft", if is_blocked { table } else { "delete table ip wall" }]).status.success());
}

#[test]
fn image_of_one_node_runs_on_every_node() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let [manager, second, third] = &mut swarm.machines[..] else { unreachable!() };
    let all = [&*manager, second, third];
    import(third, "app", "old");
    import(manager, "app", "one");
    all.iter().for_each(|machine| block_copies(machine, true));
    let refusal = skep(manager, &format!("{CREATE} web app sleep 1000")).refused(1);
    assert!(refusal.contains("on two nodes") && refusal.contains(":7946"), "{refusal}");
    assert!(holders(manager, "app").is_empty());

    // A node that cannot get the image must not run its own image with the same name.
    [manager, &*second].iter().for_each(|machine| block_copies(machine, false));
    skep(manager, &format!("{CREATE} web -d --restart-delay 100ms app sleep 1000")).ok();
    assert_eq!(holders(manager, "app"), ["m1,m2"]);
    wait_for("the reason", SOON, || skep(manager, "service ps --no-trunc web").out.contains(":7946").then_some(()));
    block_copies(third, false);
    expect_version(&all, "web", "one");

    import(manager, "app", "two");
    import(third, "app", "foreign");
    let updated = docker(manager, "service update -d --no-resolve-image --force web");
    assert!(updated.err.contains("node m3 has a newer image"), "{}", updated.err);
    expect_version(&all, "web", "two");
    all.iter().for_each(|machine| drop(skep(machine, "system prune -af").ok()));
    skep(manager, "service rollback web").ok();
    expect_version(&all, "web", "one");
    assert!(skep(manager, "registry rm app@").refused(1).contains("the digest is empty"));
    assert!(skep(manager, "registry rm app@2").refused(1).contains("at least six characters"));
    let short = skep(manager, "registry ls --format {{.Repository}}@{{.ShortDigest}}").ok();
    for image in skep(manager, "registry ls -q").ok().lines().chain(short.lines()) {
        assert!(skep(manager, &format!("registry rm {image}")).refused(1).contains("service web uses it"));
    }

    import(second, "localhost:1/tool", "worker");
    import(manager, "files", "");
    let mount = "--mount type=image,src=files,dst=/files";
    let created = docker(manager, &format!("{CREATE} tool -d {mount} localhost:1/tool sleep 1000"));
    assert!(created.err.contains("use the image of node m2"), "{}", created.err);
    expect_version(&all, "tool", "worker");

    skep(second, "swarm leave").ok();
    wait_for_value("new copies", ["m1,m3"; 4], || manager.column(&["registry", "ls"], "{{.Nodes}}"));
    third.stop();
    let (kept, unused) = (blobs(third), third.data_dir().join("images/cluster").join("0".repeat(64)));
    File::create(&unused).unwrap();
    blobs(third).iter().for_each(|path| File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap());
    kept.iter().step_by(2).for_each(|path| fs::remove_file(path).unwrap());
    third.start();
    wait_for("the repair and the sweep", SOON, || {
        (!unused.exists() && kept.iter().all(|it| it.exists())).then_some(())
    });
}

#[test]
fn name_means_the_last_build_on_every_manager() {
    if !can_run_registry() {
        return;
    }
    let swarm = Swarm::with(2, 0, |machine| machine.options = vec![format!("--insecure-registry={REGISTRY}")]);
    let _registry = Registry::start_with(&swarm.network, false);
    let [first, second] = &swarm.machines[..] else { unreachable!() };
    let folder = first.scratch("project").display().to_string();
    fs::create_dir(&folder).unwrap();
    fs::write(format!("{folder}/Dockerfile"), "FROM base\nENV VERSION=built").unwrap();
    let service = format!("image: '{REGISTRY}/team/box:1', build: ., command: sleep 1000, stop_grace_period: 1ms");
    let rest = "deploy: {update_config: {monitor: 1ms}}, volumes: [{type: image, source: tool, target: /t}]";
    fs::write(format!("{folder}/compose.yaml"), format!("services:\n  web: {{{service}, {rest}}}")).unwrap();
    let changes = |machine, flag: &str| {
        !skep(machine, &format!("stack deploy -c {folder}/compose.yaml {flag} shop")).ok().contains("shop is unchanged")
    };
    import(first, "base", "");
    skep(first, &format!("build -t tool {folder}")).ok();
    import(second, "tool", "newer");
    assert!(changes(first, "--build"));
    assert!(!changes(second, "--prune"), "the registry has an older image");
    skep(first, "tag tool tool:backup").ok();
    assert!(!changes(first, "--prune"), "another name does not make an image newer");
    skep(first, &format!("build -t tool {folder}")).ok();
    assert!(!changes(first, "--resolve-image=changed") && !changes(first, "--resolve-image=never"));
    assert!(changes(first, "--prune"), "a cached build gives the name again");
}
