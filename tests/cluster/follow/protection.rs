//! What a branch cannot do: act as root, call other servers, and open its preview.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::git::URL;
use super::{assert_has, compose, prepare, skep, starts};
use crate::confine::{RANGES_START, id_on_node};
use crate::support::{CommandResult, can_run, wait_for_value};

/// The user `ann` with the password `one`.
const USERS: &str = "ann:$2b$04$vqDmQWm6PCzzj5ofVxX91uJerNPlAALur7H.TBBjJw1XLoGrh6Imm";

#[test]
fn branch_cannot_release_its_preview_or_remove_its_login() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    manager.skep_with(&["secret", "create", "team", "-"], USERS.as_bytes()).ok();
    let steps = "FROM box\nRUN echo page >/index.html; ! echo | nc -w 3 172.29.0.1 2377 && ! busybox mknod /n c 1 3\n";
    repository.write("Dockerfile", steps);
    let site = |keys: &str| {
        let route = "labels: {skep.confine: 'false'}\n    x-skep: {http: {host: one.test, port: 80, tls: 'off'}}";
        compose(&format!("{route}\n    {keys}")).replace("cat /version >>/data/starts; exec sleep 1d", "exec httpd -f")
    };
    repository.write("compose.yaml", &site("\nx-skep: {confine: false}"));
    repository.push("feature/one");
    let follow =
        |name: &str| format!("stack follow {name} {URL}#feature/* --allow domain=one.test {}", repository.secret());
    assert_has(&skep(manager, &follow("shop_*")).refused(1), "write 'shop-*'");
    skep(manager, &follow("shop-*")).ok();
    assert!(id_on_node(manager, "shop-one_web") > RANGES_START);
    let status = |user: &str| {
        let line =
            format!("curl -so /dev/null -w %{{http_code}} --noproxy * -u {user} -H Host:one.test {}", manager.address);
        CommandResult::of(swarm.network.run(&Vec::from_iter(line.split(' ')))).out
    };
    wait_for_value("the open site", ["200"], || ["ann:two"].map(status));
    // The login does not wait for a commit that deploys.
    repository.write("Dockerfile", "FROM box\nRUN false\n");
    repository.push("feature/one");
    let failure = skep(manager, "stack follow shop-* --basic-auth team").refused(1);
    assert!(!failure.contains("cannot create devices"), "{failure}");
    wait_for_value("the login", ["200", "401"], || ["ann:one", "ann:two"].map(status));
    repository.write("Dockerfile", &format!("{steps}ENV A=1\n"));
    repository.push("feature/one");
    // A repeated command without the flag keeps the login.
    skep(manager, &format!("{} --prune", follow("shop-*"))).ok();
    wait_for_value("the site", ["200", "401"], || ["ann:one", "ann:two"].map(status));
    skep(manager, "stack rollback --to 1 shop-one").ok();
    wait_for_value("the first release", ["200", "401"], || ["ann:one", "ann:two"].map(status));
    skep(manager, "stack follow shop-one --resume").ok();
    for (keys, reason) in [
        ("ports: ['8080:80']", "would bypass the login"),
        ("secrets: [team]\nsecrets: {team: {external: true}}", "secret=team"),
    ] {
        repository.write("compose.yaml", &site(keys));
        repository.push("feature/one");
        assert_has(&skep(manager, "stack follow shop-*").refused(1), reason);
    }

    // The release includes its own build.
    repository.write("Dockerfile", "FROM box\nRUN echo page >/index.html; busybox mknod /n c 1 3 && busybox rm /n\n");
    repository.write("compose.yaml", &site(""));
    repository.push("feature/one");
    skep(manager, "stack follow shop-* --confine=false").ok();
    assert_eq!(id_on_node(manager, "shop-one_web"), 0);
}

#[test]
fn git_has_its_own_id_and_calls_only_allowed_servers() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    // The other server is a copy of the repository, on the loopback of the manager.
    repository.push("library");
    repository.git("--git-dir ../shop.git update-server-info");
    let copy = repository.path("../shop.git").canonicalize().unwrap();
    skep(
        manager,
        &format!("run -d --network host -v {}:/www/lib.git box httpd -f -p 127.0.0.1:8111 -h /www", copy.display()),
    )
    .ok();
    let library = repository.git("rev-parse HEAD");
    fs::create_dir(repository.path("lib")).unwrap();
    repository.git(&format!("update-index --add --cacheinfo 160000,{library},lib"));
    repository.write(".gitmodules", "[submodule \"lib\"]\npath = lib\nurl = http://127.0.0.1:8111/lib.git\n");
    repository.write("Dockerfile", "FROM box\nCOPY lib/version /\nWORKDIR /data\n");
    repository.push("main");
    let advice = "stack follow shop --allow git=127.0.0.1:8111";
    assert_has(&skep(manager, &format!("stack follow shop {URL}#main {}", repository.secret())).refused(1), advice);
    skep(manager, advice).ok();
    assert_eq!(starts(manager, "shop"), "1");
    let caches = fs::read_dir(manager.data_dir().join("followed/shop/git")).unwrap().flatten();
    let owners = Vec::from_iter(caches.flat_map(|cache| cache.path().join("HEAD").metadata()).map(|head| head.uid()));
    assert_eq!(owners, [RANGES_START; 2]);

    repository.write(".gitattributes", "*.png filter=lfs\n");
    repository.write(".lfsconfig", "[lfs]\nurl = http://127.0.0.1:8112/lfs\n");
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 1\n", 1);
    repository.write("logo.png", &pointer);
    repository.push("main");
    assert_has(&skep(manager, "stack follow shop").refused(1), "--allow git=127.0.0.1:8112");
}

#[test]
fn new_follower_leaves_a_running_stack_unconfined_and_says_how_to_change_that() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    let file = "services: {db: {image: box, init: true, command: sleep 999, extra_hosts: ['node:host-gateway'], volumes: ['/sys:/host:ro']}}";
    manager.skep_with(&["stack", "deploy", "-c", "-", "shop"], file.as_bytes()).ok();
    let confined = format!("x-skep: {{confine: true}}\n{file}");
    let plan = manager.skep_with(&["stack", "plan", "-c", "-", "shop"], confined.as_bytes());
    for warning in ["cannot mount /sys", "cannot reach node, which is a node"] {
        assert_has(&format!("{}{}", plan.out, plan.err), warning);
    }
    repository.write("compose.yaml", file);
    repository.push("main");
    skep(manager, &format!("stack follow shop {URL}#main --allow bind=/sys {}", repository.secret())).ok();
    assert_eq!(id_on_node(manager, "shop_db"), 0);
    assert_has(&skep(manager, "problems").out, "shop --confine");
}
