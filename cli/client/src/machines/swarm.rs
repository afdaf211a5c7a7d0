//! Finds the machines of a swarm's nodes, and logs in to them.

use std::net::SocketAddr;

use anyhow::ensure;
use skep_proto::pb;

use super::login::{Login, on_machine, parse_machine};
use super::nodes::{self, KnownNode};
use crate::connect::Daemon;
use crate::host::{DaemonHost, SSH_LABEL};

/// A machine to log in to, with the id of the node that it must be, if that is known.
#[derive(Clone)]
pub(super) struct NodeMachine {
    pub name: String,
    pub host: DaemonHost,
    pub id: Option<Vec<u8>>,
}

/// A manager, with the nodes that it knows.
pub(super) struct ReachedSwarm {
    pub daemon: Daemon,
    /// The manager that gets the calls.
    pub contact: pb::InfoReply,
    pub nodes: Vec<KnownNode>,
    /// The login that carries the calls, if the user has named another manager.
    _login: Option<Login>,
}

impl ReachedSwarm {
    /// Asks a manager for its nodes.
    pub(super) async fn read(daemon: Daemon) -> anyhow::Result<Self> {
        let contact = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
        Ok(Self { nodes: nodes::list(&daemon).await?, daemon, contact, _login: None })
    }

    /// Like [`Self::read`], for the manager behind a login.
    pub(super) async fn read_through(login: Login) -> anyhow::Result<Self> {
        let swarm = Self::read(login.daemon().await?).await?;
        Ok(Self { _login: Some(login), ..swarm })
    }

    /// Like [`Self::read`]. If the manager is locked, logs in to one of the others that it knows.
    pub(super) async fn read_despite_lock(daemon: &Daemon) -> anyhow::Result<Self> {
        let info = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
        let others = info.managers.iter().filter(|it| info.swarm() == pb::SwarmState::Locked && **it != info.address);
        for address in others.filter_map(|address| address.parse::<SocketAddr>().ok()) {
            let ip = address.ip().to_string();
            let Ok(login) = Login::open(&ip, host_at(&ip, daemon)?).await else { continue };
            if let Some(swarm) =
                Self::read_through(login).await.ok().filter(|it| it.contact.cluster_id == info.cluster_id)
            {
                return Ok(swarm);
            }
        }
        Self::read(daemon.clone()).await
    }

    /// Returns the address at which the user logs in to a node.
    pub(super) fn machine_of(&self, node: &KnownNode) -> anyhow::Result<NodeMachine> {
        let name = node.name.clone();
        let used = self.daemon.docker().host();
        let host = match (used, &node.ssh) {
            (DaemonHost::Ssh(_) | DaemonHost::Local(_), _) if node.id == self.contact.node_id => used.clone(),
            (_, Some(label)) => DaemonHost::Ssh(parse_machine(label).map_err(|error| on_machine(&name, &error))?),
            (_, None) => host_at(&node.ip, &self.daemon)?,
        };
        Ok(NodeMachine { name, host, id: Some(node.id.clone()) })
    }

    /// Logs in, and makes sure that the machine is the expected node.
    pub(super) async fn enter(&self, machine: &NodeMachine) -> anyhow::Result<(Login, pb::InfoReply)> {
        let login = Login::open(&machine.name, machine.host.clone()).await?;
        let info = login.info().await?;
        ensure!(
            info.cluster_id == self.contact.cluster_id && machine.id.as_ref().is_none_or(|id| *id == info.node_id),
            "find the node: {} is another machine; correct this address, or the label {SSH_LABEL} of the node",
            login.address()
        );
        Ok((login, info))
    }
}

/// Returns the address of a machine for the user who has logged in to `daemon`.
fn host_at(ip: &str, daemon: &Daemon) -> anyhow::Result<DaemonHost> {
    Ok(DaemonHost::Ssh(parse_machine(&format!("[{ip}]"))?.with_user_of(daemon.docker().host())))
}
