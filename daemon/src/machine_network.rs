//! Chooses the subnets of the bridges `skep0` and `skep0-gw`, and holds the network options.
//!
//! A bridge gets the first of these addresses: the one that its running containers use, the one in
//! the options, the one in `DATA/bridges.json`, and a subnet that the machine does not use. A data
//! directory of a release has no such file, and keeps [`USUAL`].

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Context, bail};
use clap::Args;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use skep_network::{
    DEFAULT_NETWORK, GATEWAY_NETWORK, MachineNetwork, NetworkSettings, SubnetPool, parse_bridge_address,
};

use crate::address::BRIDGE_NAME;
use crate::data_dir;

/// One value for the default network, and one for the gateway network.
type Both<T> = [T; 2];

const BRIDGES: Both<&str> = [BRIDGE_NAME, "skep0-gw"];
const FLAGS: Both<&str> = ["--bip", "--gateway-bip"];

/// The addresses of the bridges if nothing speaks against them.
pub(crate) const USUAL: Both<Ipv4Net> =
    [Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 0, 1), 16), Ipv4Net::new_assert(Ipv4Addr::new(172, 29, 0, 1), 16)];

const FILE: &str = "bridges.json";

/// The bridges take their subnets from a pool only if it has this many. A smaller pool is left to
/// the networks of users.
const POOL_SUBNETS_MIN: usize = 16;

/// Options for the networks of this machine.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct NetworkOptions {
    /// Address of the bridge of the default network (default: 172.30.0.1/16, or a free range)
    #[arg(long, value_name = "IP/PREFIX", value_parser = parse_bridge_address)]
    bip: Option<Ipv4Net>,
    /// Address of the bridge that connects overlay networks to the outside (default: 172.29.0.1/16, or a free range)
    #[arg(long, value_name = "IP/PREFIX", value_parser = parse_bridge_address)]
    gateway_bip: Option<Ipv4Net>,
    /// IPv4 or IPv6 range for the subnets of this machine's networks; may be given several times
    /// (default: a /22 from 172.18.0.0 to 172.31.255.255, then from 192.168.64.0 on)
    #[arg(long, value_name = "base=CIDR,size=N")]
    default_address_pool: Vec<SubnetPool>,
    /// MTU of the bridge networks that set none (default: the MTU of the default route)
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(68..=65_535))]
    mtu: Option<u32>,
    /// Name server for containers and tasks that list none; may be given several times (default:
    /// from /etc/resolv.conf)
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// Search domain for containers and tasks that list none; may be given several times
    #[arg(long, value_name = "DOMAIN", value_parser = one_word)]
    dns_search: Vec<String>,
    /// Resolver option for containers and tasks that list none; may be given several times
    #[arg(long, value_name = "OPTION", value_parser = one_word)]
    dns_opt: Vec<String>,
}

fn one_word(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.chars().any(|letter| letter.is_whitespace() || letter.is_control()) {
        return Err("write one word, and repeat the option for further ones");
    }
    Ok(text.to_owned())
}

/// Content of `bridges.json`.
#[derive(Serialize, Deserialize)]
struct BridgesFile {
    bip: String,
    gateway_bip: String,
}

impl NetworkOptions {
    /// Chooses and stores the addresses of the bridges. Returns the address of the default bridge,
    /// and the other settings. Call this before the runtime has written to a new data directory.
    ///
    /// # Errors
    /// If the two addresses in the options overlap, or if the choice cannot be stored.
    pub(crate) fn settle(&self, data_dir: &Path) -> anyhow::Result<(Ipv4Net, NetworkSettings)> {
        let wanted = [self.bip, self.gateway_bip];
        if let [Some(bip), Some(gateway)] = wanted
            && overlap(bip, gateway)
        {
            bail!("use --bip {bip} with --gateway-bip {gateway}: the subnets overlap; change one of them");
        }
        let (machine, stored) = (MachineNetwork::read(BRIDGE_NAME, &self.dns)?, read_stored(data_dir)?);
        let chosen = self.choose(&machine, stored);
        for (bridge, address) in BRIDGES.into_iter().zip(chosen) {
            machine.readdress(bridge, address)?;
        }
        if stored != Some(chosen) || !data_dir.join(FILE).exists() {
            store(data_dir, chosen)?;
        }
        let postponed = (0..2).filter_map(|at| {
            let (flag, wanted, used) = (FLAGS[at], wanted[at].filter(|wanted| *wanted != chosen[at])?, chosen[at]);
            Some(format!(
                "{flag} {wanted} is not in force, because containers were running; the bridge keeps {used} until the \
                 daemon starts without them"
            ))
        });
        let settings = NetworkSettings {
            gateway_address: Some(chosen[1]),
            pools: self.default_address_pool.clone(),
            mtu: self.mtu,
            dns: self.dns.clone(),
            dns_search: self.dns_search.clone(),
            dns_options: self.dns_opt.clone(),
            postponed: postponed.collect(),
        };
        Ok((chosen[0], settings))
    }

