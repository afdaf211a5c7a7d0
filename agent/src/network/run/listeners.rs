//! Finds the ports on which a task listens over IPv6.
//!
//! By default, the daemon proxies IPv6 connections to a task over IPv4, because many programs
//! listen only on 0.0.0.0. If the agent finds that the task listens on IPv6, the kernel forwards
//! these connections directly instead. The agent must poll the task's sockets, because the kernel
//! does not report new sockets.
#![expect(clippy::disallowed_methods, reason = "driver: each loop ends when its task gets no more connections")]

use std::collections::BTreeSet;
use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_proto::model::{Protocol, ServiceId, TaskId};

use super::apply::NodeNetworks;
use super::probe::SocketProbe;
use crate::network::routes::LocalTask;

/// Initial and maximum polling interval. The interval grows, because programs open most sockets at
/// startup.
const PAUSE: DoublingDelay = DoublingDelay { first: Duration::from_millis(50), max: Duration::from_secs(5) };

/// Reads the IPv6 sockets of one task.
#[derive(Debug)]
pub(super) struct Ipv6Listeners {
    probe: SocketProbe,
    /// The target ports of the task.
    ports: BTreeSet<(Protocol, u16)>,
}

impl Ipv6Listeners {
    /// Reads the sockets for the first time, and stores the result in `task`. Returns `None` if the
    /// task has no IPv6 address or no published port.
    pub(super) async fn open(task: &mut LocalTask, pid: Option<u32>) -> Option<Self> {
        let mut ports: BTreeSet<_> = task.targets.iter().map(|((protocol, _), target)| (*protocol, *target)).collect();
        ports.extend(task.host_ports.iter().map(|port| (port.protocol, port.target)));
        let pid = pid.filter(|_| task.ipv6.is_some() && !ports.is_empty())?;
        let probe = SocketProbe::open(pid).await?;
        task.ipv6_ports = probe.ipv6_ports(ports.clone()).await;
        Some(Self { probe, ports })
    }

    /// Keeps the IPv6 ports of a local task up to date, until its ports are closed.
    pub(super) fn follow(self, networks: NodeNetworks, service: ServiceId, task: TaskId) {
        tokio::spawn(async move {
            let mut pause = PAUSE.first;
            loop {
                // The kernel sends no event when a program begins to listen, so this must poll.
                tokio::time::sleep(pause).await;
                pause = PAUSE.after(pause);
                let found = self.probe.ipv6_ports(self.ports.clone()).await;
                match networks.set_ipv6_ports(service, task, found) {
                    Some(true) => networks.apply_soon(),
                    Some(false) => {}
                    None => return,
                }
            }
        });
    }
}

impl NodeNetworks {
    /// Stores the IPv6 ports of a local task, and returns whether they have changed. Returns `None`
    /// for an unknown task.
    fn set_ipv6_ports(&self, service: ServiceId, task: TaskId, ports: BTreeSet<(Protocol, u16)>) -> Option<bool> {
        let mut wanted = self.0.wanted.lock();
        let known = &mut wanted.local.get_mut(&service)?.get_mut(&task)?.ipv6_ports;
        let is_changed = *known != ports;
        *known = ports;
        wanted.view.changed.ports.extend(is_changed.then_some(service));
        wanted.view.changed.has_host_ports |= is_changed;
        Some(is_changed)
    }
}
