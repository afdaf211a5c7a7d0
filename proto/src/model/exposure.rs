//! Decides which published ports of a service are not meant for the internet.
//!
//! A Compose file for development publishes databases and the ports behind routes, for the developer's laptop.

use std::collections::BTreeSet;

use skep_common::inner_port::is_inner_port;

use super::{PortConfig, Protocol, PublishMode, ServiceSpec};

/// The service label with the target ports that a user has opened to all clients, separated by commas.
pub const OPEN_PORTS_LABEL: &str = "skep.stack.open-ports";

impl ServiceSpec {
    /// Returns whether a port leads to a database or around a route, and no user has opened it or given it an address.
    #[must_use]
    pub fn is_inner_port(&self, port: &PortConfig) -> bool {
        let container = &self.task.container;
        let writes_database = self.task.writable_mounts().any(|it| container.has_server_files_at(&it.target));
        let is_routed = self.routes.iter().any(|route| self.port_of(route) == u32::from(port.target));
        port.protocol == Protocol::Tcp
            && port.bind_address.is_none()
            && (is_routed || is_inner_port(&container.image, writes_database, port.target))
            && !self.opened_targets().contains(&port.target)
    }

    fn opened_targets(&self) -> BTreeSet<u16> {
        self.labels
            .get(OPEN_PORTS_LABEL)
            .into_iter()
            .flat_map(|list| list.split(','))
            .flat_map(|it| it.trim().parse())
            .collect()
    }

    /// Notes that a user wants all clients at a target port.
    pub fn open_port(&mut self, target: u16) {
        let targets = self.opened_targets().into_iter().chain([target]).collect::<BTreeSet<_>>();
        let list = Vec::from_iter(targets.iter().map(ToString::to_string)).join(",");
        self.labels.insert(OPEN_PORTS_LABEL.to_owned(), list);
    }

    /// Keeps the ports open that a user has opened in `live`, for a client or a stored spec that knows nothing of that.
    pub fn keep_opened_ports(&mut self, live: &Self) {
        if let Some(open) = live.labels.get(OPEN_PORTS_LABEL).filter(|_| self.exposed_ports().next().is_some()) {
            self.labels.entry(OPEN_PORTS_LABEL.to_owned()).or_insert_with(|| open.clone());
        }
    }

    /// Returns the command that gives a port these `clients`.
    #[must_use]
    pub fn clients_command(&self, port: &PortConfig, clients: &str) -> String {
        let PortConfig { target, published, mode, .. } = *port;
        let flags = match published {
            0 => format!("--publish-rm {target} --publish-add "),
            _ => format!("--publish-add published={published},"),
        };
        let mode = if mode == PublishMode::Host { ",mode=host" } else { "" };
        let scope = if port.local_only { ",scope=local" } else { "" };
        format!("skep service update {flags}target={target}{mode}{scope},clients={clients} {}", self.name)
    }

    /// Returns the inner ports that admit all clients.
    pub fn exposed_ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.ports.iter().filter(|port| !port.is_private && self.is_inner_port(port))
    }

    /// Makes the inner ports private, and returns those that were not. One that `live` exposes stays open, because it may
    /// have clients. A Docker client returns a private port as it has got it, so a new entry in the label opens that.
    pub fn close_inner_ports(&mut self, live: Option<&Self>) -> Vec<PortConfig> {
        let is_in_use = |port: &PortConfig| live.is_some_and(|live| live.exposed_ports().any(|old| old == port));
        let opened = live.map(|live| &self.opened_targets() - &live.opened_targets()).unwrap_or_default();
        let closes = |port: &&PortConfig| !is_in_use(port);
        let closed = Vec::from_iter(self.exposed_ports().filter(closes).copied());
        for port in &mut self.ports {
            port.is_private = (port.is_private && !opened.contains(&port.target)) || closed.contains(port);
        }
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;

    fn spec(target: u16, is_private: bool, route: u32, open: &str) -> ServiceSpec {
        let container = Some(pb::ContainerSpec { image: "box".into(), ..Default::default() });
        let task = Some(pb::TaskSpec { container, ..Default::default() });
        let mode = Some(pb::service_spec::Mode::Global(Default::default()));
        let mut spec =
            ServiceSpec::try_from(pb::ServiceSpec { name: "db".into(), task, mode, ..Default::default() }).unwrap();
        spec.ports.push(PortConfig { is_private, ..PortConfig::new(Protocol::Tcp, target, 9, PublishMode::Ingress) });
        if route != 1 {
            spec.routes.push(pb::HttpRoute { port: route, ..Default::default() });
        }
        spec.labels.insert(OPEN_PORTS_LABEL.into(), open.into());
        spec
    }

    #[test]
    fn port_closes_unless_it_is_meant_or_already_exposed() {
        let no_route = 1;
        for (mut new, live, expected, case) in [
            (spec(5432, false, no_route, ""), None, true, "a database"),
            (spec(5432, false, no_route, "80,5432"), None, false, "0.0.0.0"),
            (spec(22, false, 3000, ""), None, false, "SSH beside a route"),
            (spec(3000, false, 3000, ""), None, true, "behind a route"),
            (spec(3000, false, 0, ""), None, true, "behind a route without a port"),
            (spec(5432, false, no_route, ""), Some(spec(5432, false, no_route, "")), false, "open before the upgrade"),
            (spec(5432, false, no_route, ""), Some(spec(5432, true, no_route, "")), true, "closed by its user"),
            (spec(5432, false, no_route, ""), Some(spec(5432, false, no_route, "5432")), true, "0.0.0.0 is removed"),
            (spec(5432, true, no_route, "5432"), Some(spec(5432, true, no_route, "")), false, "opened through Docker"),
            (spec(5432, true, no_route, "5432"), Some(spec(5432, false, no_route, "5432")), true, "closed again"),
            (spec(3000, false, 3000, ""), Some(spec(3000, false, no_route, "")), true, "a new route"),
        ] {
            new.close_inner_ports(live.as_ref());
            assert_eq!(new.ports[0].is_private, expected, "{case}");
        }
    }
}
