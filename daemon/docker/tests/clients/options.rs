//! Tests the options of `docker run` that change the container.

use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::Test;
use crate::containers::wait_for;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("options_of_the_run_command_are_applied", options_of_the_run_command_are_applied),
    ("directories_of_the_machine_can_be_mounted", directories_of_the_machine_can_be_mounted),
    ("published_port_can_be_reached", published_port_can_be_reached),
    ("inspect_shows_the_options_of_the_create_command", inspect_shows_the_options_of_the_create_command),
    ("health_check_changes_the_status_of_the_container", health_check_changes_the_status_of_the_container),
    ("explicit_json_file_driver_writes_the_file_of_docker", explicit_json_file_driver_writes_the_file_of_docker),
    ("container_finds_its_id_in_the_mounts_of_its_files", container_finds_its_id_in_the_mounts_of_its_files),
];

const IMAGE: &str = "busybox";

fn options_of_the_run_command_are_applied(env: &TestEnv) {
    env.import(IMAGE);
    let run =
        |options: &[&str], shell: &str| env.run(&[&["run", "--rm"], options, &[IMAGE, "sh", "-c", shell]].concat());
    assert_eq!(run(&["--hostname", "me", "--env", "A=b"], "hostname; echo $A"), "me\nb");
    assert_eq!(run(&["--user", "5:6", "--workdir", "/srv"], "id -u; id -g; pwd"), "5\n6\n/srv");
    let hosts = run(&["--add-host", "h:1.2.3.4"], "cat /etc/hosts");
    assert!(hosts.lines().any(|line| line.split_whitespace().eq(["1.2.3.4", "h"])), "{hosts}");
    assert_eq!(run(&["--ulimit", "nofile=100"], "ulimit -n"), "100");
    assert_eq!(run(&["--sysctl", "net.core.somaxconn=99"], "cat /proc/sys/net/core/somaxconn"), "99");
    assert_eq!(run(&["--read-only", "--tmpfs", "/t"], "echo a > /t/a && cat /t/a; echo b > /b || echo no"), "a\nno");
    assert!(run(&["--security-opt", "no-new-privileges"], "cat /proc/self/status").contains("NoNewPrivs:\t1"));
    assert_eq!(run(&["--network", "none"], "ls /sys/class/net"), "lo");
    let none = env.run(&["network", "inspect", "none", "--format", "{{.Id}}"]);
    assert_eq!(run(&["--network", &none], "ls /sys/class/net"), "lo", "a network can be named by its id");
    assert_eq!(run(&["--entrypoint", "echo"], ""), "sh -c");
    env.run(&["run", "--detach", "--name", "other", IMAGE, "sleep", "1000"]);
    let (own, shared) =
        (env.run(&["exec", "other", "hostname"]), run(&["--pid", "container:other"], "cat /proc/1/cmdline"));
    assert!(own.len() == 12 && shared.starts_with("sleep"), "{own} {shared}");
    run(&["--network", "container:other"], "ls /sys/class/net/eth0");
}

fn directories_of_the_machine_can_be_mounted(env: &TestEnv) {
    env.import(IMAGE);
    let missing = env.path().join("new/dir");
    let bind = format!("{}:/d", missing.display());
    env.run(&["run", "--rm", "--volume", &bind, IMAGE, "sh", "-c", "echo hi > /d/file"]);
    assert_eq!(std::fs::read_to_string(missing.join("file")).unwrap(), "hi\n");
    let mount = format!("type=bind,src={},dst=/d,readonly", missing.display());
    let shell = "cat /d/file; echo x > /d/file || echo no";
    assert_eq!(env.run(&["run", "--rm", "--mount", &mount, IMAGE, "sh", "-c", shell]), "hi\nno");
}

