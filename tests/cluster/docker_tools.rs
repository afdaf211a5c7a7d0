//! Tests what the tools around Docker expect of a node: its paths, its sockets and its answers.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

use crate::docker_swarm::{docker, docker_program};
use crate::support::{Machine, SKEP, SOON, TestNetwork, can_run, wait_for, wait_for_value, write_script};

/// Gives the daemon a `/run` and a `/var/lib` of its own, as the scratch directories `host-run` and
/// `host-lib`. Its run directory is `/run/skep` there.
fn use_own_host_paths(machine: &mut Machine) {
    let (run, lib) = (machine.scratch("host-run"), machine.scratch("host-lib"));
    [&run, &lib].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    symlink(machine.run_dir(), run.join("skep")).unwrap();
    let mounts = format!("mount --bind {} /run && mount --bind {} /var/lib", run.display(), lib.display());
    machine.binary = machine.scratch("daemon");
    write_script(
        &machine.binary,
        &format!("#!/bin/sh\nexec unshare -m sh -c '{mounts} && exec \"$@\"' - {SKEP} \"$@\"\n"),
    );
}

fn run(machine: &Machine, line: &str) -> String {
    machine.skep(&line.split(' ').collect::<Vec<_>>()).ok().trim().to_owned()
}

fn inspect(machine: &Machine, line: &str) -> Value {
    serde_json::from_str::<Value>(&docker(machine, line).ok()).unwrap()[0].take()
}

