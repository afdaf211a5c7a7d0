//! Tests the bodies of `skep_api::json` with the parser that reads the requests.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_api::json::cluster::ClusterSpecBody;
use skep_api::json::node::NodeSpecBody;
use skep_api::json::spec::{ServiceBody, spec_or_null};
use skep_api::json::without_nulls;
use skep_proto::pb;

use crate::request::parse_json;

const ID: &str = "0000000000000000000000001";

fn parse<T: DeserializeOwned>(body: &Value) -> T {
    parse_json(body.to_string().as_bytes()).unwrap()
}

fn applied(body: &Value, stored: &pb::ServiceSpec) -> Result<pb::ServiceSpec, String> {
    let mut spec = stored.clone();
    parse::<ServiceBody>(body).apply(&mut spec).map(|()| spec).map_err(|error| error.message)
}

fn created(body: &Value) -> pb::ServiceSpec {
    applied(body, &pb::ServiceSpec::default()).unwrap()
}

fn shown(spec: &pb::ServiceSpec) -> Value {
    without_nulls(spec_or_null(Some(spec)))
}

fn container(spec: &mut pb::ServiceSpec) -> &mut pb::ContainerSpec {
    spec.task.as_mut().unwrap().container.as_mut().unwrap()
}

fn all_mounts() -> Value {
    let driver = json!({"Name": "local", "Options": {"type": "nfs"}});
    json!([
        {"Type": "volume", "Source": "v", "Target": "/v",
         "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}, "Subpath": "s", "DriverConfig": driver}},
        {"Type": "bind", "Source": "/b", "Target": "/b", "ReadOnly": true,
         "BindOptions": {"Propagation": "rslave", "NonRecursive": true, "CreateMountpoint": true}},
        {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 9, "Mode": 448, "Options": [["exec"], ["uid", "1"]]}},
        {"Type": "image", "Source": "i", "Target": "/i", "ImageOptions": {"Subpath": "s"}},
    ])
}

/// Returns a spec in which a Docker client has set every field.
fn full_spec() -> Value {
    let file = json!({"Name": "f", "UID": "0", "GID": "7", "Mode": 256});
    let health = json!({"Test": ["CMD", "x"], "Interval": 1_000_000, "Timeout": 2_000_000, "Retries": 3,
        "StartPeriod": 4_000_000, "StartInterval": 5_000_000});
    let privileges = json!({"NoNewPrivileges": true, "Seccomp": {"Mode": "custom", "Profile": "e30="},
        "AppArmor": {"Mode": "disabled"}});
    let mut container = json!({
        "Image": "web", "Labels": {"c": "d"}, "Command": ["sh"], "Args": ["-c"], "Env": ["A=b"], "Dir": "/d", "User": "u",
        "Groups": ["g"], "Init": true, "TTY": true, "OpenStdin": true, "ReadOnly": true, "StopSignal": "INT",
        "StopGracePeriod": 0, "Hostname": "h", "Hosts": ["10.0.0.1 a"], "Sysctls": {"k": "v"}, "OomScoreAdj": -5,
        "CapabilityAdd": ["CAP_KILL"], "CapabilityDrop": ["ALL"], "Healthcheck": health, "Privileges": privileges,
    });
    container["DNSConfig"] = json!({"Nameservers": ["10.0.0.2"], "Search": ["s"], "Options": ["debug"]});
    container["Ulimits"] = json!([{"Name": "nofile", "Soft": 1, "Hard": -1}]);
    container["Secrets"] = json!([{"File": file, "SecretID": ID, "SecretName": "s"}]);
    container["Configs"] = json!([{"File": file, "ConfigID": ID, "ConfigName": "c"}]);
    container["Mounts"] = all_mounts();
    let gpus = json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}]);
    let task = json!({
        "ContainerSpec": container,
        "Resources": {"Limits": {"NanoCPUs": 1, "MemoryBytes": 2, "Pids": 3}, "Reservations": {"GenericResources": gpus}},
        "RestartPolicy": {"Condition": "on-failure", "Delay": 0, "MaxAttempts": 2, "Window": 3_000_000},
        "Placement": {"Constraints": ["node.role!=manager"], "Preferences": [{"Spread": {"SpreadDescriptor": "z"}}],
            "MaxReplicas": 1, "Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
        "Networks": [{"Target": ID, "Aliases": ["a"], "DriverOpts": {"k": "v"}}],
        "LogDriver": {"Name": "local", "Options": {"max-file": "2"}}, "ForceUpdate": 4, "Runtime": "container",
    });
    let update = json!({"Parallelism": 2, "Delay": 1_000_000, "FailureAction": "continue", "Monitor": 2_000_000,
        "MaxFailureRatio": 0.4, "Order": "start-first"});
    let port = json!({"Protocol": "udp", "TargetPort": 53, "PublishedPort": 5353, "PublishMode": "host"});
    json!({
        "Name": "web", "Labels": {"a": "b"}, "TaskTemplate": task, "UpdateConfig": update, "RollbackConfig": update,
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}},
        "EndpointSpec": {"Mode": "dnsrr", "Ports": [port]},
    })
}

