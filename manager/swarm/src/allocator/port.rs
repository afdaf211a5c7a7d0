//! Chooses the numbers of published ports.

use skep_proto::model::{PortConfig, Protocol, PublishMode};

/// The range from which ports are chosen. Docker uses the same range. The ephemeral ports of Linux
/// (`net.ipv4.ip_local_port_range`) begin above this range, so outgoing connections do not use
/// published ports.
pub(crate) const DYNAMIC: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// All ports of the range are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("choose a published port: all ports {}-{} are taken for {protocol}", DYNAMIC.start(), DYNAMIC.end())]
pub struct PortsExhausted {
    /// The transport protocol that has no free port.
    pub protocol: Protocol,
}

/// Assigns the missing port numbers. Explicit numbers are kept. Host-mode ports are left
/// unassigned, because the task's node chooses the number later. An ingress port gets its previous
/// number if that is free, and otherwise the lowest free number.
///
/// # Errors
/// If no port number is free for an ingress port. No port is then assigned, and the caller must try
/// again later.
pub fn assign(
    wanted: &[PortConfig],
    previous: &[PortConfig],
    is_taken: impl Fn(Protocol, u16) -> bool,
) -> Result<Vec<PortConfig>, PortsExhausted> {
    let mut given: Vec<PortConfig> = wanted.iter().copied().filter(|port| !is_dynamic(port)).collect();
    let mut all = wanted.to_vec();
    let is_free =
        |given: &[PortConfig], protocol, number| !is_taken(protocol, number) && !clashes(given, protocol, number);
    for port in all.iter_mut().filter(|port| is_dynamic(port)) {
        let mut numbers = previous.iter().filter(|before| is_same(before, port)).map(|before| before.published);
        if let Some(number) = numbers.find(|&number| number != 0 && is_free(&given, port.protocol, number)) {
            port.published = number;
            given.push(*port);
        }
    }
    // New ports come last, so that they cannot take the number of an existing port.
    for port in all.iter_mut().filter(|port| is_dynamic(port)) {
        let number = DYNAMIC.into_iter().find(|&number| is_free(&given, port.protocol, number));
        port.published = number.ok_or(PortsExhausted { protocol: port.protocol })?;
        given.push(*port);
    }
    Ok(all)
}

fn is_dynamic(port: &PortConfig) -> bool {
    port.published == 0 && port.mode == PublishMode::Ingress
}

fn is_same(before: &PortConfig, port: &PortConfig) -> bool {
    (before.protocol, before.target, before.mode) == (port.protocol, port.target, port.mode)
}

fn clashes(given: &[PortConfig], protocol: Protocol, number: u16) -> bool {
    given.iter().any(|port| (port.protocol, port.published, port.mode) == (protocol, number, PublishMode::Ingress))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(target: u16, published: u16, mode: PublishMode) -> PortConfig {
        PortConfig::new(Protocol::Tcp, target, published, mode)
    }

    fn ingress(target: u16, published: u16) -> PortConfig {
        port(target, published, PublishMode::Ingress)
    }

    #[test]
    fn allocator_keeps_the_port_numbers_that_the_user_requested() {
        let wanted = [ingress(80, 8080), port(81, 0, PublishMode::Host), port(82, 82, PublishMode::Host)];
        assert_eq!(assign(&wanted, &[], |_, _| true), Ok(wanted.to_vec()));
    }

    #[test]
    fn allocator_picks_the_lowest_free_port_if_none_is_requested() {
        let wanted = [ingress(80, 0), ingress(81, 30_001), ingress(82, 0)];
        let given = assign(&wanted, &[], |_, number| number == 30_000).unwrap();
        assert_eq!(given, [ingress(80, 30_002), ingress(81, 30_001), ingress(82, 30_003)]);
    }

    #[test]
    fn updated_service_keeps_its_port_if_possible() {
        let before = [ingress(80, 31_234)];
        assert_eq!(assign(&[ingress(80, 0)], &before, |_, _| false).unwrap(), before);
        let given = assign(&[ingress(80, 0)], &before, |_, number| number == 31_234).unwrap();
        assert_eq!(given, [ingress(80, 30_000)]);
    }

    #[test]
    fn tcp_and_udp_can_use_the_same_port() {
        let wanted = [ingress(53, 0), PortConfig { protocol: Protocol::Udp, ..ingress(53, 0) }];
        let given = assign(&wanted, &[], |_, _| false).unwrap();
        assert_eq!((given[0].published, given[1].published), (30_000, 30_000));
    }

    #[test]
    fn exhausted_port_range_returns_an_error() {
        assert_eq!(assign(&[ingress(80, 0)], &[], |_, _| true), Err(PortsExhausted { protocol: Protocol::Tcp }));
    }

    #[test]
    fn new_port_does_not_take_the_number_of_an_existing_port() {
        let before = [ingress(81, 30_000), ingress(81, 30_002)];
        let given = assign(&[ingress(82, 0), ingress(81, 0), ingress(81, 0)], &before, |_, _| false).unwrap();
        assert_eq!(given, [ingress(82, 30_001), before[0], before[1]]);
    }
}
