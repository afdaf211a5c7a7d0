//! The `info` command: shows information about the daemon, its machine and its swarm.

use std::time::Duration;

use serde_json::{Value, json};
use skep_proto::pb;

use super::connect::Daemon;
use super::format::inspect::{InspectFormat, render};
use super::format::units::{binary_size, go_duration, human_duration};
use super::json::id_text;
use super::list::InspectFlags;
use super::output::{print, print_exact, print_to_stderr};
use super::service::pretty::cpus;

/// Warning about a swarm with two managers.
pub(crate) const TWO_MANAGERS: &str =
    "a swarm of two managers has no fault tolerance: if either one fails, no change is possible";

/// Prints information about the daemon.
///
/// # Errors
/// If the template is invalid or the daemon returns an error.
pub(crate) async fn run(daemon: &Daemon, flags: &InspectFlags) -> anyhow::Result<()> {
    let format = flags.format()?;
    let info = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
    if format != InspectFormat::Array {
        return print_exact(&render(&[object(&info)], &format)?);
    }
    print(&if crate::context::token().is_some() { swarm_page(&info) } else { page(&info) })?;
    if let Some(host) = daemon.docker().docker_host() {
        print(&format!(" Docker Command: export DOCKER_HOST={host}\n"))?;
    }
    for warning in warnings(&info) {
        print_to_stderr(&format!("WARNING: {warning}"))?;
    }
    Ok(())
}

fn object(info: &pb::InfoReply) -> Value {
    let resources = info.resources.unwrap_or_default();
    let platform = info.platform.clone().unwrap_or_default();
    let labels: Vec<String> = info.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    json!({
        "ID": id_text(&info.node_id),
        "Name": info.hostname,
        "ServerVersion": info.version,
        "Containers": info.containers_running + info.containers_stopped,
        "ContainersRunning": info.containers_running,
        "ContainersPaused": 0,
        "ContainersStopped": info.containers_stopped,
        "Images": info.images,
        "Driver": "overlayfs",
        "LoggingDriver": info.log_driver,
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": info.cgroup_version,
        "KernelVersion": info.kernel,
        "OperatingSystem": info.operating_system,
        "OSType": platform.os,
        "Architecture": platform.architecture,
        "NCPU": resources.nano_cpus / 1_000_000_000,
        "MemTotal": resources.memory_bytes,
        "DockerRootDir": info.data_dir,
        "Labels": labels,
        "Warnings": warnings(info),
        "Swarm": swarm(info),
    })
}

fn swarm(info: &pb::InfoReply) -> Value {
    let managers: Vec<Value> = info.managers.iter().map(|address| json!({"Addr": address})).collect();
    json!({
        "NodeID": id_text(&info.node_id),
        "NodeAddr": info.address,
        "LocalNodeState": state_word(info),
        "ControlAvailable": info.manager,
        "Error": info.error,
        "RemoteManagers": managers,
        "Nodes": info.nodes,
        "Managers": info.manager_count,
        "Cluster": {
            "ID": id_text(&info.cluster_id),
            "Spec": {"EncryptionConfig": {"AutoLockManagers": info.autolock}},
            "RootRotationInProgress": info.root_rotating,
        },
        "UnlockKeyID": info.unlock_key_id,
    })
}

fn state_word(info: &pb::InfoReply) -> &'static str {
    match info.swarm() {
        pb::SwarmState::Inactive => "inactive",
        pb::SwarmState::Pending => "pending",
        pb::SwarmState::Active => "active",
        pb::SwarmState::Error => "error",
        pb::SwarmState::Locked => "locked",
    }
}

fn warnings(info: &pb::InfoReply) -> Vec<String> {
    let mut all = info.warnings.clone();
    if !info.read_only_reason.is_empty() {
        all.push(format!("this manager is read-only: {}", info.read_only_reason));
    }
    if info.manager && info.manager_count == 2 {
        all.push(TWO_MANAGERS.to_owned());
    }
    all
}

/// Returns the page for a user with a token, who learns nothing about the machine.
fn swarm_page(info: &pb::InfoReply) -> String {
    let mut lines = vec![format!("Server:\n Name: {}\n Server Version: {}", info.hostname, info.version)];
    swarm_lines(&mut lines, info);
    lines.join("\n") + "\n"
}

fn page(info: &pb::InfoReply) -> String {
    let resources = info.resources.unwrap_or_default();
    let platform = info.platform.clone().unwrap_or_default();
    let mut lines = vec![
        "Server:".to_owned(),
        format!(" Containers: {}", info.containers_running + info.containers_stopped),
        format!("  Running: {}", info.containers_running),
        format!("  Stopped: {}", info.containers_stopped),
        format!(" Images: {}", info.images),
        format!(" Server Version: {}", info.version),
        " Cgroup Driver: cgroupfs".to_owned(),
        format!(" Cgroup Version: {}", info.cgroup_version),
    ];
    if !info.log_driver.is_empty() {
        lines.push(format!(" Logging Driver: {}", info.log_driver));
    }
    swarm_lines(&mut lines, info);
    lines.extend([
        format!(" Kernel Version: {}", info.kernel),
        format!(" Operating System: {}", info.operating_system),
        format!(" OSType: {}", platform.os),
        format!(" Architecture: {}", platform.architecture),
        format!(" CPUs: {}", cpus(resources.nano_cpus)),
        format!(" Total Memory: {}", binary_size(resources.memory_bytes)),
        format!(" Name: {}", info.hostname),
        format!(" Data Dir: {}", info.data_dir),
        format!(" Process: {}", info.pid),
    ]);
    if !info.labels.is_empty() {
        lines.push(" Labels:".to_owned());
        lines.extend(info.labels.iter().map(|(key, value)| format!("  {key}={value}")));
    }
    lines.join("\n") + "\n"
}