/// Returns the full spec with settings that Docker's clients do not know.
fn spec_of_skep() -> pb::ServiceSpec {
    let mut spec = created(&full_spec());
    spec.min_available = Some(pb::MinAvailable { tasks: 1, percent: 0 });
    spec.update.as_mut().unwrap().deadline_ms = 9;
    spec.ports[0].bind_address = "127.0.0.1".into();
    spec.task.as_mut().unwrap().stop_after_ms = 20_000;
    let container = container(&mut spec);
    container.image_digest = format!("web@sha256:{}", "1".repeat(64));
    container.privileges.as_mut().unwrap().privileged = true;
    container.secrets[0].target = String::new();
    container.shm_bytes = 9;
    spec
}

#[test]
fn update_keeps_the_ipv4_and_ipv6_bind_addresses_of_a_port() {
    let mut stored = spec_of_skep();
    let first = pb::PortConfig { published: 8080, ..stored.ports[0].clone() };
    stored.ports = vec![first.clone(), pb::PortConfig { bind_address: "::1".into(), ..first }];
    let mut body = full_spec();
    let entry = json!({"Protocol": shown(&stored)["EndpointSpec"]["Ports"][0]["Protocol"], "PublishedPort": 8080,
        "TargetPort": stored.ports[0].target});
    body["EndpointSpec"]["Ports"] = json!([entry, entry]);
    let ports = applied(&body, &stored).unwrap().ports;
    assert_eq!([&ports[0].bind_address, &ports[1].bind_address], ["127.0.0.1", "::1"]);
}

#[test]
fn every_field_of_a_spec_survives_a_round_trip() {
    assert_eq!(shown(&created(&full_spec())), full_spec());
}

#[test]
fn constraint_is_returned_as_the_client_has_written_it() {
    let constraints = json!(["node.role == worker", "node.labels.a!=b"]);
    let task = json!({"ContainerSpec": {"Image": "web"}, "Placement": {"Constraints": constraints}});
    let stored = skep_proto::model::ServiceSpec::try_from(created(&json!({"Name": "web", "TaskTemplate": task})));
    assert_eq!(shown(&(&stored.unwrap()).into())["TaskTemplate"]["Placement"]["Constraints"], constraints);
}

#[test]
fn update_without_a_number_of_replicas_keeps_the_choice_of_the_autoscaler() {
    let replicated = |replicas| Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas }));
    for (autoscale, replicas) in [(None, 1), (Some(pb::Autoscale::default()), 3)] {
        let stored = pb::ServiceSpec { mode: replicated(3), autoscale, ..Default::default() };
        assert_eq!(applied(&json!({"Mode": {"Replicated": {}}}), &stored).unwrap().mode, replicated(replicas));
    }
}