/// Sends an HTTP request to a socket through `system dial-stdio`, and returns the answer.
fn http(machine: &Machine, socket: &Path, start: &str, body: &str) -> String {
    let headers =
        format!("Host: d\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    let (request, host) = (format!("{start} HTTP/1.1\r\n{headers}\r\n\r\n{body}"), socket.display().to_string());
    machine.skep_with(&["--host", &host, "system", "dial-stdio"], request.as_bytes()).ok()
}

fn is_skep(machine: &Machine, socket: &Path) -> bool {
    http(machine, socket, "GET /version", "").contains(r#""Name":"Skep""#)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).trim().to_owned()
}

#[test]
fn mounts_of_dockers_paths_get_those_of_skep_beside_a_docker_engine() {
    if !can_run() {
        return;
    }
    let (network, mut engine) = (TestNetwork::new(), None);
    let machine = network.machine_with(|machine| {
        use_own_host_paths(machine);
        engine = Some(UnixListener::bind(machine.scratch("host-run/docker.sock")).unwrap());
        fs::create_dir_all(machine.scratch("host-lib/docker/volumes/old/_data")).unwrap();
        fs::write(machine.scratch("host-lib/docker/volumes/metadata.db"), "").unwrap();
    });
    machine.init();
    machine.import_busybox("busybox");
    let write = ["run", "--rm", "-v", "/var/lib/docker/volumes/db/_data:/d", "busybox", "sh", "-c", "echo row >/d/f"];
    machine.skep(&write).ok();
    assert_eq!(run(&machine, "run --rm -v db:/d busybox cat /d/f"), "row");
    let old = machine.skep(&["run", "--rm", "-v", "/var/lib/docker/volumes/old/_data:/d", "busybox", "true"]);
    assert!(old.refused(125).contains("only Docker has volumes/old"));

    let mounts =
        "--mount type=bind,src=/var/run/docker.sock,dst=/s --mount type=bind,src=/var/lib/docker/volumes,dst=/v";
    run(&machine, &format!("run -d --name plain {mounts} busybox sleep 1000"));
    run(&machine, &format!("service create --name agent --stop-grace-period 0s {mounts} busybox sleep 1000"));
    let containers = machine.container_pids();
    assert_eq!(containers.len(), 2);
    for (name, pid) in containers {
        assert!(is_skep(&machine, Path::new(&format!("/proc/{pid}/root/s"))), "{name}");
        assert_eq!(fs::read_to_string(format!("/proc/{pid}/root/v/db/_data/f")).unwrap(), "row\n");
        let shown = inspect(&machine, &format!("container inspect {name}"));
        assert_eq!(shown["Mounts"][0]["Source"], "/var/run/docker.sock");
        assert_eq!(shown["HostConfig"]["Mounts"][1]["Source"], "/var/lib/docker/volumes");
    }
    assert!(!machine.scratch("host-run/docker.sock").is_symlink() && engine.is_some());
    assert!(!machine.scratch("host-lib/docker/volumes/db").exists());

    let worker = network.machine_with(use_own_host_paths);
    worker.import_busybox("busybox");
    worker.join(&machine);
    run(&machine, "node update --detach --availability drain m1");
    wait_for_value("the tasks of the worker", 1, || worker.container_pids().len());
    assert!(!worker.scratch("host-lib/docker").exists());

    run(&machine, "service rm agent");
    run(&machine, "swarm update --deny-option bind-mounts");
    let denied = docker(&machine, &format!("service create -d --no-resolve-image {mounts} busybox"));
    assert!(denied.refused(1).contains("bind-mounts"));
}

#[test]
fn commands_and_the_usual_socket_path_work_wherever_the_docker_socket_is() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine_with(|machine| {
        use_own_host_paths(machine);
        fs::create_dir(machine.scratch("host-run/docker.sock")).unwrap();
    });
    let usual = machine.scratch("host-run/docker.sock");
    let engines =
        ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"].map(|dir| Path::new(dir).join("dockerd"));
    let has_docker = engines.iter().any(|engine| engine.exists()) || Path::new("/snap/docker").exists();
    machine.import_busybox("busybox");
    // The target is an empty directory, like the mount point that a release has left in a container.
    let mount = ["run", "--rm", "-v", "/run/docker.sock:/tmp", "busybox", "sh", "-c", "test -S /tmp"];
    for socket in [machine.scratch("other.sock"), "/var/run/docker.sock".into(), "none".into()] {
        assert!(if has_docker && usual.is_dir() { !usual.is_symlink() } else { is_skep(&machine, &usual) });
        machine.skep(&mount).ok();
        machine.stop();
        machine.options = vec![format!("--docker-socket={}", socket.display())];
        machine.start();
    }
    assert!(fs::symlink_metadata(&usual).is_err() && !machine.run_dir().join("docker.sock").exists());
    assert_eq!(run(&machine, "run --rm busybox echo works"), "works");
    assert!(machine.skep(&mount).refused(125).contains("--docker-socket none"));
}

#[test]
fn group_has_access_to_both_sockets_while_the_option_is_set() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine_with(|machine| machine.options.push("--group=4321".to_owned()));
    // The container keeps the Docker socket open across restarts.
    run(&machine, "run -d --name web skep/hello");
    let main = machine.run_dir().join("skep.sock");
    let works = |group: &str| {
        ["version", "ps"].map(|verb| {
            let mut command = Command::new("setpriv");
            command.args(["--reuid=65534", "--regid=65534", "--groups", group, "./skep", verb, "-H"]).arg(&main);
            command.current_dir(Path::new(SKEP).parent().unwrap()).output().unwrap().status.success()
        })
    };
    let docker_access = |machine: &Machine| {
        let socket = fs::metadata(machine.run_dir().join("docker.sock")).unwrap();
        (socket.gid(), socket.mode() & 0o777)
    };
    assert_eq!((works("4321"), works("4322"), docker_access(&machine)), ([true; 2], [false; 2], (4321, 0o660)));
    for (option, members, access) in [("4322", [true; 2], (4322, 0o660)), ("", [false; 2], (0, 0o600))] {
        machine.stop();
        machine.options = vec![format!("--group={option}")];
        machine.start();
        assert_eq!((works("4321"), works("4322"), docker_access(&machine)), ([false; 2], members, access));
    }
}

