//! The detailed description of a container for `docker inspect`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_engine::container::{ContainerDetails, ContainerState, HealthState};
use skep_runtime::container::SecurityModules;
use skep_runtime::logs::json;
use skep_runtime::{ContainerId, Runtime};
use skep_wire::bodies::{
    ContainerInspect, GraphDriver, Health, HealthLogItem, InspectedState, MountSummary, NetworkSettings,
};

use super::StoredRequest;
use super::networks::{endpoints, port_map};
use crate::node::DaemonSettings;
use crate::request::rfc3339_ns;

pub(crate) fn container_inspect(container: &ContainerDetails, settings: &DaemonSettings) -> ContainerInspect {
    let StoredRequest { config, host_config } = StoredRequest::of(container);
    let upper = container.home.join("upper").display().to_string();
    ContainerInspect {
        id: container.id.clone(),
        created: rfc3339_ns(container.created_ns),
        path: container.command.first().cloned().unwrap_or_default(),
        args: container.command.iter().skip(1).cloned().collect(),
        state: state(container),
        image: container.image_id.clone(),
        name: format!("/{}", container.name),
        restart_count: container.restarts,
        driver: "overlay2".to_owned(),
        platform: "linux".to_owned(),
        app_armor_profile: container.config.spec.apparmor.clone(),
        exec_ids: Some(container.execs.clone()).filter(|execs| !execs.is_empty()),
        host_config,
        graph_driver: GraphDriver {
            data: BTreeMap::from([("UpperDir".to_owned(), upper)]),
            name: "overlay2".to_owned(),
        },
        mounts: container.mounts.iter().map(MountSummary::from).collect(),
        config,
        network_settings: network_settings(container, settings),
        ..ContainerInspect::default()
    }
}

/// Adds the paths of the container's files on this machine.
pub(crate) fn with_paths(
    mut answer: ContainerInspect,
    container: &ContainerDetails,
    runtime: &Runtime,
) -> ContainerInspect {
    let Ok(id) = ContainerId::new(container.id.as_str()) else { return answer };
    let text = |path: Option<PathBuf>| path.unwrap_or_default().display().to_string();
    [answer.hostname_path, answer.hosts_path, answer.resolv_conf_path] =
        runtime.generated_files(&id, &container.home).map(text);
    let has_json = container.config.spec.log_extras.json.is_some();
    answer.log_path = text(has_json.then(|| runtime.temporary_home(&id).join(json::file_name(id.as_str()))));
    answer
}

/// Adds the AppArmor profile and the SELinux labels of the container's current run.
pub(crate) fn with_confinement(mut answer: ContainerInspect, confinement: SecurityModules) -> ContainerInspect {
    if let Some(profile) = confinement.apparmor {
        answer.app_armor_profile = profile;
    }
    if let Some(labels) = confinement.selinux {
        (answer.process_label, answer.mount_label) = (labels.process, labels.mount);
    }
    answer
}

/// Returns the state of a container. The field `running` stays true while a container waits to be
/// restarted, because clients that watch the container expect this.
fn state(container: &ContainerDetails) -> InspectedState {
    let state = container.state;
    InspectedState {
        status: state.name().to_owned(),
        running: matches!(state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting),
        paused: state == ContainerState::Paused,
        restarting: state == ContainerState::Restarting,
        oom_killed: container.oom_killed,
        dead: state == ContainerState::Dead,
        pid: container.pid,
        exit_code: container.exit_code,
        error: container.error.clone(),
        started_at: rfc3339_ns(container.started_ns),
        finished_at: rfc3339_ns(container.finished_ns),
        health: container.health.as_ref().map(health),
    }
}

fn health(health: &HealthState) -> Health {
    let log = health.log.iter().map(|result| HealthLogItem {
        start: rfc3339_ns(result.start_ns),
        end: rfc3339_ns(result.end_ns),
        exit_code: result.exit_code,
        output: result.output.clone(),
    });
    Health { status: health.status.name().to_owned(), failing_streak: health.failing_streak, log: log.collect() }
}

/// Returns the network settings. For old clients, the fields of the `bridge` network are also
/// copied to the top level.
fn network_settings(container: &ContainerDetails, settings: &DaemonSettings) -> NetworkSettings {
    let networks = endpoints(container, settings);
    let bridge = networks.get("bridge").cloned().unwrap_or_default();
    let sandbox_key = if container.pid == 0 { String::new() } else { format!("/proc/{}/ns/net", container.pid) };
    NetworkSettings {
        sandbox_id: if container.pid == 0 { String::new() } else { container.id.clone() },
        sandbox_key,
        ports: port_map(container),
        endpoint_id: bridge.endpoint_id,
        gateway: bridge.gateway,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        mac_address: bridge.mac_address,
        networks,
        ..NetworkSettings::default()
    }
}
