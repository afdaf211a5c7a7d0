//! Checks a service's networks and published ports for conflicts, both within the spec and with the
//! cluster state. Also replaces network names with network ids.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;

pub use skep_api::validate::ConnectionProblem;
use skep_api::validate::check_attachment;
use skep_proto::model::network::network_container;
use skep_proto::model::{NetworkAttachment, ObjectId, ObjectKind, PortConfig, Protocol, PublishMode, ServiceSpec};

use super::{ApiError, lookup};
use skep_manager_state::store::{Refusal, State, is_ready};

/// Replaces the network names in a spec with network ids. Also checks the networks and ports.
///
/// # Errors
/// If a network does not exist, or if the networks and ports cannot work as requested.
pub fn resolve(state: &State, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    resolve_with(state, spec, |word| Ok(lookup::object(state, ObjectKind::Network, word)?.id))
}

/// Like [`resolve`], but calls `find` to get the id of each network. This lets a stack use networks
/// that do not exist yet.
///
/// # Errors
/// Like [`resolve`].
pub fn resolve_with(
    state: &State,
    spec: &mut ServiceSpec,
    mut find: impl FnMut(&str) -> Result<ObjectId, ApiError>,
) -> Result<(), ApiError> {
    let (count, mut seen) = (spec.task.networks.len(), BTreeSet::new());
    for attachment in &mut spec.task.networks {
        let word = attachment.network.clone();
        let refuse = |rule| Err(ConnectionProblem::Network { network: word.clone(), rule }.into());
        check_attachment(attachment, count)?;
        if attachment.is_local() {
            continue;
        }
        let id = find(&word)?;
        if state.network(id).is_some_and(|(_, network)| network.is_ingress) {
            return refuse("it only carries the traffic of published ports; use --publish");
        }
        if !seen.insert(id) {
            return refuse("the service names this network twice");
        }
        attachment.network = id.to_string();
    }
    spec.ports.iter().try_for_each(|port| match broken_port_rule(state, spec, port) {
        None => Ok(()),
        Some(rule) => {
            let number = if port.published == 0 { port.target } else { port.published };
            Err(ConnectionProblem::Port { port: number, protocol: port.protocol, rule }.into())
        }
    })
}

/// Lets a change of routes replace the tasks in two cases. The edge cannot reach tasks that were started
/// only on internal networks. And tasks that all fail may do so because of the old route.
pub fn renew_tasks_for_routes(state: &State, spec: &mut ServiceSpec) {
    let Some(live) = state.service_by_name(spec.name.as_str()).filter(|it| it.spec.routes != spec.routes) else {
        return;
    };
    let is_internal =
        |it: &NetworkAttachment| it.overlay().and_then(|id| state.network(id)).is_some_and(|it| it.1.is_internal);
    let is_closed =
        spec.ports.is_empty() && !spec.task.networks.is_empty() && spec.task.networks.iter().all(is_internal);
    let current = || state.tasks_of(live.id).filter(|task| live.revision_of(task) == Some(live.current()));
    let all_fail = current().any(|task| task.status.state.is_failure()) && !current().any(is_ready);
    let is_needed = if live.spec.routes.is_empty() { is_closed } else { all_fail };
    if is_needed && live.spec.task == spec.task {
        spec.task.force_update = spec.task.force_update.wrapping_add(1);
    }
}

/// Returns the port that caused an error, or `None` if the error is not about one port.
pub fn refused_port(error: &(dyn Error + 'static)) -> Option<(Protocol, u16)> {
    match (error.downcast_ref::<ApiError>(), error.downcast_ref::<Refusal>()) {
        (Some(ApiError::Connection(ConnectionProblem::Port { port, protocol, .. })), _)
        | (_, Some(Refusal::PortTaken { port, protocol, .. })) => Some((*protocol, *port)),
        _ => None,
    }
}

fn broken_port_rule(state: &State, spec: &ServiceSpec, port: &PortConfig) -> Option<&'static str> {
    let is_on = |name: &str| spec.task.networks.iter().any(|attachment| attachment.network == name);
    let is_host_mode = port.mode == PublishMode::Host;
    Some(match () {
        () if is_on("none") => "a service on network none cannot be reached",
        () if network_container(&spec.task.networks).is_some() => {
            "the service uses the network of another container; publish the port on that container"
        }
        () if is_on("host") && !(is_host_mode && port.published == port.target) => {
            "a program on network host opens the ports of its node itself; omit the port"
        }
        () if is_host_mode && port.local_only => "a port in host mode never leads to other nodes; omit the scope",
        () if port.bind_address.is_some_and(|address| address.is_multicast()) => "a node has no multicast address",
        () if !is_host_mode && state.ingress_network().is_none() => {
            "the swarm has no ingress network; create one with 'skep network create --driver overlay --ingress ingress'"
        }
        () if is_used_by_swarm(state, port) => "the nodes of the swarm use it themselves; use another port",
        () => return None,
    })
}

