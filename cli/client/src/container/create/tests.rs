use std::path::Path;

use clap::Parser;
use serde_json::{Value, json};

use super::flags::{ContainerClientContext, CreateFlags};

#[derive(Debug, Parser)]
#[command(disable_help_flag = true)]
struct TestCommand {
    #[command(flatten)]
    flags: CreateFlags,
}

fn body(is_detached: bool, line: &[&str]) -> anyhow::Result<Value> {
    let flags = TestCommand::try_parse_from([&["create"], line].concat())?.flags;
    let context = ContainerClientContext {
        lookup: &|name| (name == "HOME").then(|| "/root".to_owned()),
        read: &|path| Ok(format!("FROM={path}\n")),
        current_dir: Path::new("/home/me"),
        terminal_size: (24, 80),
    };
    Ok(serde_json::to_value(flags.body(is_detached, &context)?.as_request())?)
}

/// Returns whether the daemon treats this value like a missing field. Docker's client sends such
/// values for the flags that the user did not give.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => [Some(0), Some(-1)].contains(&number.as_i64()),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.iter().all(is_unset),
        Value::Object(fields) => fields.iter().all(|(name, field)| is_field(name) && is_unset(field)),
        Value::Bool(true) => false,
    }
}

/// Returns whether a JSON key is a field name of the API. Other keys are chosen by the user, such
/// as the names of labels.
fn is_field(name: &str) -> bool {
    name.starts_with(|letter: char| letter.is_ascii_uppercase())
}

/// Checks that the daemon treats two requests in the same way.
fn assert_same(path: &str, sent: &Value, recorded: &Value) {
    if is_unset(sent) && is_unset(recorded) {
        return;
    }
    let (Value::Object(sent), Value::Object(recorded)) = (sent, recorded) else {
        return assert_eq!(sent, recorded, "{path}");
    };
    for name in sent.keys().chain(recorded.keys()) {
        let [sent, recorded] = [sent, recorded].map(|fields| fields.get(name));
        assert!(is_field(name) || (sent.is_some() && recorded.is_some()), "{path}: {name} is missing");
        assert_same(&format!("{path}.{name}"), sent.unwrap_or(&Value::Null), recorded.unwrap_or(&Value::Null));
    }
}

#[test]
fn request_to_create_a_container_is_the_same_as_in_docker() {
    let line = "--rm --mount type=bind,src=/tmp,dst=/x --tmpfs /y --init --cap-add NET_ADMIN --ulimit nofile=100 \
                --sysctl net.core.somaxconn=99 --annotation k=v --add-host h:1.2.3.4 busybox true";
    let sent = body(false, &line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let recorded = json!({
        "Hostname": "", "Domainname": "", "User": "", "AttachStdin": false, "AttachStdout": true, "AttachStderr": true,
        "Tty": false, "OpenStdin": false, "StdinOnce": false, "Env": null, "Cmd": ["true"], "Image": "busybox", "Volumes": {},
        "WorkingDir": "", "Entrypoint": null, "OnBuild": null, "Labels": {},
        "HostConfig": {
            "Binds": null, "ContainerIDFile": "", "LogConfig": {"Type": "", "Config": {}}, "NetworkMode": "default",
            "PortBindings": {}, "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}, "AutoRemove": true,
            "ConsoleSize": [0, 0], "Annotations": {"k": "v"}, "CapAdd": ["CAP_NET_ADMIN"], "CapDrop": null,
            "ExtraHosts": ["h:1.2.3.4"], "Tmpfs": {"/y": ""}, "Sysctls": {"net.core.somaxconn": "99"},
            "MemorySwappiness": -1, "Ulimits": [{"Name": "nofile", "Hard": 100, "Soft": 100}],
            "Mounts": [{"Type": "bind", "Source": "/tmp", "Target": "/x"}], "Init": true,
        },
        "NetworkingConfig": {"EndpointsConfig": {"default": {"IPAMConfig": null, "Aliases": null, "MacAddress": ""}}},
    });
    assert_same("body", &sent, &recorded);
}

#[test]
fn request_contains_the_values_of_all_given_flags() {
    let line = "--name c1 -p 18080:80 -v vol1:/data -e A=b --restart=always --label x=y --memory 64m --cpus .5 \
                --health-cmd true --health-interval 1s --device-read-bps /dev/sda:1k busybox sh -c";
    let sent = body(true, &line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let host = &sent["HostConfig"];
    assert_eq!(host["Binds"], json!(["vol1:/data"]));
    assert_eq!(host["BlkioDeviceReadBps"], json!([{"Path": "/dev/sda", "Rate": 1024}]));
    assert_eq!(host["PortBindings"], json!({"80/tcp": [{"HostIp": "", "HostPort": "18080"}]}));
    assert_eq!(host["RestartPolicy"], json!({"Name": "always", "MaximumRetryCount": 0}));
    assert_eq!((&host["Memory"], &host["NanoCpus"]), (&json!(67_108_864), &json!(500_000_000)));
    assert_eq!(sent["ExposedPorts"], json!({"80/tcp": {}}));
    assert_eq!(sent["Healthcheck"], json!({"Test": ["CMD-SHELL", "true"], "Interval": 1_000_000_000}));
    assert_eq!(
        (&sent["Env"], &sent["Cmd"], &sent["Labels"]),
        (&json!(["A=b"]), &json!(["sh", "-c"]), &json!({"x": "y"}))
    );
    assert_eq!((&sent["AttachStdout"], &sent["StdinOnce"]), (&json!(false), &json!(false)));
}

#[test]
fn interactive_container_gets_the_terminal_size_of_the_user() {
    let sent = body(false, &["-it", "-h", "box", "busybox"]).unwrap();
    assert_eq!(sent["HostConfig"]["ConsoleSize"], json!([24, 80]));
    let fields = ["Tty", "OpenStdin", "StdinOnce", "AttachStdin", "AttachStdout"];
    assert!(fields.iter().all(|field| sent[field] == true), "{sent}");
    assert_eq!((&sent["Hostname"], &sent["Cmd"]), (&json!("box"), &Value::Null));
    let sent = body(false, &["-a", "stdin", "-i", "busybox"]).unwrap();
    assert_eq!((&sent["AttachStdin"], &sent["AttachStdout"]), (&json!(true), &json!(false)));
}

#[test]
fn values_on_the_command_line_replace_values_from_files() {
    let line =
        ["--env-file", "e", "-e", "HOME", "-e", "GONE", "--label-file", "l", "-l", "FROM=me", "-v", "/anon", "x"];
    let sent = body(false, &line).unwrap();
    assert_eq!(sent["Env"], json!(["FROM=e", "HOME=/root"]));
    assert_eq!((&sent["Labels"], &sent["Volumes"]), (&json!({"FROM": "me"}), &json!({"/anon": {}})));
    assert_eq!(
        body(false, &["--entrypoint", "", "x"]).unwrap()["Entrypoint"],
        json!([""]),
        "this removes the entrypoint"
    );
}

#[test]
fn conflicting_flags_are_refused() {
    let lines: [&[&str]; 5] = [
        &["--rm", "--restart", "always", "x"],
        &["--no-healthcheck", "--health-cmd", "true", "x"],
        &["-p", "x", "x"],
        &["--pull", "sometimes", "x"],
        &["--blkio-weight-device", "/dev/sda:65636", "x"],
    ];
    for line in lines {
        assert!(body(false, line).is_err(), "{line:?}");
    }
}