#[test]
fn both_clients_reach_a_daemon_through_ssh() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    let (bin, odd) = (machine.scratch("bin"), machine.scratch("a $(b);c"));
    fs::create_dir(&bin).unwrap();
    ["skep", "docker"].into_iter().for_each(|name| symlink(SKEP, bin.join(name)).unwrap());
    symlink(machine.run_dir(), &odd).unwrap();
    // Like the real program, this one passes the words after the host to a shell.
    write_script(
        &bin.join("ssh"),
        "#!/bin/sh\nuntil [ \"$1\" = node ]; do shift; done\nshift\nprintf \"$BANNER\"\nexec sh -c \"$*\"\n",
    );
    let path = std::env::var("PATH").unwrap();
    let docker = Command::new("sh").args(["-c", r#"command -v "$0""#]).arg(docker_program()).output().unwrap();
    let call = |program: &str, socket: &Path, line: &str| {
        let mut command = Command::new(program);
        command.env("PATH", format!("{}:{path}", bin.display())).env("BANNER", if program == SKEP { "hi" } else { "" });
        text(
            &command
                .arg("-H")
                .arg(format!("ssh://ann@node:22{}", socket.display()))
                .args(line.split(' '))
                .output()
                .unwrap(),
        )
    };
    assert_eq!(call(SKEP, &odd.join("skep.sock"), "node ls --format {{.Hostname}}"), "m1");
    assert_eq!(call(SKEP, &odd.join("skep.sock"), "run --rm busybox echo far"), "far");
    assert_eq!(call(&text(&docker), &machine.run_dir().join("docker.sock"), "run --rm busybox echo far"), "far");
    let missing = call(SKEP, &odd.join("missing.sock"), "node ls");
    assert!(missing.contains("ssh://ann@node:22/") && missing.contains("is it running?"), "{missing}");
}

#[test]
fn dial_stdio_ends_when_the_client_of_a_silent_stream_is_gone() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    let mut command = machine.skep_command(&["system", "dial-stdio"]);
    let mut dial = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    dial.stdin.as_ref().unwrap().write_all(b"GET /events HTTP/1.1\r\nHost: d\r\n\r\n").unwrap();
    let mut start = [0; 12];
    dial.stdout.take().unwrap().read_exact(&mut start).unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    wait_for("the end of the command", SOON, || dial.try_wait().unwrap());
    assert!(dial.wait().unwrap().success());
}

#[test]
fn docker_clients_find_the_fields_that_docker_has() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    machine.skep_with(&["secret", "create", "key", "-"], b"hidden").ok();
    run(&machine, "network create -d overlay back");
    let mounts = "--secret key --mount src=data,dst=/data,ro -p mode=host,target=80 --network back";
    run(&machine, &format!("service create --name web --stop-grace-period 0s {mounts} busybox sleep 1000"));
    let web = inspect(&machine, &format!("container inspect {}", docker(&machine, "ps -q -f expose=80").ok()));
    let mount = json!({"Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": true});
    assert_eq!(web["HostConfig"]["Mounts"], json!([mount]));
    let back = inspect(&machine, "network inspect -v back");
    assert_eq!(back["Peers"], json!([{"Name": "m1", "IP": machine.address}]));
    assert_eq!(back["Services"]["web"]["Tasks"][0]["Info"]["Host IP"], machine.address);
    let plugins = inspect(&machine, "node inspect m1")["Description"]["Engine"]["Plugins"].take();
    assert!(plugins.as_array().unwrap().contains(&json!({"Type": "Network", "Name": "overlay"})));
    assert!(docker(&machine, "secret rm key").refused(1).contains("is in use by the following service: web"));

    let health = json!({"Test": ["CMD", "false"], "StartPeriod": 3_600_000_000_000_u64});
    let container = json!({"Image": "busybox", "Args": ["sleep", "1000"], "Hosts": ["10.0.0.1 a b"], "Init": false, "Healthcheck": health});
    let spec = json!({"Name": "slow", "TaskTemplate": {"ContainerSpec": container, "RestartPolicy": {"Window": 0}}});
    let socket = machine.run_dir().join("docker.sock");
    assert!(http(&machine, &socket, "POST /services/create", &spec.to_string()).starts_with("HTTP/1.1 201"));
    let stored = http(&machine, &socket, "GET /services/slow", "");
    assert!(
        [r#""Window":0"#, r#""Init":false"#, r#"["10.0.0.1 a b"]"#].iter().all(|field| stored.contains(field)),
        "{stored}"
    );
    let status = wait_for("the start of the task", SOON, || {
        let task = Some(run(&machine, "service ps -q slow")).filter(|task| !task.is_empty())?;
        Some(inspect(&machine, &format!("inspect --type task {task}"))["Status"].take())
            .filter(|it| it["State"] == "starting")
    });
    let read = format!("exec {} cat /etc/hosts", status["ContainerStatus"]["ContainerID"].as_str().unwrap());
    wait_for("the aliases", SOON, || docker(&machine, &read).out.contains("10.0.0.1 a b").then_some(()));
}