/// Returns whether the managers or the overlay networks use the port. Encrypted networks use the
/// data path port plus one.
fn is_used_by_swarm(state: &State, port: &PortConfig) -> bool {
    match port.protocol {
        Protocol::Tcp => {
            let managers = state.managers().filter_map(|node| node.manager.as_ref()?.address.parse().ok());
            managers.map(|address: SocketAddr| address.port()).any(|used| used == port.published)
        }
        Protocol::Udp => {
            let first = state.cluster().map(|cluster| cluster.spec.overlay.data_path_port);
            first.is_some_and(|first| [first, first + 1].contains(&port.published))
        }
        Protocol::Sctp => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, port, replicated};

    fn resolved(world: &World, networks: &[&str], ports: &[PortConfig]) -> Result<Vec<String>, String> {
        let mut spec = ServiceSpec { ports: ports.to_vec(), ..replicated(1) };
        let attachment = |word: &&str| NetworkAttachment { network: (*word).to_owned(), ..Default::default() };
        spec.task.networks = networks.iter().map(attachment).collect();
        resolve(&world.state, &mut spec).map_err(|error| error.to_string())?;
        Ok(spec.task.networks.iter().map(|attachment| attachment.network.clone()).collect())
    }

    #[test]
    fn network_names_are_resolved_to_ids() {
        let mut world = World::with_networks(1);
        let id = world.network("back", &[]).to_string();
        assert_eq!(resolved(&world, &["BACK"], &[]), Ok(vec![id]));
        assert_eq!(resolved(&world, &["host"], &[port(80, 80, PublishMode::Host)]), Ok(vec!["host".to_owned()]));
        assert_eq!(resolved(&world, &["container:vpn"], &[]), Ok(vec!["container:vpn".to_owned()]));
    }

    #[test]
    fn ingress_port_needs_an_ingress_network() {
        let mut world = World::with_networks(1);
        world.apply(vec![world.ingress_removal()]);
        let refused = resolved(&world, &[], &[port(80, 8080, PublishMode::Ingress)]);
        assert!(refused.unwrap_err().contains("no ingress network"));
        assert_eq!(resolved(&world, &[], &[port(80, 8080, PublishMode::Host)]), Ok(vec![]));
    }

    #[test]
    fn invalid_networks_and_ports_are_refused() {
        let mut world = World::with_networks(1);
        let id = world.network("back", &[]).to_string();
        let web = [port(80, 8080, PublishMode::Ingress)];
        let vxlan = [PortConfig::new(Protocol::Udp, 80, 4789, PublishMode::Ingress)];
        let cases = [
            (resolved(&world, &["front"], &[]), "find network \"front\""),
            (resolved(&world, &["back", &id], &[]), "twice"),
            (resolved(&world, &["ingress"], &[]), "use --publish"),
            (resolved(&world, &["back", "host"], &[]), "no other network"),
            (resolved(&world, &["host"], &web), "omit the port"),
            (resolved(&world, &["none"], &web), "cannot be reached"),
            (resolved(&world, &["container:vpn", "back"], &[]), "no other network"),
            (resolved(&world, &["container:vpn"], &web), "on that container"),
            (resolved(&world, &[], &vxlan), "use it themselves"),
        ];
        for (result, expected) in cases {
            assert!(result.as_ref().is_err_and(|message| message.contains(expected)), "{result:?} lacks {expected:?}");
        }
    }
}
