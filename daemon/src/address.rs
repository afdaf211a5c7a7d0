//! Chooses the listen address of a node, and the address that it advertises to the other nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use anyhow::{Context, bail};
use skep_common::address::{is_inner_bridge, is_private, private_addresses};
use skep_network::MachineNetwork;

/// Default port for all traffic between nodes. Docker uses the same port.
pub(crate) const PORT_DEFAULT: u16 = 2377;

/// Name of the container bridge.
pub(crate) const BRIDGE_NAME: &str = "skep0";

/// An address of this machine, with its network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressCandidate {
    /// Name of the interface, for example `eth0`.
    pub interface: String,
    /// The IP address.
    pub address: IpAddr,
    /// Whether the interface is a bridge for containers or virtual machines. Such an address is used only on request.
    pub is_for_containers: bool,
}

/// Addresses of this node.
#[derive(Clone, Debug)]
pub(crate) struct NodeAddresses {
    /// Address to listen on if the node is a manager.
    pub listen: SocketAddr,
    /// IP address at which the other nodes reach this one. If it is empty, the managers use the
    /// source address of the node's connection.
    pub advertise: String,
    /// Address for container traffic between nodes. If `None`, the advertised address is used.
    pub data_path: Option<IpAddr>,
}

/// Returns the addresses of this machine, as seen from the daemon's network namespace.
///
/// # Errors
/// If the kernel cannot list them.
pub(crate) fn candidates() -> anyhow::Result<Vec<AddressCandidate>> {
    let machine = MachineNetwork::read(BRIDGE_NAME, &[])?;
    let found = by_interface()?.filter(|(interface, _)| interface != BRIDGE_NAME).map(|(interface, address)| {
        let is_for_containers = machine.is_own(&interface) || is_inner_bridge(&interface);
        AddressCandidate { interface, address, is_for_containers }
    });
    Ok(found.collect())
}

/// Returns each address of this machine with the name of its interface.
///
/// # Errors
/// If the kernel cannot list them.
pub(crate) fn by_interface() -> anyhow::Result<impl Iterator<Item = (String, IpAddr)>> {
    let listed = nix::ifaddrs::getifaddrs().context("list this machine's addresses")?;
    Ok(listed.filter_map(|entry| {
        let storage = entry.address?;
        let v4 = storage.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
        Some((entry.interface_name, v4.or_else(|| storage.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))?))
    }))
}

/// Parses a listen address of the form `[IP][:PORT]`. A missing IP means all IPv4 and IPv6
/// addresses of the machine.
///
/// # Errors
/// If the text is not an address.
pub(crate) fn listen(text: &str) -> anyhow::Result<SocketAddr> {
    if text.is_empty() {
        return Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), PORT_DEFAULT));
    }
    if let Some(port) = text.strip_prefix(':').and_then(|port| port.parse().ok()) {
        return Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port));
    }
    parse(text, PORT_DEFAULT).with_context(|| format!("use {text:?} as the listen address: write IP or IP:PORT"))
}

/// Parses `IP`, `IP:PORT`, `[IP]` or `[IP]:PORT`.
fn parse(text: &str, port: u16) -> Option<SocketAddr> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let ip = || Some(SocketAddr::new(bare.unwrap_or(text).parse::<IpAddr>().ok()?, port));
    text.parse().ok().or_else(ip)
}