fn published_port_can_be_reached(env: &TestEnv) {
    env.import(IMAGE);
    let server = "while true; do echo hi | nc -l -p 80; done";
    env.run(&["run", "--detach", "--name", "web", "--publish", "127.0.0.1:0:80", IMAGE, "sh", "-c", server]);
    let port = env.run(&["port", "web", "80"]);
    assert!(port.starts_with("127.0.0.1:") && !port.ends_with(":0"), "{port}");
    assert!(env.run(&["ps", "--format", "{{.Ports}}"]).ends_with("->80/tcp"));
    let start = Instant::now();
    let mut answer = String::new();
    while answer != "hi\n" {
        assert!(start.elapsed() < Duration::from_secs(20), "the port does not answer");
        answer.clear();
        if let Ok(mut stream) = TcpStream::connect(&port) {
            // Ignore read errors: the server may not be listening yet.
            let _ = stream.read_to_string(&mut answer);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    env.run(&["stop", "-t", "0", "web"]);
    assert_eq!(env.run(&["port", "web"]), "");
}

fn inspect_shows_the_options_of_the_create_command(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&[
        "create",
        "--name",
        "c1",
        "--env",
        "A=b",
        "--cap-add",
        "NET_ADMIN",
        "--publish",
        "8080:80",
        "--memory",
        "64m",
        "--log-opt",
        "max-size=1m",
        "--restart",
        "always",
        "--tmpfs",
        "/t:size=1m",
        "--stop-timeout",
        "5",
        IMAGE,
    ]);
    for (field, expected) in [
        (".Config.Cmd", r#"["sh"]"#),
        (".Config.Labels", r#"{"a":"b"}"#),
        (".Config.StopTimeout", "5"),
        (".Config.ExposedPorts", r#"{"80/tcp":{}}"#),
        (".HostConfig.CapAdd", r#"["CAP_NET_ADMIN"]"#),
        (".HostConfig.PortBindings", r#"{"80/tcp":[{"HostIp":"","HostPort":"8080"}]}"#),
        (".HostConfig.MemorySwap", "134217728"),
        (".HostConfig.NetworkMode", r#""bridge""#),
        (".HostConfig.LogConfig", r#"{"Type":"json-file","Config":{"max-size":"1m"}}"#),
        (".HostConfig.Tmpfs", r#"{"/t":"size=1m"}"#),
        (".NetworkSettings.Ports", "{}"),
        (".Name", r#""/c1""#),
    ] {
        let shown = env.run(&["inspect", "c1", "--format", &format!("{{{{json {field}}}}}")]);
        assert_eq!(shown, expected, "{field}");
    }
}

fn health_check_changes_the_status_of_the_container(env: &TestEnv) {
    env.import(IMAGE);
    let check = ["--health-cmd", "test -e /ok", "--health-interval", "100ms", "--health-retries", "1"];
    env.run(&[&["run", "--detach", "--name", "h1"], &check[..], &[IMAGE, "sleep", "1000"]].concat());
    let status = ["inspect", "h1", "--format", "{{.State.Health.Status}}"];
    wait_for(env, &status, "unhealthy");
    env.run(&["exec", "h1", "sh", "-c", "echo > /ok"]);
    wait_for(env, &status, "healthy");
    assert!(env.run(&["ps", "--format", "{{.Status}}", "--filter", "health=healthy"]).ends_with("(healthy)"));
}

fn explicit_json_file_driver_writes_the_file_of_docker(env: &TestEnv) {
    env.import(IMAGE);
    let log = ["--log-driver=json-file", "--log-opt=labels=a", "--log-opt=env=E", "--log-opt=tag={{.ImageName}}"];
    let id = env.run(&[&["create", "--env=E=1"], &log[..], &[IMAGE, "echo", "hi"]].concat());
    for _ in 0..2 {
        env.run(&["start", "--attach", &id]);
    }
    let path = env.run(&["inspect", &id, "--format", "{{.LogPath}}"]);
    let root = env.run(&["info", "--format", "{{.DockerRootDir}}"]);
    assert_eq!(path, format!("{root}/containers/{id}/{id}-json.log"));
    let text = std::fs::read_to_string(&path).unwrap();
    let start = r#"{"log":"hi\n","stream":"stdout","attrs":{"E":"1","a":"b","tag":"busybox"},"time":"2"#;
    assert_eq!(text.lines().map(|line| line.starts_with(start)).collect::<Vec<_>>(), [true; 2], "{text}");
    assert_eq!(env.run(&["logs", "--details", "--tail=1", &id]), "E=1,a=b,tag=busybox hi");
    env.run(&["rm", &id]);
    assert!(!std::path::Path::new(&path).parent().unwrap().exists());
    let refusal = env.fail(&["create", "--log-opt=x=1", IMAGE]);
    assert!(refusal.contains("unknown log opt 'x' for json-file log driver"), "{refusal}");
    if env.is_skep() {
        let id = env.run(&["run", "--detach", IMAGE, "true"]);
        assert_eq!(env.run(&["inspect", &id, "--format", "{{.LogPath}}"]), "");
    }
}

fn container_finds_its_id_in_the_mounts_of_its_files(env: &TestEnv) {
    env.import(IMAGE);
    for option in ["--rm=false", "--rm"] {
        let id = env.run(&["run", "--detach", option, IMAGE, "sleep", "1000"]);
        for (field, name) in [("HostnamePath", "hostname"), ("HostsPath", "hosts"), ("ResolvConfPath", "resolv.conf")] {
            let mounts = env.run(&["exec", &id, "cat", "/proc/self/mountinfo"]);
            assert!(mounts.contains(&format!("/containers/{id}/{name} /etc/{name} ")), "{mounts}");
            let path = env.run(&["inspect", &id, "--format", &format!("{{{{.{field}}}}}")]);
            std::fs::write(path, field).unwrap();
            assert_eq!(env.run(&["exec", &id, "cat", &format!("/etc/{name}")]), field);
        }
        env.run(&["restart", "-t", "0", &id]);
        assert!(
            env.run(&["exec", &id, "cat", "/proc/self/mountinfo"]).contains(&format!("/containers/{id}/hostname "))
        );
        assert!(id.starts_with(&env.run(&["exec", &id, "cat", "/etc/hostname"])));
    }
}
