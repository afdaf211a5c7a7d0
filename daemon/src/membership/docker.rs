//! Reports the state of the membership to the Docker API.

use skep_docker::{ManagerAddress, SwarmState, SwarmStatus};
use skep_manager::run::Manager;
use skep_proto::model::Cluster;
use skep_proto::pb;

use super::state::{Active, MembershipState};

/// Returns the swarm state of this machine.
pub(super) fn status(state: &MembershipState) -> SwarmStatus {
    match state {
        MembershipState::Inactive => SwarmStatus::default(),
        MembershipState::Failed(why) => {
            SwarmStatus { state: SwarmState::Error, error: why.clone(), ..SwarmStatus::default() }
        }
        MembershipState::Locked(_) => SwarmStatus { state: SwarmState::Locked, ..SwarmStatus::default() },
        MembershipState::Active(active) => active_status(active),
    }
}

fn active_status(active: &Active) -> SwarmStatus {
    let manager = active.manager.as_ref();
    SwarmStatus {
        state: SwarmState::Active,
        node_id: active.identity.node.to_string(),
        node_address: host(&active.swarm.advertise).to_owned(),
        is_manager: manager.is_some(),
        error: manager.and_then(Manager::read_only).unwrap_or_default(),
        managers: managers(active),
        nodes: manager.and_then(Manager::summary).map_or(0, |summary| summary.nodes as usize),
        cluster: manager.and_then(|manager| manager.store().read().cluster().map(|cluster| cluster_info(cluster))),
    }
}

/// Returns the managers of the swarm. A worker knows only their addresses.
fn managers(active: &Active) -> Vec<ManagerAddress> {
    let Some(manager) = &active.manager else {
        let addresses = super::status::manager_addresses(active).into_iter();
        return addresses.map(|address| ManagerAddress { node_id: String::new(), address }).collect();
    };
    let state = manager.store().read();
    let known = state.managers().filter_map(|node| Some((node.id, node.manager.as_ref()?)));
    known.map(|(id, status)| ManagerAddress { node_id: id.to_string(), address: status.address.clone() }).collect()
}

/// Returns the host part of `HOST:PORT`. The port is optional, because the address of a worker has
/// none.
fn host(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !host.ends_with(':') => {
            host.trim_start_matches('[').trim_end_matches(']')
        }
        _ => address,
    }
}

/// Returns the parts of the cluster object that are not secret.
fn cluster_info(cluster: &Cluster) -> pb::Cluster {
    let (version, created_at, updated_at) =
        (cluster.meta.version, cluster.meta.created_at.0, cluster.meta.updated_at.0);
    pb::Cluster {
        meta: Some(pb::Meta { id: cluster.id.to_bytes(), version, created_at, updated_at }),
        spec: Some((&cluster.spec).into()),
        root_certificate: cluster.root_certificate.clone(),
        rotation: cluster.rotation.as_ref().map(|_| pb::RootRotation::default()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::host;

    #[test]
    fn port_is_removed_from_the_address_of_a_node() {
        for (address, expected) in [
            ("10.0.0.1:2377", "10.0.0.1"),
            ("10.0.0.1", "10.0.0.1"),
            ("[fe80::1]:2377", "fe80::1"),
            ("fe80::1", "fe80::1"),
            ("node-1:2377", "node-1"),
        ] {
            assert_eq!(host(address), expected, "{address}");
        }
    }
}