/// Returns the address that this node advertises to the other nodes. Uses the user's choice
/// (`IP|INTERFACE[:PORT]`) if there is one. Otherwise falls back to the listen address, and then to
/// the machine's only private address, or else its only public one. Chooses IPv6 automatically only if the machine has no IPv4.
///
/// # Errors
/// In three cases: `asked` is neither an IP address nor an interface with an IP address; the node
/// does not listen on the address; or the function must choose an address, but finds none or
/// several.
pub(crate) fn advertise(
    asked: &str,
    listen: SocketAddr,
    candidates: &[AddressCandidate],
) -> anyhow::Result<SocketAddr> {
    if !asked.is_empty() {
        let address = require_reachable(asked, parse_advertised(asked, listen.port(), candidates)?)?;
        let is_own = candidates.iter().any(|candidate| candidate.address == address.ip());
        if is_own && !covers(listen.ip(), address.ip()) {
            bail!(
                "advertise {asked:?}: this node would listen on {listen}, so the other nodes could not reach it at {}; give a --listen-addr that includes this address, or none",
                address.ip()
            );
        }
        return Ok(address);
    }
    if !listen.ip().is_unspecified() {
        return Ok(listen);
    }
    let outward = |is_of: fn(&IpAddr) -> bool| {
        let covered = candidates.iter().filter(|c| is_usable_by_others(c.address) && covers(listen.ip(), c.address));
        covered.filter(|c| is_of(&c.address) && !c.is_for_containers).collect::<Vec<_>>()
    };
    let found = Some(outward(IpAddr::is_ipv4)).filter(|found| !found.is_empty());
    match preferred(found.unwrap_or_else(|| outward(IpAddr::is_ipv6))).as_slice() {
        [] => bail!(
            "choose an address at which the other nodes reach this one: it has none that they can use; give one with --advertise-addr, \
             or 127.0.0.1 for a swarm that stays on this machine"
        ),
        [only] => Ok(SocketAddr::new(only.address, listen.port())),
        several => {
            let list: Vec<String> = several.iter().map(|c| format!("{} on {}", c.address, c.interface)).collect();
            bail!(
                "choose an address at which the other nodes reach this one: it has several ({}); give one with --advertise-addr",
                list.join(", ")
            )
        }
    }
}

/// Returns the private addresses, or the public ones if the machine has no private network.
fn preferred(mut found: Vec<&AddressCandidate>) -> Vec<&AddressCandidate> {
    let private = private_addresses(&Vec::from_iter(found.iter().map(|it| (it.interface.as_str(), it.address))));
    found.retain(|it| if private.is_empty() { !is_private(it.address) } else { private.contains(&it.address) });
    found
}

/// Returns the address that has replaced `lost` on its interface, if exactly one of its kind is there.
pub(crate) fn successor(lost: IpAddr, interface: &str, candidates: &[AddressCandidate]) -> Option<IpAddr> {
    let kind = |ip: IpAddr| (ip.is_ipv4(), is_private(ip));
    let on_interface = candidates.iter().filter(|it| it.interface == interface).map(|it| it.address);
    let similar = Vec::from_iter(on_interface.filter(|ip| is_usable_by_others(*ip) && kind(*ip) == kind(lost)));
    let is_lost = candidates.iter().all(|it| it.address != lost);
    similar.first().copied().filter(|_| is_lost && similar.len() == 1)
}

/// Returns the address for container traffic. The input has the form `IP` or `INTERFACE`.
///
/// # Errors
/// If this machine has no such address or interface.
pub(crate) fn data_path(asked: &str, candidates: &[AddressCandidate]) -> anyhow::Result<IpAddr> {
    let is_meant = |own: &&AddressCandidate| own.interface == asked || asked.parse() == Ok(own.address);
    let usable = candidates.iter().filter(is_meant).map(|own| own.address).filter(|ip| !is_link_local(*ip));
    usable.min_by_key(IpAddr::is_ipv6).with_context(|| {
        format!(
            "use {asked:?} as the data path address: give an IP address or an interface of this machine, without a port"
        )
    })
}

/// Returns whether a node that listens on `listen` can be reached at `address`.
fn covers(listen: IpAddr, address: IpAddr) -> bool {
    match listen {
        IpAddr::V6(ip) if ip.is_unspecified() => true,
        IpAddr::V4(ip) if ip.is_unspecified() => address.is_ipv4(),
        ip => ip == address,
    }
}

fn parse_advertised(asked: &str, port: u16, candidates: &[AddressCandidate]) -> anyhow::Result<SocketAddr> {
    if let Some(address) = parse(asked, port) {
        return Ok(address);
    }
    let unknown =
        || format!("advertise {asked:?}: it is neither an IP address nor an interface of this machine that has one");
    let (interface, port) = match asked.rsplit_once(':') {
        Some((name, text)) if candidates.iter().any(|candidate| candidate.interface == name) => {
            let port = text.parse().with_context(|| {
                format!("advertise {asked:?}: {text:?} is not a port; write a number from 1 to 65535, or leave it out")
            })?;
            (name, port)
        }
        _ => (asked, port),
    };
    let usable = |is_of: fn(&IpAddr) -> bool| {
        candidates.iter().find(|c| c.interface == interface && is_of(&c.address) && !is_link_local(c.address))
    };
    let found = usable(IpAddr::is_ipv4).or_else(|| usable(IpAddr::is_ipv6)).with_context(unknown)?;
    Ok(SocketAddr::new(found.address, port))
}

