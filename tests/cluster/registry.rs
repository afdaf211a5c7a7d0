//! Tests pulling images from a real registry. The registry is Debian's `docker-registry`, and
//! `skopeo` uploads the images.

mod prefetch;

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::support::disk::Disk;
use crate::support::{Machine, SKEP, SOON, TestNetwork, busybox_tar, can_run, wait_for};

/// Address of the registry in the network between the machines.
pub(crate) const REGISTRY: &str = "10.99.0.1:5000";

/// User name and password for a private registry. `USERS` is the matching line in the registry's
/// password file.
const LOGIN: &str = "me:hunter2";
const USERS: &str = "me:$2b$04$abcdefghijklmnopqrstuuV3duMsC0HpUex6N9qapiuOHHWkwRXVm\n";

/// Returns whether the test runs as root and the programs for the registry are installed.
pub(crate) fn can_run_registry() -> bool {
    let has = |name: &str| Path::new("/usr/bin").join(name).exists();
    let has_tools = has("docker-registry") && has("skopeo");
    if !has_tools {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs docker-registry and skopeo");
        eprintln!("SKIP: this test needs docker-registry and skopeo");
    }
    can_run() && has_tools
}

/// A running registry. It ends with the test.
pub(crate) struct Registry {
    process: Child,
    files: tempfile::TempDir,
}

impl Registry {
    /// Starts a registry with the image `team/box:1`.
    fn start(network: &TestNetwork) -> Self {
        Self::start_with(network, false)
    }

    /// Like [`Self::start`], but if `is_private` is set, the registry accepts only [`LOGIN`].
    pub(crate) fn start_with(network: &TestNetwork, is_private: bool) -> Self {
        let files = tempfile::tempdir().expect("make a directory");
        let config = files.path().join("config.yml");
        let storage = files.path().join("storage");
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: {REGISTRY}}}\n",
            storage.display()
        );
        let users = files.path().join("users");
        fs::write(&users, USERS).expect("write the users");
        let auth = format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", users.display());
        let text = if is_private { text + &auth } else { text };
        fs::write(&config, text).expect("write the configuration");
        let mut command = network.command(&["docker-registry", "serve", &config.display().to_string()]);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start the registry");
        let registry = Self { process, files };
        wait_for("the registry to answer", SOON, || {
            network.run(&["curl", "-sfu", LOGIN, &format!("http://{REGISTRY}/v2/")]).status.success().then_some(())
        });
        let tar = registry.files.path().join("busybox.tar");
        busybox_tar(&tar);
        registry.push(network, &format!("tarball:{}", tar.display()), "team/box:1");
        registry
    }

    fn push(&self, network: &TestNetwork, source: &str, name: &str) {
        let target = format!("docker://{REGISTRY}/{name}");
        let pushed = network.run(&[
            "skopeo",
            "copy",
            "--quiet",
            "--src-tls-verify=false",
            "--dest-tls-verify=false",
            "--dest-creds",
            LOGIN,
            source,
            &target,
        ]);
        assert!(pushed.status.success(), "{pushed:?}");
    }

    /// Returns the digest of an image, as the registry knows it.
    fn digest(network: &TestNetwork, name: &str) -> String {
        let source = format!("docker://{REGISTRY}/{name}");
        let read = network.run(&["skopeo", "inspect", "--tls-verify=false", "--format", "{{.Digest}}", &source]);
        String::from_utf8_lossy(&read.stdout).trim().to_owned()
    }

    /// Lets the registry refuse [`LOGIN`].
    fn revoke_login(&self, network: &TestNetwork) {
        fs::write(self.files.path().join("users"), USERS.replace("me:", "you:")).expect("write the users");
        wait_for("the refusal", SOON, || {
            (!network.run(&["curl", "-sfu", LOGIN, &format!("http://{REGISTRY}/v2/")]).status.success()).then_some(())
        });
    }

    fn stop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).expect("stop the registry");
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Starts a machine that accepts the unencrypted registry.
pub(crate) fn machine(network: &TestNetwork) -> Machine {
    network.machine_with(|machine| machine.options = ["--insecure-registry", REGISTRY].map(str::to_owned).to_vec())
}

