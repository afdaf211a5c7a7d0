//! Checks a request to create a network, and chooses its subnets.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_network::{MacvlanMode, NetworkDriver, NetworkSpec, Subnet, SubnetPool, overlap};

use super::model::RECORD_VERSION;
use super::{LocalNetwork, NetworksError, NewNetwork, WantedSubnet};

/// The prefix of Docker's own option names. Options without this prefix have no effect, and are
/// only stored.
pub(super) const DOCKER_OPTIONS: &str = "com.docker.network.";

/// The IPv4 ranges from which new networks get their subnets. The pool excludes Docker's default
/// bridge (172.17.0.0/16) and the overlay networks (10.0.0.0/8). It also excludes the first part of
/// 192.168.0.0/16, because many routers use those addresses.
const POOL: [(Ipv4Addr, u8); 5] = [
    (Ipv4Addr::new(172, 18, 0, 0), 15),
    (Ipv4Addr::new(172, 20, 0, 0), 14),
    (Ipv4Addr::new(172, 24, 0, 0), 13),
    (Ipv4Addr::new(192, 168, 64, 0), 18),
    (Ipv4Addr::new(192, 168, 128, 0), 17),
];

/// Prefix length of the subnets from the pool. A /22 subnet (1,024 addresses) is large enough,
/// because a Linux bridge can connect at most 1,023 interfaces. Docker uses /16, so its pool holds
/// only 31 networks.
const POOL_PREFIX: u8 = 22;

/// Maximum length of a name in bytes. DNS cannot carry longer names.
const NAME_MAX: usize = 253;

/// The addresses that a new network must avoid.
#[derive(Default)]
pub(super) struct UsedAddresses<'a> {
    /// All other networks of the machine.
    pub(super) networks: &'a [NetworkSpec],
    /// The destinations of the machine's routes, including its own addresses.
    pub(super) routes: &'a [IpNet],
    /// Ranges that only a subnet from a pool avoids. The user may choose them.
    pub(super) avoided: &'a [IpNet],
}

/// Validates the request and returns the record for the new network. `id` must consist of 64 random
/// hex digits. `pools` replace the default pool of their address family.
pub(super) fn plan(
    request: NewNetwork,
    id: String,
    used: &UsedAddresses<'_>,
    pools: &[SubnetPool],
) -> Result<LocalNetwork, NetworksError> {
    let invalid = |reason| NetworksError::Invalid { name: request.name.clone(), reason };
    check_name(&request.name).map_err(invalid)?;
    let mut spec =
        NetworkSpec { id, name: request.name.clone(), is_internal: request.is_internal, ..Default::default() };
    spec.driver = match request.driver.as_str() {
        "" | "bridge" => NetworkDriver::Bridge,
        "macvlan" | "ipvlan" => child_driver(&request).map_err(invalid)?,
        _ => return Err(NetworksError::NoDriver { driver: request.driver }),
    };
    request.options.iter().try_for_each(|(key, value)| apply_option(&mut spec, key, value)).map_err(invalid)?;
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = request.subnets.iter().partition(|wanted| wanted.net.addr().is_ipv4());
    if ipv4.len() > 1 || ipv6.len() > 1 {
        return Err(invalid("a network can have only one IPv4 and one IPv6 subnet".to_owned()));
    }
    if let Some(wanted) = request.subnets.iter().find(|wanted| wanted.net != wanted.net.trunc()) {
        return Err(invalid(format!("invalid subnet {}: it should be {}", wanted.net, wanted.net.trunc())));
    }
    spec.ipv4 = ipv4.first().map_or_else(|| used.choose(pools, true, ipv4_pool()), |wanted| Ok(subnet(wanted)))?;
    spec.ipv6 = match ipv6.first() {
        Some(wanted) => Some(subnet(wanted)),
        None => request.has_ipv6.then(|| used.choose(pools, false, ipv6_pool(&spec.id))).transpose()?,
    };
    spec.check()?;
    spec.subnets().try_for_each(|subnet| used.check(subnet.net, &spec.driver))?;
    Ok(LocalNetwork {
        version: RECORD_VERSION,
        spec,
        is_attachable: request.is_attachable,
        reserved: request.subnets.into_iter().flat_map(|wanted| wanted.reserved).collect(),
        options: request.options,
        address_options: request.address_options,
        labels: request.labels,
        ..LocalNetwork::default()
    })
}