/// Returns an error if other nodes cannot connect to `address`: its port is 0, or it is a wildcard,
/// multicast or broadcast address.
fn require_reachable(asked: &str, address: SocketAddr) -> anyhow::Result<SocketAddr> {
    let broadcast = address.ip() == IpAddr::from([255, 255, 255, 255]);
    if address.ip().is_unspecified() || address.ip().is_multicast() || broadcast {
        bail!("advertise {asked:?}: the other nodes need the address of one machine; give one that this machine has");
    }
    if address.port() == 0 {
        bail!("advertise {asked:?}: the other nodes cannot connect to port 0; give the port that is listened on");
    }
    Ok(address)
}

/// Returns a warning if the managers see this node at a foreign address. A user who advertises a foreign
/// address knows about the NAT.
pub(crate) fn nat_warning(seen: IpAddr, advertised: Option<IpAddr>, own: &[AddressCandidate]) -> Option<String> {
    let is_own = |address: IpAddr| address.is_loopback() || own.iter().any(|it| it.address == address);
    (!is_own(seen) && advertised.is_none_or(is_own)).then(|| {
        format!(
            "the managers see this machine as {seen}, so it is behind NAT; unless the other nodes reach its ports \
             4789-4790/udp and 7946-7949/tcp at {}, its networks and published ports hang, and it gets no images or \
             volumes from them; forward these ports, or join through a VPN",
            advertised.unwrap_or(seen)
        )
    })
}

/// Returns the host of an advertised address, without the port.
#[must_use]
pub(crate) fn host(advertise: &str) -> String {
    advertise.parse().map_or_else(|_| advertise.to_owned(), |address: SocketAddr| address.ip().to_string())
}

/// Returns the address that an agent uses to connect to the manager on the same machine. This
/// connection does not depend on the network. If the manager listens on all addresses, the agent
/// uses 127.0.0.1.
pub(crate) fn local_agent_address(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { SocketAddr::from(([127, 0, 0, 1], listen.port())) } else { listen }
}

/// Returns the source address that this machine would use to connect to `remote` (`HOST:PORT`). The
/// function only asks the kernel, and sends no packet.
///
/// # Errors
/// If the host is unknown, or there is no route to it.
pub(crate) fn route_source(remote: &str) -> std::io::Result<IpAddr> {
    let mut last = std::io::Error::from(std::io::ErrorKind::AddrNotAvailable);
    for address in remote.to_socket_addrs()? {
        let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let found =
            UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
        match found {
            Ok(found) => return Ok(found.ip()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Parses the address of the manager to join, in the form `HOST[:PORT]`. Adds the default port if
/// the port is missing.
///
/// # Errors
/// If the text contains no valid host, or an invalid port.
pub(crate) fn remote(text: &str) -> anyhow::Result<String> {
    let refuse = |why| Err(anyhow::anyhow!("join the manager {text:?}: {why}; write HOST:PORT, as in 10.0.0.1:2377"));
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, PORT_DEFAULT).to_string());
    }
    let bracketed = text.ends_with(']');
    let (host, port) = match text.rsplit_once(':').filter(|_| !bracketed) {
        Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port != 0)),
        None => (text, Some(PORT_DEFAULT)),
    };
    let name = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_ip = name.parse::<IpAddr>().is_ok();
    let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    match port {
        None => refuse("its port is not a number from 1 to 65535"),
        Some(_) if !is_ip && !is_name => refuse("it contains no valid host"),
        Some(port) => Ok(format!("{host}:{port}")),
    }
}