#[test]
fn pulled_image_can_run_in_a_service() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let registry = Registry::start(&network);
    let machine = machine(&network);
    let name = format!("{REGISTRY}/team/box:1");
    let output = machine.skep(&["image", "pull", &name]).ok();
    let digest = Registry::digest(&network, "team/box:1");
    assert!(output.starts_with("1: Pulling from team/box\n"), "{output}");
    let end = format!("Digest: {digest}\nStatus: Downloaded newer image for {name}\n{name}\n");
    assert!(output.contains(": Pull complete\n") && output.ends_with(&end), "{output}");
    assert_eq!(machine.column(&["image", "ls"], "{{.Repository}}:{{.Tag}}"), [name.as_str()]);
    let by_digest = format!("{REGISTRY}/team/box@{digest}");
    assert_eq!(machine.skep(&["pull", "-q", &by_digest]).ok().trim(), by_digest);
    assert_eq!(machine.skep(&["inspect", "--format", "{{index .RepoDigests 0}}", &name]).ok().trim(), by_digest);
    machine.init();
    machine.skep(&["service", "create", "--name", "box", &name, "sleep", "1000"]).ok();
    assert_eq!(machine.container_pids().len(), 1);
    registry.push(&network, &format!("docker://{name}"), "team/other:1");
    let pinned = |service: &str, flags: &[&str]| {
        let image = format!("{REGISTRY}/team/other:1");
        machine
            .skep(
                &[&["service", "create", "-d", "--replicas=0", "--name", service][..], flags, &[image.as_str()]]
                    .concat(),
            )
            .ok();
        machine.skep(&["service", "inspect", service]).ok().contains("sha256:")
    };
    assert!(pinned("resolved", &[]), "the registry gives the digest of an image that no node has");
    assert!(!pinned("unresolved", &["--no-resolve-image"]));
}

#[test]
fn node_pulls_a_private_image_with_the_service_credentials() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let _registry = Registry::start_with(&network, true);
    let machine = machine(&network);
    machine.init();
    let config = format!(r#"{{"auths": {{"{REGISTRY}": {{"auth": "bWU6aHVudGVyMg=="}}}}}}"#);
    fs::write(machine.scratch("config.json"), config).expect("write the login");
    let logged_in = |line: &str| {
        let mut command = Command::new(SKEP);
        command.env("DOCKER_CONFIG", machine.scratch("")).env("SKEP_HOST", machine.run_dir().join("skep.sock"));
        command.args(line.split(' ')).output().expect("run skep")
    };
    let create = |flags: &str| {
        logged_in(&format!("service create --update-monitor 1ms {flags} {REGISTRY}/team/box:1 sleep 1000"))
    };
    assert_eq!(create("--name without --restart-condition none").status.code(), Some(1));
    let refused = machine.skep(&["service", "ps", "--no-trunc", "without"]).ok();
    assert!(refused.contains("service update --with-registry-auth"), "{refused}");
    let created = create("--name with --with-registry-auth");
    assert!(created.status.success(), "{created:?}");
    let before = machine.container_pids();
    assert!(logged_in("service update --with-registry-auth with").status.success());
    assert_eq!(machine.container_pids(), before, "a new login replaces no task");
    let shown = machine.skep(&["service", "inspect", "with"]).ok();
    assert!(shown.contains("team/box@sha256:") && !shown.contains("hunter2"), "{shown}");
}

#[test]
fn expired_login_prevents_no_failover_and_gives_no_other_service_the_image() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let registry = Registry::start_with(&network, true);
    let [manager, mut first, second] = [(); 3].map(|()| machine(&network));
    manager.init();
    first.join(&manager);
    let config = format!(r#"{{"auths": {{"{REGISTRY}": {{"auth": "bWU6aHVudGVyMg=="}}}}}}"#);
    fs::write(manager.scratch("config.json"), config).expect("write the login");
    let create = "service create --update-monitor 1ms --stop-grace-period 100ms --constraint node.role==worker";
    let line = format!("{create} --name web --with-registry-auth {REGISTRY}/team/box:1 sleep 1000");
    let mut command = manager.skep_command(&Vec::from_iter(line.split(' ')));
    assert!(command.env("DOCKER_CONFIG", manager.scratch("")).status().expect("run skep").success());
    registry.revoke_login(&network);
    let pinned = first
        .skep(&["inspect", "--format", "{{index .RepoDigests 0}}", &first.column(&["image", "ls"], "{{.ID}}")[0]])
        .ok();
    wait_for("the spare copy", SOON * 2, || manager.column(&["image", "ls"], "{{.ID}}").pop());

    second.join(&manager);
    let other = format!(
        "{create} --name other --restart-condition none --constraint node.hostname==m3 {} sleep 1000",
        pinned.trim()
    );
    let refusal = manager.skep(&Vec::from_iter(other.split(' '))).refused(1);
    assert!(refusal.contains("--with-registry-auth"), "{refusal}");
    network.cable(&first, false);
    first.kill_daemon();
    wait_for("the failover", SOON * 2, || second.container_pids().pop());
}

#[test]
fn pull_that_fails_on_a_full_disk_leaves_no_files() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let _registry = Registry::start(&network);
    let machine = network.machine_with(|machine| {
        machine.options = ["--insecure-registry", REGISTRY].map(str::to_owned).to_vec();
        machine.disk = Some(Disk::small(&machine.data_dir(), 16));
    });
    let disk = machine.disk.as_ref().expect("it has one");
    let pull = || machine.skep(&["pull", "-q", &format!("{REGISTRY}/team/box:1")]);
    disk.fill();
    let sentence = pull().refused(1);
    assert!(sentence.contains("no space left; free some space"), "{sentence}");
    let left = |folder: &str| fs::read_dir(machine.data_dir().join("images").join(folder)).map_or(0, Iterator::count);
    wait_for("the unfinished files to be removed", SOON, || {
        ["tmp", "blobs", "layers", "configs"].iter().all(|folder| left(folder) == 0).then_some(())
    });
    disk.empty();
    pull().ok();
}