fn swarm_lines(lines: &mut Vec<String>, info: &pb::InfoReply) {
    lines.push(format!(" Swarm: {}", state_word(info)));
    if !info.error.is_empty() {
        lines.push(format!("  Error: {}", info.error));
    }
    if info.swarm() == pb::SwarmState::Locked {
        lines.push(format!("  Unlock Key: {} (enter it with `skep swarm unlock`)", info.unlock_key_id));
    }
    if info.node_id.is_empty() {
        return;
    }
    lines.push(format!("  NodeID: {}", id_text(&info.node_id)));
    // A locked manager reports that it is not a manager, which would confuse the user. So omit this
    // line while the manager is locked.
    if info.swarm() != pb::SwarmState::Locked {
        lines.push(format!("  Is Manager: {}", info.manager));
    }
    if info.manager {
        lines.push(format!("  ClusterID: {}", id_text(&info.cluster_id)));
        lines.push(format!("  Managers: {}", info.manager_count));
        lines.push(format!("  Nodes: {}", info.nodes));
        lines.push(format!("  Autolock Managers: {}", info.autolock));
        lines.push(format!("  Feature Level: {}", feature_level(info)));
        if info.root_rotating {
            lines.push("  Root Rotation In Progress: true (see skep swarm ca)".to_owned());
        }
        lines.push("  Orchestration:".to_owned());
        lines.push(format!("   Task History Retention Limit: {}", info.task_history_limit));
        let span = |ms| go_duration(Duration::from_millis(ms));
        lines.push("  Raft:".to_owned());
        lines.push(format!("   Heartbeat: {}", span(info.raft_heartbeat_ms)));
        lines.push(format!("   Election: {}", span(info.raft_election_ms)));
        lines.push("  Dispatcher:".to_owned());
        lines.push(format!("   Heartbeat Period: {}", human_duration(Duration::from_millis(info.heartbeat_ms))));
        lines.extend(info.daemon_grace_ms.map(|ms| format!("   Daemon Grace Period: {}", span(ms))));
    }
    lines.push(format!("  Node Address: {}", info.address));
    lines.push("  Manager Addresses:".to_owned());
    lines.extend(info.managers.iter().map(|address| format!("   {address}")));
}

/// Returns the feature level of the swarm as text. If the daemon supports a newer level, the text
/// also says when the swarm will switch to that level.
fn feature_level(info: &pb::InfoReply) -> String {
    let (level, newest) = (info.feature_level, info.newest_feature_level);
    if newest > level {
        format!("{level} (the next one follows when all nodes run the new version)")
    } else {
        level.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manager() -> pb::InfoReply {
        pb::InfoReply {
            hostname: "vm".into(),
            node_id: vec![0; 16],
            swarm: pb::SwarmState::Active.into(),
            manager: true,
            manager_count: 2,
            managers: vec!["10.0.0.1:2377".into()],
            heartbeat_ms: 1000,
            ..Default::default()
        }
    }

    #[test]
    fn info_template_can_use_swarm_fields() {
        let shown = object(&manager());
        assert_eq!(shown["Swarm"]["LocalNodeState"], "active");
        assert_eq!(shown["Swarm"]["ControlAvailable"], true);
        assert_eq!(shown["Swarm"]["RemoteManagers"][0]["Addr"], "10.0.0.1:2377");
        assert_eq!(object(&pb::InfoReply::default())["Swarm"]["LocalNodeState"], "inactive");
    }

    #[test]
    fn info_output_omits_unknown_values() {
        let text = page(&manager());
        assert!(text.contains(" Swarm: active\n  NodeID: 0000"), "{text}");
        assert!(text.contains("  Manager Addresses:\n   10.0.0.1:2377\n"), "{text}");
        assert!(!page(&pb::InfoReply::default()).contains("NodeID") && !text.contains("Rotation"));
        let rotating = pb::InfoReply { root_rotating: true, ..manager() };
        assert!(page(&rotating).contains("  Root Rotation In Progress: true"), "{}", page(&rotating));
        assert_eq!(object(&rotating)["Swarm"]["Cluster"]["RootRotationInProgress"], true);
        let locked = pb::InfoReply { swarm: pb::SwarmState::Locked.into(), manager: false, ..manager() };
        assert!(!page(&locked).contains("Is Manager"), "{}", page(&locked));
    }

    #[test]
    fn swarm_with_two_managers_causes_a_warning() {
        assert_eq!(warnings(&manager()).len(), 1);
        assert!(warnings(&pb::InfoReply::default()).is_empty());
    }
}