/// Returns whether other machines can use the address. They cannot use loopback and link-local
/// addresses.
fn is_usable_by_others(address: IpAddr) -> bool {
    !address.is_loopback() && !address.is_unspecified() && !is_link_local(address)
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(interface: &str, address: &str) -> AddressCandidate {
        let is_for_containers = is_inner_bridge(interface);
        AddressCandidate { interface: interface.into(), address: address.parse().unwrap(), is_for_containers }
    }

    fn any() -> SocketAddr {
        listen("").unwrap()
    }

    #[test]
    fn join_warns_of_a_nat_that_the_user_has_not_named() {
        let own = [candidate("eth0", "10.0.0.5"), candidate("eth1", "10.1.0.5")];
        for (seen, advertised, warns) in [
            ("10.0.0.5", "", false),
            ("127.0.0.1", "", false),
            ("10.0.0.5", "10.1.0.5", false),
            ("198.51.100.7", "", true),
            ("198.51.100.7", "10.0.0.5", true),
            ("198.51.100.7", "198.51.100.7", false),
        ] {
            let warning = nat_warning(seen.parse().unwrap(), advertised.parse().ok(), &own);
            assert_eq!(warning.is_some(), warns, "{seen} {advertised}");
        }
    }

    #[test]
    fn node_advertises_its_only_usable_address() {
        let one = [candidate("lo", "127.0.0.1"), candidate("eth0", "10.0.0.5"), candidate("eth0", "fe80::1")];
        assert_eq!(advertise("", any(), &one).unwrap().to_string(), "10.0.0.5:2377");
    }

    #[test]
    fn machine_prefers_its_private_network_but_not_an_anchor_address() {
        let (public, anchor) = (candidate("eth0", "203.0.113.5"), candidate("eth0", "10.10.0.5"));
        for (own, wanted) in [
            (vec![public.clone(), candidate("eth1", "10.0.0.5")], "10.0.0.5"),
            (vec![public.clone(), anchor.clone(), candidate("eth1", "10.114.0.2")], "10.114.0.2"),
            (vec![public.clone(), anchor], "203.0.113.5"),
            (vec![public, candidate("virbr0", "192.168.122.1")], "203.0.113.5"),
        ] {
            assert_eq!(advertise("", any(), &own).unwrap().ip().to_string(), wanted);
        }
    }

    #[test]
    fn lost_address_is_replaced_only_by_the_single_one_of_its_kind_on_its_interface() {
        for (own, wanted) in [
            (&[("eth0", "10.0.0.33"), ("eth0", "203.0.113.5"), ("eth1", "10.1.0.3")][..], Some("10.0.0.33")),
            (&[("eth0", "10.0.0.33"), ("eth0", "10.0.0.34")], None),
            (&[("eth0", "10.0.0.33"), ("eth1", "10.0.0.3")], None),
            (&[("eth0", "169.254.0.3"), ("eth1", "10.0.0.33")], None),
        ] {
            let own = Vec::from_iter(own.iter().map(|(interface, address)| candidate(interface, address)));
            assert_eq!(successor([10, 0, 0, 3].into(), "eth0", &own), wanted.map(|it| it.parse().unwrap()), "{own:?}");
        }
    }

    #[test]
    fn bridges_of_docker_are_advertised_only_on_request() {
        let names = ["docker0", "docker_gwbridge", "br-0123456789ab", "br-lan"];
        let all: Vec<_> = names.iter().zip(1..).map(|(name, n)| candidate(name, &format!("10.{n}.0.1"))).collect();
        assert_eq!(advertise("", any(), &all).unwrap().to_string(), "10.4.0.1:2377");
        assert_eq!(advertise("docker0", any(), &all).unwrap().to_string(), "10.1.0.1:2377");
    }

    #[test]
    fn error_for_an_ambiguous_address_shows_all_candidates() {
        let two = [candidate("eth0", "10.0.0.5"), candidate("eth1", "10.0.1.5")];
        let error = advertise("", any(), &two).unwrap_err().to_string();
        assert!(error.contains("10.0.0.5 on eth0") && error.contains("--advertise-addr"), "{error}");
    }

    #[test]
    fn port_and_brackets_are_removed_from_an_ip_address() {
        for (address, wanted) in
            [("10.0.0.5:2377", "10.0.0.5"), ("[fd96::14]:2377", "fd96::14"), ("fd96::14", "fd96::14"), ("", "")]
        {
            assert_eq!(host(address), wanted);
        }
    }

    #[test]
    fn advertised_address_can_include_a_port() {
        let one = [candidate("eth0", "10.0.0.5")];
        assert_eq!(advertise("eth0", any(), &one).unwrap().to_string(), "10.0.0.5:2377");
        assert_eq!(advertise("eth0:2400", any(), &one).unwrap().to_string(), "10.0.0.5:2400");
        assert_eq!(advertise("10.9.9.9:1", any(), &one).unwrap().to_string(), "10.9.9.9:1");
        assert!(advertise("eth7", any(), &one).is_err());
        let error = advertise("eth0:x", any(), &one).unwrap_err().to_string();
        assert!(error.contains("\"x\" is not a port"), "{error}");
    }

    #[test]
    fn unusable_address_is_not_advertised() {
        for bad in ["0.0.0.0", "::", "255.255.255.255", "224.0.0.1", "10.0.0.5:0", "eth0:0"] {
            assert!(advertise(bad, any(), &[candidate("eth0", "10.0.0.5")]).is_err(), "{bad}");
        }
    }

    #[test]
    fn agent_on_a_manager_node_connects_to_the_local_manager() {
        assert_eq!(local_agent_address(any()).to_string(), "127.0.0.1:2377");
        assert_eq!(local_agent_address(listen("[::]:99").unwrap()).to_string(), "127.0.0.1:99");
        assert_eq!(local_agent_address(listen("0.0.0.0").unwrap()).to_string(), "127.0.0.1:2377");
        assert_eq!(local_agent_address(listen("10.0.0.5").unwrap()).to_string(), "10.0.0.5:2377");
    }

    #[test]
    fn manager_address_is_accepted_with_or_without_a_port() {
        let cases = [
            ("10.0.0.1", "10.0.0.1:2377"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("manager-1.example:2377", "manager-1.example:2377"),
            ("fe80::1", "[fe80::1]:2377"),
            ("[fe80::1]", "[fe80::1]:2377"),
            ("[fe80::1]:99", "[fe80::1]:99"),
        ];
        for (text, address) in cases {
            assert_eq!(remote(text).unwrap(), address, "{text}");
        }
        for bad in ["", ":2377", "10.0.0.1:0", "10.0.0.1:99999", "a b:1", "http://10.0.0.1:2377", "x:"] {
            let error = remote(bad).unwrap_err().to_string();
            assert!(error.contains("write HOST:PORT"), "{bad}: {error}");
        }
    }

    #[test]
    fn loopback_address_is_advertised_only_on_request() {
        let loopback_only = [candidate("lo", "127.0.0.1"), candidate("lo", "::1"), candidate("eth0", "fe80::1")];
        let error = advertise("", any(), &loopback_only).unwrap_err().to_string();
        assert!(error.contains("it has none") && error.contains("--advertise-addr"), "{error}");
        for (asked, wanted) in [("127.0.0.1", "127.0.0.1:2377"), ("[::1]", "[::1]:2377"), ("::1", "[::1]:2377")] {
            assert_eq!(advertise(asked, any(), &loopback_only).unwrap().to_string(), wanted);
        }
    }

    #[test]
    fn machine_without_ipv4_advertises_its_ipv6_address() {
        let six = [candidate("eth0", "fd96::14"), candidate("eth0", "fe80::1"), candidate("lo", "127.0.0.1")];
        for asked in ["", "fd96::14", "[fd96::14]", "eth0"] {
            assert_eq!(advertise(asked, any(), &six).unwrap().to_string(), "[fd96::14]:2377", "{asked}");
        }
        assert_eq!(advertise("[fd96::14]:99", any(), &six).unwrap().to_string(), "[fd96::14]:99");
        let both = [&six[..], &[candidate("eth0", "10.0.0.5")]].concat();
        assert_eq!(advertise("", any(), &both).unwrap().to_string(), "10.0.0.5:2377");
    }

    #[test]
    fn advertised_address_must_match_the_listen_address() {
        let both = [candidate("eth0", "10.0.0.5"), candidate("eth0", "fd96::14"), candidate("eth1", "10.0.1.5")];
        for (asked, on) in [("fd96::14", "0.0.0.0"), ("10.0.1.5", "10.0.0.5"), ("10.0.0.5", "fd96::14")] {
            let error = advertise(asked, listen(on).unwrap(), &both).unwrap_err().to_string();
            assert!(error.contains("--listen-addr"), "{error}");
        }
        // An address that does not belong to this machine is accepted, because it can belong to a
        // NAT router.
        assert_eq!(
            advertise("198.51.100.7", listen("10.0.0.5").unwrap(), &both).unwrap().to_string(),
            "198.51.100.7:2377"
        );
    }

    #[test]
    fn listen_address_is_accepted_with_or_without_a_port() {
        assert_eq!(listen("10.0.0.1").unwrap().to_string(), "10.0.0.1:2377");
        assert_eq!(listen("[::]:99").unwrap().to_string(), "[::]:99");
        assert_eq!(listen(":2378").unwrap().to_string(), "[::]:2378");
        assert!(listen("nonsense").is_err());
    }
}