fn check_name(name: &str) -> Result<(), String> {
    if ["bridge", "host", "none", "default"].contains(&name) {
        return Err("every machine has a network with this name; use another one".to_owned());
    }
    let is_allowed = |letter: char| !letter.is_control() && !"/:".contains(letter);
    if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(is_allowed) {
        return Err(format!("a name has 1 to {NAME_MAX} characters, and no '/' or ':'"));
    }
    Ok(())
}

/// Returns the driver of a macvlan or ipvlan network.
fn child_driver(request: &NewNetwork) -> Result<NetworkDriver, String> {
    let option = |key: &str| request.options.get(key).map_or("", String::as_str);
    let parent = option("parent").to_owned();
    if parent.is_empty() {
        return Err("it needs an interface of this machine; add the option parent=INTERFACE".to_owned());
    }
    if request.is_internal {
        return Err("it cannot be internal, because its containers are on the network of its parent".to_owned());
    }
    if request.driver == "ipvlan" {
        return match (option("ipvlan_mode"), option("ipvlan_flag")) {
            ("" | "l2", "" | "bridge") => Ok(NetworkDriver::Ipvlan { parent }),
            _ => Err("only ipvlan_mode=l2 with ipvlan_flag=bridge is supported".to_owned()),
        };
    }
    let mode = match option("macvlan_mode") {
        "" | "bridge" => MacvlanMode::Bridge,
        "private" => MacvlanMode::Private,
        "vepa" => MacvlanMode::Vepa,
        "passthru" => MacvlanMode::Passthru,
        mode => return Err(format!("macvlan_mode is bridge, private, vepa or passthru, but not {mode:?}")),
    };
    Ok(NetworkDriver::Macvlan { parent, mode })
}

fn apply_option(spec: &mut NetworkSpec, key: &str, value: &str) -> Result<(), String> {
    let Some(name) = key.strip_prefix(DOCKER_OPTIONS) else { return Ok(()) };
    let flag = || match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(format!("the option {key} must be true or false, but not {value:?}")),
    };
    match (name, value) {
        ("driver.mtu", "0") => {}
        ("driver.mtu", _) => {
            spec.mtu =
                Some(value.parse().map_err(|_| format!("the option {key} must be a number, but not {value:?}"))?);
        }
        _ if spec.driver != NetworkDriver::Bridge => return Err(format!("this driver has no option {key}")),
        ("bridge.name", _) => spec.bridge_name = Some(value.to_owned()),
        ("bridge.enable_icc", _) => spec.isolates_containers = !flag()?,
        ("bridge.enable_ip_masquerade", _) => spec.keeps_source_address = !flag()?,
        ("bridge.host_binding_ipv4", _) => {
            let address = value.parse::<Ipv4Addr>().ok().filter(|it| !it.is_multicast() && !it.is_broadcast());
            let problem = || format!("the option {key} must be an IPv4 address of this machine, but not {value:?}");
            spec.host_address = Some(address.ok_or_else(problem)?).filter(|address| !address.is_unspecified());
        }
        // These values are the default behaviour, so there is nothing to set.
        ("bridge.default_bridge", "false") | ("bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6", "nat") => {}
        _ => return Err(format!("the option {key}={value} is not supported; leave it out")),
    }
    Ok(())
}

fn subnet(wanted: &WantedSubnet) -> Subnet {
    let first = wanted.net.hosts().find(|address| *address != wanted.net.network());
    Subnet {
        net: wanted.net,
        gateway: wanted.gateway.or(first),
        range: wanted.range.as_ref().map(IpNet::trunc),
        reserved: wanted.reserved.values().copied().collect(),
    }
}

