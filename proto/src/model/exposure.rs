//! Decides which published ports of a stack are not meant for the internet.
//!
//! A Compose file for development publishes databases and the ports behind routes, for the developer's laptop.

use super::{PortConfig, Protocol, ServiceSpec};

/// The service label with the target ports that its file publishes on `0.0.0.0` or `::`, separated by commas.
pub const OPEN_PORTS_LABEL: &str = "skep.stack.open-ports";

/// The TCP ports of databases, caches and queues, and of their consoles. The list leaves out ports that web
/// servers also use, such as 9000, and MQTT, whose clients are devices on the internet.
const DATA_PORTS: [u16; 40] = [
    1433, 1521, 2181, 2379, 2380, 3306, 4222, 4369, 5432, 5672, 5984, 6222, 6333, 6334, 6379, 6432, 7474, 7687, 8086,
    8222, 8529, 9042, 9092, 9093, 9094, 9200, 9300, 11211, 11300, 15672, 19530, 25672, 26257, 26379, 27017, 27018,
    28015, 29092, 33060, 61616,
];

/// Other programs use the ports of these images, too.
const IMAGE_PORTS: [(&str, &[u16]); 3] =
    [("clickhouse", &[8123, 9000, 9009]), ("meilisearch", &[7700]), ("typesense", &[8108])];

impl ServiceSpec {
    /// Returns whether a port leads to a database or around a route, and the files give it no address.
    #[must_use]
    pub fn is_inner_port(&self, port: &PortConfig) -> bool {
        let is_of_image =
            |(name, ports): &(&str, &[u16])| self.task.container.image.contains(name) && ports.contains(&port.target);
        let is_data = DATA_PORTS.contains(&port.target) || IMAGE_PORTS.iter().any(is_of_image);
        let is_routed = self.routes.iter().any(|route| self.port_of(route) == u32::from(port.target));
        let mut open = self.labels.get(OPEN_PORTS_LABEL).into_iter().flat_map(|list| list.split(','));
        port.protocol == Protocol::Tcp
            && port.bind_address.is_none()
            && (is_data || is_routed)
            && !open.any(|target| target.parse() == Ok(port.target))
    }

    /// Returns the inner ports that admit all clients.
    pub fn exposed_ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.ports.iter().filter(|port| !port.is_private && self.is_inner_port(port))
    }

    /// Makes the inner ports private. One that `live` exposes stays open, because it may have clients.
    pub fn close_inner_ports(&mut self, live: Option<&Self>) {
        let is_in_use = |port: &PortConfig| live.is_some_and(|live| live.exposed_ports().any(|old| old == port));
        let closed = |port: &PortConfig| PortConfig {
            is_private: port.is_private || (self.is_inner_port(port) && !is_in_use(port)),
            ..*port
        };
        self.ports = self.ports.iter().map(closed).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PublishMode;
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
            (spec(3000, false, 3000, ""), Some(spec(3000, false, no_route, "")), true, "a new route"),
        ] {
            new.close_inner_ports(live.as_ref());
            assert_eq!(new.ports[0].is_private, expected, "{case}");
        }
    }
}