    fn choose(&self, machine: &MachineNetwork, stored: Option<Both<Ipv4Net>>) -> Both<Ipv4Net> {
        let others = machine.own_subnets().filter(|(name, _)| !BRIDGES.contains(name)).map(|(_, net)| net.into());
        let used: Vec<IpNet> = machine.used_ranges().chain(others).collect();
        let in_use = BRIDGES.map(|bridge| machine.address_in_use(bridge));
        let known = [in_use, [self.bip, self.gateway_bip], stored.map_or([None; 2], |both| both.map(Some))];
        choose(known, &self.default_address_pool, &used)
    }
}

/// Returns the addresses of the bridges. `known` lists possible addresses in the order of their
/// precedence. Without one, a bridge gets a subnet that overlaps nothing in `used`.
fn choose(known: [Both<Option<Ipv4Net>>; 3], pools: &[SubnetPool], used: &[IpNet]) -> Both<Ipv4Net> {
    let is_free = |net: &Ipv4Net| !used.iter().any(|range| skep_network::overlap(*range, (*net).into()));
    let offers = known.into_iter().flat_map(|both| both.into_iter().enumerate());
    let offers = offers.filter_map(|(at, address)| Some((at, address?)));
    let free = (0..2).flat_map(|at| candidates(at, pools).filter(is_free).map(move |net| (at, net)));
    let any = (0..2).flat_map(|at| candidates(at, pools).map(move |net| (at, net)));
    let mut chosen: Both<Option<Ipv4Net>> = [None; 2];
    for (at, address) in offers.chain(free).chain(any) {
        if chosen[at].is_none() && chosen[1 - at].is_none_or(|other| !overlap(address, other)) {
            chosen[at] = Some(address);
        }
        if let [Some(default), Some(gateway)] = chosen {
            return [default, gateway];
        }
    }
    USUAL
}

/// Returns the addresses that a bridge may take by itself, best first. Each range is searched from
/// its end, because Docker and the other networks take their subnets from the beginning.
fn candidates(at: usize, pools: &[SubnetPool]) -> impl Iterator<Item = Ipv4Net> + use<> {
    let mut pooled = Vec::new();
    for pool in pools {
        let large = pool.subnets().filter_map(|net| match net {
            IpNet::V4(net) if net.prefix_len() <= 24 => Ipv4Net::new(net.hosts().next()?, net.prefix_len()).ok(),
            _ => None,
        });
        pooled.extend(large);
    }
    if pooled.len() < POOL_SUBNETS_MIN {
        pooled.clear();
    }
    let address = |[a, b, c]: [u8; 3], bits| Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 1), bits);
    let spare = (18..=28).rev().map(move |second| address([172, second, 0], 16));
    let spare = spare.chain((4..16).rev().map(move |block| address([192, 168, block * 16], 20)));
    let spare = spare.chain((128..=254).rev().map(move |second| address([10, second, 0], 16)));
    // This range is reserved for benchmarks (RFC 2544). It is left if all private ranges are routed.
    let spare = spare.chain([19, 18].map(|second| address([198, second, 0], 16)));
    pooled.into_iter().rev().chain([USUAL[at]]).chain(spare)
}

fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    skep_network::overlap(one.into(), other.into())
}

/// Returns the addresses that the last daemon on this data directory has used.
fn read_stored(data_dir: &Path) -> anyhow::Result<Option<Both<Ipv4Net>>> {
    let path = data_dir.join(FILE);
    let Some(text) = data_dir::read_file(&path)? else {
        return Ok(data_dir.join("images").exists().then_some(USUAL));
    };
    let parse = |file: BridgesFile| {
        Some([parse_bridge_address(&file.bip).ok()?, parse_bridge_address(&file.gateway_bip).ok()?])
    };
    let stored = serde_json::from_slice(&text).ok().and_then(parse);
    if stored.is_none() {
        tracing::warn!(path = %path.display(), "the file is damaged, so the addresses of the bridges are chosen again");
    }
    Ok(stored)
}