#[test]
fn delays_keep_nanosecond_precision() {
    let restart = json!({"Condition": "any", "Delay": 5, "MaxAttempts": 5, "Window": 0});
    let task = json!({"ContainerSpec": {"Image": "web"}, "RestartPolicy": restart});
    let sent = created(&json!({"Name": "web", "TaskTemplate": task, "UpdateConfig": {"Delay": 2_000_007}}));
    let stored = skep_proto::model::ServiceSpec::try_from(sent).unwrap();
    let shown = shown(&(&stored).into());
    assert_eq!(shown["TaskTemplate"]["RestartPolicy"], restart);
    assert_eq!(shown["UpdateConfig"]["Delay"], 2_000_007);
}

#[test]
fn rollback_config_replaces_the_rollback_action_with_pause() {
    let config = json!({"FailureAction": "rollback"});
    let shown = shown(&created(&json!({"UpdateConfig": config, "RollbackConfig": config})));
    assert_eq!(shown["UpdateConfig"]["FailureAction"], "rollback");
    assert_eq!(shown["RollbackConfig"]["FailureAction"], "pause");
}

#[test]
fn selinux_options_are_stored() {
    let privileges = json!({"SELinuxContext": {"Disable": true, "Type": "spc_t", "Level": "s0:c1,c2"}});
    let body = json!({"TaskTemplate": {"ContainerSpec": {"Image": "web", "Privileges": privileges}}});
    assert_eq!(shown(&created(&body))["TaskTemplate"]["ContainerSpec"]["Privileges"], privileges);
}

#[test]
fn missing_fields_get_docker_defaults() {
    let shown = shown(&created(&json!({"TaskTemplate": {"ContainerSpec": {"Image": "web", "Privileges": {}}}})));
    let task = &shown["TaskTemplate"];
    assert_eq!(task["ContainerSpec"], json!({"Image": "web", "StopGracePeriod": 10_000_000_000_u64, "DNSConfig": {}}));
    assert_eq!(task["RestartPolicy"], json!({"Condition": "any", "Delay": 5_000_000_000_u64, "MaxAttempts": 0}));
    assert_eq!(shown["Mode"], json!({"Replicated": {"Replicas": 1}}));
    assert_eq!(
        (&shown["UpdateConfig"]["Parallelism"], &shown["RollbackConfig"]["Order"]),
        (&json!(1), &json!("stop-first"))
    );
}

#[test]
fn spec_survives_a_round_trip_through_the_docker_cli() {
    let stored = spec_of_skep();
    for image in ["web:latest".to_owned(), format!("web:latest@sha256:{}", "1".repeat(64))] {
        let mut body = shown(&stored);
        let container = &mut body["TaskTemplate"]["ContainerSpec"];
        container["Image"] = image.into();
        container["Isolation"] = "default".into();
        container["Mounts"].as_array_mut().unwrap().reverse();
        assert_eq!(applied(&body, &stored).unwrap(), stored);
    }
}

#[test]
fn update_from_a_docker_client_keeps_skep_specific_settings() {
    let port = json!({"Protocol": "udp", "TargetPort": 53, "PublishedPort": 54});
    let body = json!({"TaskTemplate": {"ContainerSpec": {"Image": "web:2"}}, "EndpointSpec": {"Ports": [port]}});
    let mut spec = applied(&body, &spec_of_skep()).unwrap();
    assert_eq!((spec.min_available.unwrap().tasks, spec.ports[0].bind_address.as_str()), (1, "127.0.0.1"));
    assert_eq!(spec.task.as_ref().unwrap().stop_after_ms, 20_000);
    assert_eq!(spec.update.as_ref().unwrap().deadline_ms, 9);
    let container = container(&mut spec);
    assert_eq!(container.privileges, Some(pb::Privileges { privileged: true, ..Default::default() }));
    assert_eq!((container.shm_bytes, container.mounts.len()), (9, 0));
    assert_eq!(container.image_digest, "", "the digest belongs to the old image");
}

