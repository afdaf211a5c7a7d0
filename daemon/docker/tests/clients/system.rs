//! Tests daemon info, events, networks, and the errors for features that Skep does not support.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::SystemTime;

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("version_and_info_describe_the_daemon", version_and_info_describe_the_daemon),
    ("events_command_shows_old_and_new_events", events_command_shows_old_and_new_events),
    ("predefined_networks_exist", predefined_networks_exist),
    ("unsupported_commands_fail_with_the_reason", unsupported_commands_fail_with_the_reason),
];

fn version_and_info_describe_the_daemon(env: &TestEnv) {
    let version = env.run(&["version", "--format", "{{.Server.Version}} {{.Server.Os}} {{.Server.MinAPIVersion}}"]);
    assert!(version.ends_with(" linux 1.24"), "{version}");
    assert!(version.split('.').next().unwrap().parse::<u32>().unwrap() >= 28, "{version}");
    let parts = env.run(&["version", "--format", "{{range .Server.Components}}{{.Name}}={{.Version}} {{end}}"]);
    assert!(!env.is_skep() || parts.contains(concat!("Skep=", env!("CARGO_PKG_VERSION"))), "{parts}");
    env.run(&["version"]);
    let info = env.run(&["info", "--format", "{{.Name}} {{.Driver}} {{.Labels}} {{.Swarm.LocalNodeState}}"]);
    assert_eq!(info, "test-machine overlay2 [zone=a] inactive");
    assert!(env.run(&["info"]).contains("Containers: 0"));
    assert!(env.run(&["system", "df"]).contains("Local Volumes"));
}

fn events_command_shows_old_and_new_events(env: &TestEnv) {
    env.run(&["volume", "create", "before"]);
    let mut following =
        env.command(&["events", "--since", "10m", "--filter", "type=volume", "--format", "{{.Action}} {{.Actor.ID}}"]);
    let mut following = following.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(following.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "create before");
    env.run(&["volume", "create", "after"]);
    assert_eq!(lines.next().unwrap().unwrap(), "create after");
    following.kill().unwrap();
    following.wait().unwrap();
    // Clients send whole seconds. Round the time up, so that it is later than the last event.
    let until = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() + 1;
    let filters = ["--filter", "volume=after", "--format", "{{.Type}} {{.Action}}"];
    let past = env.run(&[&["events", "--since", "10m", "--until", &until.to_string()], &filters[..]].concat());
    assert_eq!(past, "volume create");
}

fn predefined_networks_exist(env: &TestEnv) {
    assert_eq!(env.run(&["network", "ls", "--format", "{{.Name}} {{.Driver}}"]), "bridge bridge\nhost host\nnone null");
    let id = env.run(&["network", "ls", "--quiet", "--no-trunc", "--filter", "name=bridge"]);
    assert_eq!(
        env.run(&["network", "inspect", &id[..12], "--format", "{{(index .IPAM.Config 0).Subnet}}"]),
        "10.97.0.0/24"
    );
    assert!(env.fail(&["network", "create", "--driver", "weave", "mine"]).contains("plugin \"weave\" not found"));
    assert!(env.fail(&["network", "rm", "host"]).contains("host is a pre-defined network and cannot be removed"));
    assert_eq!(env.run(&["network", "prune", "--force"]), "");
}

fn unsupported_commands_fail_with_the_reason(env: &TestEnv) {
    for command in [["node", "ls"], ["service", "ls"], ["secret", "ls"], ["config", "ls"], ["stack", "ls"]] {
        assert!(env.fail(&command).contains("This node is not a swarm manager"), "{command:?}");
    }
    assert!(env.fail(&["swarm", "leave"]).contains("This node is not part of a swarm"));
    if env.is_skep() {
        assert!(env.fail(&["swarm", "init", "--max-snapshots", "3"]).contains("KeepOldSnapshots is not supported"));
        assert!(env.fail(&["search", "127.0.0.1:1/busybox"]).contains("127.0.0.1:1"));
    }
    assert_eq!(env.run(&["plugin", "ls", "--quiet"]), "");
    let login = env.fail(&["login", "--username", "a", "--password", "b", "127.0.0.1:1"]);
    assert!(login.contains("127.0.0.1:1"), "{login}");
}