/// Each node pulls only the images that it lacks. An image that the node already has needs no
/// registry.
#[test]
fn nodes_pull_the_images_of_their_tasks() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let mut registry = Registry::start(&network);
    let (manager, worker) = (machine(&network), machine(&network));
    manager.init();
    worker.join(&manager);
    let name = format!("{REGISTRY}/team/box:1");
    let global = ["service", "create", "--name", "box", "--mode", "global", "--stop-grace-period", "100ms"];
    manager.skep(&[&global[..], &[&name, "sleep", "1000"]].concat()).ok();
    assert_eq!([&manager, &worker].map(|machine| machine.container_pids().len()), [1, 1]);
    registry.stop();
    manager.skep(&["service", "update", "--force", "box"]).ok();
    let create = ["service", "create", "-d", "--restart-condition", "none", "--name", "gone"];
    let missing = format!("{REGISTRY}/team/gone:1");
    manager.skep(&[&create[..], &[&missing]].concat()).ok();
    let reason = wait_for("a reason", SOON, || {
        let reasons = manager.column(&["service", "ps", "--no-trunc", "gone"], "{{.Error}}");
        reasons.into_iter().find(|reason| !reason.is_empty())
    });
    assert!(
        reason.contains("this node has no such image: pull 10.99.0.1:5000/team/gone:1: reach 10.99.0.1:5000"),
        "{reason}"
    );
}

#[test]
fn node_gets_an_image_from_another_node_if_the_registry_is_down() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let mut registry = Registry::start(&network);
    let (manager, worker) = (machine(&network), machine(&network));
    manager.init();
    worker.join(&manager);
    let name = format!("{REGISTRY}/team/box:1");
    let pinned = format!("{REGISTRY}/team/box@{}", Registry::digest(&network, "team/box:1"));
    manager.skep(&["pull", "-q", &name]).ok();
    registry.stop();
    let create = |service: &str, image: &str| {
        let flags = "--update-monitor 100ms --stop-grace-period 100ms --constraint node.role==worker";
        let line = format!("service create --name {service} {flags} {image} sleep 1000");
        manager.skep(&line.split(' ').collect::<Vec<_>>())
    };
    create("box", &name).ok();
    assert_eq!(worker.container_pids().len(), 1);
    assert_eq!(worker.skep(&["inspect", "--format", "{{index .RepoDigests 0}}", &pinned]).ok().trim(), pinned);
    let missing = create("gone", &format!("{REGISTRY}/team/box@sha256:{}", "0".repeat(64))).refused(1);
    assert!(missing.contains("no other node has sent it"), "{missing}");
}

#[test]
fn unencrypted_registry_must_be_allowed_explicitly() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let _registry = Registry::start(&network);
    let machine = network.machine();
    let sentence = machine.skep(&["pull", &format!("{REGISTRY}/team/box:1")]).refused(1);
    let expected = "it does not use TLS; to allow this, start the daemon with --insecure-registry 10.99.0.1:5000";
    assert!(sentence.ends_with(expected), "{sentence}");
    assert!(machine.column(&["image", "ls"], "{{.ID}}").is_empty());
}

#[test]
fn confined_stack_needs_its_own_login_for_the_digest_of_a_private_image() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let registry = Registry::start_with(&network, true);
    let machine = machine(&network);
    machine.init();
    let config = format!(r#"{{"auths": {{"{REGISTRY}": {{"auth": "bWU6aHVudGVyMg=="}}}}}}"#);
    fs::write(machine.scratch("config.json"), config).expect("write the login");
    let create = |stack: &str, flags: &str, image: &str| {
        let line = format!(
            "service create --name {stack}_web --label com.docker.stack.namespace={stack} --restart-condition none \
             --container-label skep.confine=true --stop-signal KILL {flags} {image} sleep 1000"
        );
        let mut command = machine.skep_command(&line.split_whitespace().collect::<Vec<_>>());
        command.env("DOCKER_CONFIG", machine.scratch(if flags.is_empty() { "none" } else { "" }));
        crate::support::CommandResult::of(command.output().expect("run skep"))
    };
    create("blog", "--with-registry-auth", &format!("{REGISTRY}/team/box:1")).ok();
    let pinned = machine.column(&["image", "ls", "--digests"], "{{.Repository}}@{{.Digest}}");
    let pinned = pinned.iter().find(|name| name.contains("team/box")).expect("the image");
    for (stack, image) in [("shop", pinned.clone()), ("sly", pinned.replace("team/box", "other"))] {
        let refusal = create(stack, "", &image).refused(1);
        assert!(refusal.contains("the image of another stack"), "{refusal}");
    }
    create("staging", "--with-registry-auth", pinned).ok();
    registry.revoke_login(&network);
    machine.skep(&["service", "restart", "staging_web"]).ok();
}
