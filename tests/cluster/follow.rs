//! Stacks that follow a branch, and previews.

pub(crate) mod git;
mod notes;
mod ordinary;
mod protection;
mod secrets;
mod steering;

use std::fs;

use self::git::{Repository, TOKEN, URL};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, ELECTION, Machine, SOON, can_run, wait_for, wait_for_value};

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

/// Returns a file whose service has these further keys. Each task adds its version to `/data/starts`.
fn compose(keys: &str) -> String {
    format!(
        "services:
  web:
    build: .
    command: [sh, -c, 'cat /version >>/data/starts; exec sleep 1d']
    stop_grace_period: 10ms
    deploy: {{update_config: {{monitor: 1s}}, rollback_config: {{monitor: 1s}}}}
    {keys}
"
    )
}

/// Returns a swarm, and a repository whose working copy has the first version.
fn prepare(managers: usize) -> (Swarm, Repository) {
    let swarm = Swarm::new(managers, 0);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let repository = Repository::start(&swarm.network);
    repository.write("Dockerfile", "FROM box\nCOPY version /\nWORKDIR /data\n");
    repository.write("compose.yaml", &compose("volumes: [./data:/data]"));
    repository.write("version", "1");
    (swarm, repository)
}

fn starts(machine: &Machine, stack: &str) -> String {
    skep(machine, &format!("exec {stack}_web.1 cat /data/starts")).ok()
}

/// Returns the commit and the state that `stack ls` shows. It is empty without a leader.
fn listed(machine: &Machine, stack: &str) -> String {
    let rows = machine.skep(&["stack", "ls", "--format", "{{.Name}} {{.Commit}} {{.Deploy}}"]).out;
    rows.lines().find_map(|row| row.strip_prefix(&format!("{stack} "))).unwrap_or_default().to_owned()
}

#[test]
fn each_new_head_is_deployed_once() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let (manager, first) = (&swarm.machines[0], repository.push("main"));
    assert_has(&skep(manager, &format!("stack follow shop {URL}#main")).refused(1), "wants a token");
    let follow = format!("stack follow shop {URL} {}", repository.secret());
    skep(manager, &follow).ok();
    skep(manager, &follow).ok();
    assert_eq!(
        manager.column(&["stack", "history", "shop"], "{{.Commit}} {{.Author}}"),
        [format!("{first} git:Tester")]
    );

    // The second version replaces the first commit by force.
    repository.write("version", "2");
    repository.git("checkout -q --orphan other");
    let second = repository.push("main");
    skep(manager, "stack follow shop").ok();
    assert_eq!([listed(manager, "shop"), starts(manager, "shop")], [format!("{second} deployed"), "12".to_owned()]);

    skep(manager, "stack rollback shop").ok();
    assert_has(&skep(manager, "stack follow shop").refused(1), "has rolled the stack back");
    skep(manager, "stack follow shop --resume").ok();
    assert_eq!(starts(manager, "shop"), "121");

    repository.write("Dockerfile", "FROM box\nRUN echo syntax-$((6 * 7)); false\n");
    let broken = repository.push("main");
    let failed = skep(manager, "stack follow shop");
    assert_has(&failed.out, "syntax-42");
    failed.refused(1);
    wait_for_value("the output in the history", true, || {
        skep(manager, "stack logs shop --grep syntax-42").out.contains("shop.deploy")
    });
    let problems = skep(manager, "problems").out;
    assert_has(&problems, &format!("Commit {broken} of shop was not deployed"));
    assert_has(&problems, "syntax-42");
    assert_eq!(starts(manager, "shop"), "121");

    let seen = [skep(manager, "stack ls --format json").ok(), skep(manager, "audit").ok(), problems, manager.log()];
    assert!(!seen.concat().contains(TOKEN));
    skep(manager, "stack rm shop").ok();
    assert_has(&skep(manager, "stack follow shop").refused(1), "find the follower shop");
    assert_eq!(skep(manager, "token ls -q").ok(), "");
}

