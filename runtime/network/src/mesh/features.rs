//! Finds out which network features the kernel has, by using them in a temporary network namespace.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};

use super::answer_filter::AnswerFilter;
use super::device::VXLAN;
use super::tables::content::TableContent;
use super::tables::layout::TableLayout;
use super::tables::set_sizes::SetSizes;
use super::tables::{balancer, batch, ingress};
use crate::netlink::wire::{IFLA_INFO_KIND, IFLA_LINKINFO, NLM_F_CREATE, RTM_NEWLINK};
use crate::netlink::{Attributes, Message};
use crate::netlink_socket::Socket;
use crate::nftables::{Chain, FILTER, PREROUTING, TableFamily, TableId};
use crate::sys::Family;
use crate::{link, veth};

/// The network features that the kernel has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelFeatures {
    /// Bridges and veth pairs, which all networks of containers need.
    pub has_bridges: bool,
    /// nftables with connection tracking and address translation.
    pub has_nftables: bool,
    /// The nftables family `bridge`, which keeps each container to its own addresses.
    pub has_bridge_filter: bool,
    /// VXLAN devices, which connect the machines.
    pub has_vxlan: bool,
    /// The hook `egress` of nftables. The ingress needs this hook, or eBPF filters.
    pub has_egress_hook: bool,
    /// eBPF filters on interfaces, for the fast path.
    pub has_ebpf_filters: bool,
    /// IPv6, which the encrypted tunnel uses inside.
    pub has_ipv6: bool,
    /// WireGuard devices, for the encrypted tunnel.
    pub has_wireguard: bool,
    /// TUN devices, for the encrypted tunnel on a kernel without WireGuard.
    pub has_tun: bool,
}

impl KernelFeatures {
    /// Tries all features. The kernel loads the modules that they need, and nothing else changes.
    ///
    /// # Errors
    /// If the caller may not create a network namespace.
    pub fn probe() -> io::Result<Self> {
        let in_new_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Ok(Self::try_all(&mut Socket::open(Family::Route)?))
        };
        std::thread::spawn(in_new_namespace).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn try_all(socket: &mut Socket) -> Self {
        let mut virtual_addresses = TableContent::default();
        balancer::set(&mut virtual_addresses, [10, 0, 0, 2].into(), Some(&[[10, 0, 0, 3].into()]));
        let tables = [
            (TableFamily::Ip, ingress::layout("lo", Ipv4Addr::new(10, 0, 0, 1).into(), 1500)),
            (TableFamily::Inet, balancer::layout(balancer::sets(&[&virtual_addresses]))),
        ];
        let bridge = TableId::new(TableFamily::Bridge, "probe");
        let hook = Chain::<()>::hooked(PREROUTING, FILTER, Vec::new()).hook;
        Self {
            has_bridges: has_driver(socket, "bridge") && has_driver(socket, "veth"),
            has_nftables: tables.iter().all(|(family, layout)| accepts_table(*family, layout)),
            has_bridge_filter: accepts(&[bridge.add(), bridge.add_chain("probe", hook.as_ref())]),
            has_vxlan: has_driver(socket, VXLAN),
            has_egress_hook: accepts_table(TableFamily::Netdev, &ingress::answers_layout("lo")),
            has_ebpf_filters: AnswerFilter::attach(socket, veth::LOOPBACK).is_ok(),
            has_ipv6: Path::new("/proc/net/if_inet6").exists(),
            has_wireguard: has_driver(socket, "wireguard"),
            has_tun: std::fs::File::open("/dev/net/tun").is_ok(),
        }
    }
}

/// Returns whether the kernel knows a kind of device. The request has no settings, so a driver may
/// refuse it with another error.
fn has_driver(socket: &mut Socket, kind: &str) -> bool {
    let info = Attributes::new().nest(IFLA_LINKINFO, &Attributes::new().text(IFLA_INFO_KIND, kind));
    let created = socket.request(&Message::new(RTM_NEWLINK, NLM_F_CREATE, &link::header(0, false), &info));
    !created.is_err_and(|error| error.raw_os_error() == Some(libc::EOPNOTSUPP))
}

fn accepts_table(family: TableFamily, layout: &TableLayout) -> bool {
    accepts(&batch::replace(&TableId::new(family, "probe"), layout, &[], &SetSizes::default(), false))
}

fn accepts(batch: &[Message]) -> bool {
    Socket::open(Family::Netfilter).is_ok_and(|mut socket| socket.batch(batch).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_kind_of_device_is_not_found() {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot create a network namespace: {error}");
            eprintln!("SKIP: cannot create a network namespace: {error}");
            return;
        }
        let mut socket = Socket::open(Family::Route).unwrap();
        assert_eq!([VXLAN, "no-such-kind"].map(|kind| has_driver(&mut socket, kind)), [true, false]);
    }
}