fn store(data_dir: &Path, [bip, gateway_bip]: Both<Ipv4Net>) -> anyhow::Result<()> {
    let (path, file) =
        (data_dir.join(FILE), BridgesFile { bip: bip.to_string(), gateway_bip: gateway_bip.to_string() });
    let text = serde_json::to_vec_pretty(&file).context("encode the addresses of the bridges")?;
    data_dir::replace(&path, &text, 0o600).with_context(|| format!("write {}", path.display()))
}

/// Returns one sentence, with its cure, for each bridge of the node in `data_dir` that overlaps an
/// address, a route or a name server of this machine. The daemon need not run, and nothing changes.
///
/// # Errors
/// If the machine's network or the data directory cannot be read.
pub(crate) fn overlaps(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let machine = MachineNetwork::read(BRIDGE_NAME, &[])?;
    let chosen = NetworkOptions::default().choose(&machine, read_stored(data_dir)?);
    let others = machine.own_subnets().filter(|(name, _)| !BRIDGES.contains(name));
    let all = [DEFAULT_NETWORK, GATEWAY_NETWORK].into_iter().zip(chosen).chain(others);
    Ok(all.filter_map(|(name, subnet)| machine.overlap_warning(name, subnet.into())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(texts: [&str; 2]) -> Both<Option<Ipv4Net>> {
        texts.map(|text| text.parse().ok())
    }

    fn chosen(known: [[&str; 2]; 3], pool: &str, used: &[&str]) -> String {
        let used: Vec<IpNet> = used.iter().map(|text| text.parse().unwrap()).collect();
        let [default, gateway] = choose(known.map(both), &Vec::from_iter(pool.parse().ok()), &used);
        format!("{default} {gateway}")
    }

    #[test]
    fn new_node_avoids_the_ranges_of_its_machine() {
        for (pool, used, expected) in [
            ("", &["10.0.0.0/8"][..], "172.30.0.1/16 172.29.0.1/16"),
            ("", &["172.30.0.0/24"], "172.28.0.1/16 172.29.0.1/16"),
            ("", &["172.29.5.1/32", "172.28.0.0/16"], "172.30.0.1/16 172.27.0.1/16"),
            ("", &["172.16.0.0/12"], "192.168.240.1/20 192.168.224.1/20"),
            ("", &["172.16.0.0/12", "192.168.0.0/16", "10.0.0.0/8"], "198.19.0.1/16 198.18.0.1/16"),
            ("base=10.200.0.0/16,size=24", &["10.200.255.9/32"], "10.200.254.1/24 10.200.253.1/24"),
            ("base=10.200.0.0/23,size=24", &[], "172.30.0.1/16 172.29.0.1/16"),
        ] {
            assert_eq!(chosen([[""; 2]; 3], pool, used), expected, "{pool} {used:?}");
        }
    }

    #[test]
    fn running_containers_come_before_options_and_options_before_the_stored_choice() {
        let (none, stored) = ([""; 2], ["172.30.0.1/16", "172.29.0.1/16"]);
        for (in_use, wanted, expected) in [
            (none, none, "172.30.0.1/16 172.29.0.1/16"),
            (none, ["10.5.0.9/24", ""], "10.5.0.9/24 172.29.0.1/16"),
            (none, ["172.29.0.1/24", ""], "172.29.0.1/24 172.28.0.1/16"),
            (["172.30.0.1/16", ""], ["10.5.0.1/24", "10.6.0.1/24"], "172.30.0.1/16 10.6.0.1/24"),
        ] {
            assert_eq!(chosen([in_use, wanted, stored], "", &["172.30.0.0/24"]), expected);
        }
    }

    #[test]
    fn data_directory_of_a_release_keeps_its_ranges() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_stored(dir.path()).unwrap(), None);
        std::fs::create_dir(dir.path().join("images")).unwrap();
        assert_eq!(read_stored(dir.path()).unwrap(), Some(USUAL));
        store(dir.path(), [USUAL[1], USUAL[0]]).unwrap();
        assert_eq!(read_stored(dir.path()).unwrap(), Some([USUAL[1], USUAL[0]]));
    }
}