#[test]
fn commit_reaches_nothing_outside_its_stack() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    let [marker, variables] = ["marker", "prod.env"].map(|name| manager.scratch(name).display().to_string());
    fs::write(&marker, "MARKER=of-the-node\n").unwrap();
    fs::write(&variables, "B=stored\n").unwrap();
    std::os::unix::fs::symlink(&marker, repository.path("link")).unwrap();
    repository.write(".env", "A=repository\nB=repository\n");
    // Each daemon of a test has the last variable.
    let keys = "volumes: [./data:/data]\n    environment: ['SEEN=$A $B ${SKEP_ACME_DIRECTORY:-unset}']";
    repository.write("compose.yaml", &compose(keys));
    repository.push("main");
    skep(manager, &format!("stack follow shop {URL}#main --env-file {variables} {}", repository.secret())).ok();
    let seen = manager.skep(&["exec", "shop_web.1", "sh", "-c", "echo $SEEN"]).ok();
    assert_eq!(seen, "repository stored unset\n");
    skep(manager, &format!("backup-target add disk {}", manager.scratch("target").display())).ok();
    wait_for("the managers to know the data", SOON, || skep(manager, "backup-target ls").out.find("/1 "));
    for (keys, reason) in [
        (format!("env_file: {marker}"), "marker"),
        ("env_file: link".to_owned(), "link"),
        (format!("volumes: ['./data:/data', '{marker}:/marker:ro']"), "--allow bind="),
        (
            "volumes: ['./data:/data', 'other:/other']\nvolumes: {other: {name: bank_data}}".to_owned(),
            "--allow volume=bank_data",
        ),
        (
            "volumes: ['./data:/data']\n    x-skep: {http: 'bank.test:80'}".to_owned(),
            "`skep stack follow shop --allow domain=bank.test`",
        ),
        ("volumes: ['./empty:/data']".to_owned(), "a follower cannot take this option"),
    ] {
        repository.write("compose.yaml", &compose(&keys));
        repository.push("main");
        let refusal = skep(manager, "stack follow shop").refused(1);
        assert!(refusal.contains(reason) && !refusal.contains("of-the-node"), "{keys}: {refusal}");
    }
    assert_eq!(manager.column(&["stack", "history", "shop"], "{{.State}}"), ["completed"]);
}

#[test]
fn preview_goes_with_its_branch_and_takes_only_its_own() {
    if !can_run() {
        return;
    }
    let (mut swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    skep(manager, "volume create shared").ok();
    skep(manager, "network create -d overlay shared").ok();
    let own = "service create -d --name shop-own_web --label com.docker.stack.namespace=shop-own --replicas 0 box";
    skep(manager, own).ok();
    let keys = "volumes: ['./data:/data', 'shared:/shared:ro']\n    networks: [shared]
volumes: {shared: {external: true}}\nnetworks: {shared: {external: true}}";
    repository.write("compose.yaml", &compose(keys));
    for branch in ["main", "feature/one", "feature/own", "feature/two"] {
        repository.push(branch);
    }
    skep(manager, &format!("build -t shop-named_web {}", repository.path("").display())).ok();
    repository.write("Dockerfile", "FROM box\nCOPY --from=shop-named_web /version /\n");
    repository.push("feature/named");
    let follow =
        format!("stack follow shop-* {URL}#feature/* --allow volume=shared,network=shared {}", repository.secret());
    let refusal = skep(manager, &follow).refused(1);
    assert_has(&refusal, "failed to create the preview shop-own");
    assert_has(&refusal, "outside the stacks of this token");
    assert_eq!(["shop-one", "shop-two"].map(|stack| starts(manager, stack)), ["1", "1"]);

    let deploy = format!("stack deploy -c {} shop-two", repository.path("compose.yaml").display());
    let by_hand = skep(manager, &deploy);
    assert_has(&format!("{}{}", by_hand.out, by_hand.err), "ends a preview of shop-*");
    by_hand.ok();

    swarm.machines[0].stop();
    for branch in ["feature/named", "feature/one", "feature/own", "feature/two"] {
        repository.delete(branch);
    }
    swarm.machines[0].start();
    let manager = &swarm.machines[0];
    let names = || manager.skep_during_election(&["stack", "ls", "--format", "{{.Name}}"]).ok();
    wait_for_value("the stacks", "shop-*\nshop-own\nshop-two\n", names);
    assert_eq!(listed(manager, "shop-two").trim(), "", "the follower has given it up");
    let volumes = skep(manager, "volume ls -q").ok();
    assert_eq!(Vec::from_iter(volumes.lines().filter_map(|name| name.split('_').next())), ["shared", "shop-two"]);
    skep(manager, "network inspect shared").ok();
    let images = manager.column(&["image", "ls"], "{{.Repository}}").join(" ");
    assert!(images.contains("shop-two") && !images.contains("shop-one"), "{images}");
}

#[test]
fn other_manager_repeats_a_build_that_a_lost_leader_has_begun() {
    if !can_run() {
        return;
    }
    let (mut swarm, repository) = prepare(3);
    // The build can end only while its server answers.
    let dockerfile =
        "FROM box\nRUN until nc 10.99.0.1 8419 </dev/null; do sleep 1; done\nCOPY version /\nWORKDIR /data\n";
    repository.write("Dockerfile", dockerfile);
    let (commit, leader) = (repository.push("main"), swarm.leader());
    let follow = format!("stack follow -d shop {URL}#main {}", repository.secret());
    wait_for("a leader", SOON, || skep(&swarm.machines[leader], &follow).ok_unless(ELECTION));
    wait_for_value("the deploy", format!("{commit} deploying"), || listed(&swarm.machines[leader], "shop"));
    swarm.machines[leader].lose_power();
    let listener = crate::problems::listen(&swarm.network.namespace(), 8419);
    listener.set_nonblocking(true).unwrap();
    let other = &swarm.machines[(leader + 1) % 3];
    wait_for("the second deploy", SOON * 3, || {
        drop(listener.accept());
        (listed(other, "shop") == format!("{commit} deployed")).then_some(())
    });
    assert_eq!(other.column(&["stack", "history", "shop"], "{{.Commit}} {{.State}}"), [format!("{commit} completed")]);
}