fn ipv4_pool() -> impl Iterator<Item = IpNet> {
    let parts = POOL.into_iter().filter_map(|(first, bits)| Ipv4Net::new(first, bits).ok()?.subnets(POOL_PREFIX).ok());
    parts.flatten().map(IpNet::V4)
}

/// Returns the IPv6 subnets that a network can choose from. They share one unique local address
/// (ULA) prefix. Such a prefix needs 40 random bits, which this function takes from the network id.
/// *Source:* RFC 4193.
fn ipv6_pool(id: &str) -> impl Iterator<Item = IpNet> + use<> {
    let random = id.get(..10).and_then(|digits| u128::from_str_radix(digits, 16).ok()).unwrap_or_default();
    let prefix = Ipv6Net::new(Ipv6Addr::from_bits((0xfd << 120) | (random << 80)), 48);
    prefix.and_then(|prefix| prefix.subnets(64)).into_iter().flatten().map(IpNet::V6)
}

impl UsedAddresses<'_> {
    /// Returns the first free subnet of the `pools` of one family, or of `default` if there are none.
    fn choose(
        &self,
        pools: &[SubnetPool],
        is_ipv4: bool,
        mut default: impl Iterator<Item = IpNet>,
    ) -> Result<Subnet, NetworksError> {
        let is_used = |net: &IpNet| self.routes.iter().chain(self.avoided).any(|used| overlap(*net, *used));
        let is_free = |net: &IpNet| self.network_at(net).is_none() && !is_used(net);
        let mut chosen = pools.iter().filter(|pool| pool.base().addr().is_ipv4() == is_ipv4).peekable();
        let net = match chosen.peek() {
            Some(_) => chosen.flat_map(|pool| pool.subnets()).find(is_free),
            None => default.find(is_free),
        };
        let net = net.ok_or(NetworksError::PoolExhausted)?;
        Ok(subnet(&WantedSubnet { net, ..WantedSubnet::default() }))
    }

    /// Rejects a subnet that overlaps another network or conflicts with one of the machine's
    /// routes. A broader route that contains the subnet is allowed, because the kernel prefers the
    /// more specific route.
    fn check(&self, subnet: IpNet, driver: &NetworkDriver) -> Result<(), NetworksError> {
        let network = self.network_at(&subnet).map(|network| format!("network {}", network.name));
        let route = self.routes.iter().find(|to| *driver == NetworkDriver::Bridge && subnet.contains(*to));
        let describe = |to: &IpNet| {
            if to.prefix_len() == to.max_prefix_len() {
                format!("the address {}, which this machine has or routes", to.addr())
            } else {
                format!("this machine's route to {to}")
            }
        };
        let other = network.or_else(|| route.map(describe));
        other.map_or(Ok(()), |other| Err(NetworksError::Overlap { subnet, other }))
    }

    fn network_at(&self, net: &IpNet) -> Option<&NetworkSpec> {
        self.networks.iter().find(|network| network.subnets().any(|subnet| overlap(subnet.net, *net)))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn request(subnets: &[&str], options: &[(&str, &str)]) -> NewNetwork {
        NewNetwork {
            name: "new".into(),
            subnets: subnets
                .iter()
                .map(|net| WantedSubnet { net: net.parse().unwrap(), ..Default::default() })
                .collect(),
            options: options.iter().map(|(key, value)| (format!("{DOCKER_OPTIONS}{key}"), (*value).into())).collect(),
            ..NewNetwork::default()
        }
    }

    /// Plans a network on a machine with the network `old` (172.18.0.0/22) and three routes.
    fn planned(request: NewNetwork) -> Result<NetworkSpec, String> {
        let old = NetworkSpec {
            name: "old".into(),
            ipv4: Subnet::new("172.18.0.0/22".parse().unwrap()),
            ..Default::default()
        };
        let routes = ["172.18.5.0/24".parse().unwrap(), "10.0.0.0/8".parse().unwrap(), "10.7.0.1/32".parse().unwrap()];
        let used = UsedAddresses { networks: &[old], routes: &routes, avoided: &[] };
        plan(request, "0123456789ab".into(), &used, &[]).map(|network| network.spec).map_err(|error| error.to_string())
    }

    #[test]
    fn new_network_gets_an_unused_subnet() {
        let spec = planned(NewNetwork { has_ipv6: true, ..request(&[], &[]) }).unwrap();
        let texts: Vec<_> =
            spec.subnets().map(|subnet| format!("{} {}", subnet.net, subnet.gateway.unwrap())).collect();
        assert_eq!(texts, ["172.18.8.0/22 172.18.8.1", "fd01:2345:6789::/64 fd01:2345:6789::1"]);
    }

    #[test]
    fn exhausted_address_pool_is_reported() {
        let routes = ["172.16.0.0/12".parse().unwrap(), "192.168.0.0/16".parse().unwrap()];
        let result = plan(request(&[], &[]), "0".into(), &UsedAddresses { routes: &routes, ..Default::default() }, &[]);
        assert_matches!(result, Err(NetworksError::PoolExhausted));
    }

    #[test]
    fn pools_of_the_operator_replace_the_default_and_avoid_name_servers() {
        let pools = ["base=10.7.0.0/24,size=24", "base=fd07::/48,size=64", "base=10.8.0.0/16,size=26"];
        let (pools, avoided) = (pools.map(|text| text.parse().unwrap()), ["10.7.0.53/32".parse().unwrap()]);
        let used = UsedAddresses { avoided: &avoided, ..Default::default() };
        let spec = plan(NewNetwork { has_ipv6: true, ..request(&[], &[]) }, "0".into(), &used, &pools).unwrap().spec;
        assert_eq!(spec.subnets().map(|it| it.net.to_string()).collect::<Vec<_>>(), ["10.8.0.0/26", "fd07::/64"]);
        plan(request(&["10.7.0.0/24"], &[]), "0".into(), &used, &pools).unwrap();
    }

    #[test]
    fn docker_network_options_are_applied() {
        let options = [("driver.mtu", "1400"), ("bridge.enable_icc", "false"), ("bridge.name", "br7")];
        let spec = planned(request(&["10.5.0.0/16"], &options)).unwrap();
        assert_eq!((spec.mtu, spec.isolates_containers, spec.bridge().as_str()), (Some(1400), true, "br7"));
        let host = |value| planned(request(&[], &[("bridge.host_binding_ipv4", value)])).unwrap().host_address;
        assert_eq!((host("127.0.0.1"), host("0.0.0.0")), (Some(Ipv4Addr::LOCALHOST), None));
    }

    #[test]
    fn invalid_network_request_is_refused_with_an_explanation() {
        for (bad, reason) in [
            (request(&["172.18.1.0/24"], &[]), "overlaps with network old"),
            (request(&["172.18.4.0/22"], &[]), "route to 172.18.5.0/24"),
            (request(&["10.7.0.0/25"], &[]), "the address 10.7.0.1"),
            (request(&["10.1.0.5/24"], &[]), "it should be 10.1.0.0/24"),
            (request(&["10.1.0.0/24", "10.2.0.0/24"], &[]), "only one IPv4"),
            (request(&["10.1.0.0/32"], &[]), "too small"),
            (request(&["fd00::/64"], &[("driver.mtu", "1000")]), "MTU of 1000"),
            (request(&[], &[("bridge.enable_icc", "maybe")]), "true or false"),
            (request(&[], &[("bridge.host_binding_ipv4", "::1")]), "must be an IPv4 address"),
            (request(&[], &[("bridge.gateway_mode_ipv4", "routed")]), "not supported"),
            (NewNetwork { name: "a/b".into(), ..request(&[], &[]) }, "a name has"),
            (NewNetwork { driver: "macvlan".into(), ..request(&[], &[]) }, "parent=INTERFACE"),
            (NewNetwork { driver: "weave".into(), ..request(&[], &[]) }, "no driver"),
        ] {
            let error = planned(bad).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