#[test]
fn service_update_keeps_a_shared_pid_namespace() {
    let mut stored = spec_of_skep();
    container(&mut stored).privileges.as_mut().unwrap().pid_container = "db".into();
    let body = shown(&stored);
    assert_eq!(body["TaskTemplate"]["ContainerSpec"]["Privileges"]["PidMode"], "container:db");
    assert_eq!(applied(&body, &stored).unwrap(), stored);
}

#[test]
fn service_update_compares_local_images_by_id() {
    let [old, new] = ["1", "2"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    let mut stored = spec_of_skep();
    container(&mut stored).image_digest.clone_from(&old);
    let with_id = |id: &str| {
        let mut body = shown(&stored);
        body["TaskTemplate"]["ContainerSpec"]["Image"] = format!("web:latest@{id}").into();
        applied(&body, &stored).unwrap()
    };
    assert_eq!(with_id(&old), stored);
    assert_eq!(container(&mut with_id(&new)).image, format!("web:latest@{new}"));
}

#[test]
fn unsupported_fields_are_refused() {
    let task = |task: Value| json!({"TaskTemplate": task});
    let container = |container: Value| task(json!({"ContainerSpec": container}));
    let named = json!([{"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}]);
    for (body, word) in [
        (container(json!({"Isolation": "hyperv"})), "Isolation"),
        (container(json!({"Privileges": {"CredentialSpec": {"File": "a"}}})), "CredentialSpec"),
        (container(json!({"Mounts": [{"Type": "cluster"}]})), "mount type"),
        (container(json!({"Configs": [{"Runtime": {}}]})), "Runtime"),
        (task(json!({"Runtime": "plugin"})), "Runtime"),
        (task(json!({"Resources": {"Reservations": {"GenericResources": named}}})), "NamedResourceSpec"),
        (task(json!({"Placement": {"Constraints": ["node.role"]}})), "constraint"),
        (json!({"Mode": {"Global": {}, "Replicated": {}}}), "one service mode"),
        (json!({"EndpointSpec": {"Ports": [{"Name": "http"}]}}), "name of a port"),
    ] {
        let message = applied(&body, &pb::ServiceSpec::default()).unwrap_err();
        assert!(message.contains(word), "{message}");
    }
}

#[test]
fn name_is_parsed_from_the_node_spec() {
    let body = parse::<NodeSpecBody>(&json!({"Name": "first", "Role": "worker", "Availability": "active"}));
    assert_eq!(body.into_spec().unwrap().name, "first");
}

#[test]
fn omitted_swarm_settings_keep_their_values() {
    let mut spec = pb::ClusterSpec { autolock: true, heartbeat_ms: 7, task_history_limit: 5, ..Default::default() };
    let body = json!({"Orchestration": {"TaskHistoryRetentionLimit": 0}, "Raft": {"SnapshotInterval": 10_000}});
    parse::<ClusterSpecBody>(&body).apply(&mut spec).unwrap();
    assert_eq!((spec.autolock, spec.heartbeat_ms, spec.task_history_limit), (true, 7, 0));
    assert_eq!((spec.snapshot_interval, spec.kept_entries), (10_000, 0));
    let refused = parse::<ClusterSpecBody>(&json!({"CAConfig": {"ExternalCAs": [{}]}})).apply(&mut spec);
    assert!(refused.unwrap_err().message.starts_with("ExternalCAs is not supported"));
}

#[test]
fn root_certificate_is_rotated_if_the_rotation_counter_changes() {
    for (sent, stored, rotates) in [(0, 3, false), (3, 3, false), (4, 4, true)] {
        let mut spec = pb::ClusterSpec { force_rotate: 3, ..Default::default() };
        let body = parse::<ClusterSpecBody>(&json!({"CAConfig": {"ForceRotate": sent}}));
        body.apply(&mut spec).unwrap();
        assert_eq!((spec.force_rotate, body.into_rotation(3).is_some()), (stored, rotates), "{sent}");
    }
}
