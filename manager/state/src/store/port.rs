//! Determines the published ports of a service.

use skep_proto::model::{PortConfig, Protocol, PublishMode, Service};

use super::index::host_ports;

/// Returns the service's ingress ports that already have a number. The number was chosen by the
/// user or by the allocator. Two services cannot have the same ingress port. Returns no ports if
/// the service is being removed.
pub(super) fn ingress_ports(service: &Service) -> Vec<(Protocol, u16)> {
    if service.removing {
        return Vec::new();
    }
    let ports = service.spec.ports.iter().chain(&service.ports);
    let mut numbers: Vec<_> = ports
        .filter(|port| is_ingress(port) && port.published != 0)
        .map(|port| (port.protocol, port.published))
        .collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

/// Returns the service's host-mode ports that have a fixed number. Several services may use the
/// same host-mode port. But no other service may publish it as an ingress port, because traffic
/// would then reach the tasks of both services.
pub(super) fn fixed_host_ports(service: &Service) -> Vec<(Protocol, u16)> {
    if service.removing {
        return Vec::new();
    }
    host_ports(&service.spec.ports).collect()
}

/// Returns the ports of a new spec with their published numbers filled in. If the spec gives no
/// number for an ingress port, the port keeps its number from `before`. Returns an empty list if
/// any ingress port still has no number. The allocator then chooses the missing numbers.
pub(super) fn resolve_ports(wanted: &[PortConfig], before: &[PortConfig]) -> Vec<PortConfig> {
    let named = |port: &PortConfig| wanted.iter().any(|w| (w.protocol, w.published) == (port.protocol, port.published));
    let mut left: Vec<PortConfig> = before.iter().filter(|port| !named(port)).copied().collect();
    let resolved: Vec<PortConfig> = wanted.iter().map(|port| choose(port, &mut left)).collect();
    let open = resolved.iter().any(|port| is_ingress(port) && port.published == 0);
    if open { Vec::new() } else { resolved }
}

fn choose(wanted: &PortConfig, left: &mut Vec<PortConfig>) -> PortConfig {
    if !is_ingress(wanted) || wanted.published != 0 {
        return *wanted;
    }
    let same = |port: &PortConfig| PortConfig { published: 0, is_private: wanted.is_private, ..*port } == *wanted;
    left.iter()
        .position(same)
        .map_or(*wanted, |position| PortConfig { is_private: wanted.is_private, ..left.remove(position) })
}

fn is_ingress(port: &PortConfig) -> bool {
    port.mode == PublishMode::Ingress
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(target: u16, published: u16, mode: PublishMode) -> PortConfig {
        PortConfig::new(Protocol::Tcp, target, published, mode)
    }

    #[test]
    fn automatically_assigned_port_is_kept_when_the_service_is_updated() {
        use PublishMode::{Host, Ingress};
        let chosen = [port(80, 30_000, Ingress), port(80, 30_001, Ingress)];
        let cases = [
            (vec![], vec![]),
            (vec![port(80, 8080, Ingress)], vec![port(80, 8080, Ingress)]),
            (vec![port(80, 0, Host)], vec![port(80, 0, Host)]),
            (vec![port(80, 0, Ingress)], vec![port(80, 30_000, Ingress)]),
            (vec![port(80, 0, Ingress); 2], chosen.to_vec()),
            (vec![port(80, 0, Ingress); 3], vec![]),
            (
                vec![port(90, 30_000, Ingress), port(80, 0, Ingress)],
                vec![port(90, 30_000, Ingress), port(80, 30_001, Ingress)],
            ),
            (vec![port(81, 0, Ingress), port(80, 0, Ingress)], vec![]),
        ];
        for (wanted, expected) in cases {
            assert_eq!(resolve_ports(&wanted, &chosen), expected, "{wanted:?}");
        }
    }

    #[test]
    fn host_port_bound_to_two_addresses_is_counted_once() {
        let on = |address: &str| PortConfig { bind_address: address.parse().ok(), ..port(80, 81, PublishMode::Host) };
        for ports in [vec![on("::1")], vec![on("::1"), on("127.0.0.1")], vec![on("127.0.0.2"), on("127.0.0.1")]] {
            assert_eq!(Vec::from_iter(host_ports(&ports)), [(Protocol::Tcp, 81)]);
        }
    }
}
