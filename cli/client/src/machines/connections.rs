//! Tests whether new nodes reach the other nodes.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use futures_util::future::{join_all, try_join_all};
use skep_api::edge::edge_part_name;
use skep_proto::pb;
use tokio::time::Instant;
use tonic::Code;

use super::login::{Login, on_machine};
use super::nodes::{self, KnownNode, despite_election, until};
use crate::connect::Daemon;
use crate::error::{CommandError, all};
use crate::exit::Exit;
use crate::network::faults;

/// The nodes open their data path only while the swarm publishes a port. This service has a port, but
/// no task. If a command is interrupted, the next one removes the service.
const SERVICE: &str = "skep-connection-test";

/// The port for images and volumes.
const COPY_PORT: u16 = 7946;

/// A new node tests its TCP ports with this many nodes at a time. Each needs a tunnel of the leader.
const PEERS_MAX: usize = 31;

/// The time in which all nodes learn of the port. Earlier faults are tested again.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// Tests the ports between each of these machines, which come with their node ids, and the other nodes.
pub(super) async fn test(swarm: &Daemon, added: &[(Login, Vec<u8>)], limit: Duration) -> anyhow::Result<()> {
    let nodes = until(limit, || nodes::list(swarm)).await?;
    if nodes.iter().filter(|it| it.is_up).count() < 2 {
        return Ok(());
    }
    let request = pb::CreateServiceRequest { spec: Some(Box::new(spec())), ..Default::default() };
    match despite_election(|| async { swarm.control().create_service(request.clone()).await }).await? {
        Err(status) if status.code() != Code::AlreadyExists => return Err(status.into()),
        _ => {}
    }
    let settled = Instant::now() + SETTLE_TIME;
    let mut errors = Vec::new();
    for (login, id) in added {
        let id = id.as_slice();
        let mut found: Vec<anyhow::Error> = match until(limit, || data_path_faults(swarm, id, &nodes, settled)).await {
            Ok(faults) => {
                faults.into_iter().map(|message| CommandError { exit: Exit::Failed, message }.into()).collect()
            }
            Err(error) => vec![error],
        };
        test_tcp_ports(swarm, id, &nodes, &mut found).await;
        if found.is_empty() {
            found.extend(login.say("reaches the other nodes").err());
        }
        errors.extend(found.iter().map(|error| on_machine(&login.name, error)));
    }
    let service = pb::RefRequest { r#ref: SERVICE.to_owned() };
    let removed = despite_election(|| async { swarm.control().remove_service(service.clone()).await }).await?;
    errors.extend(removed.err().filter(|status| status.code() != Code::NotFound).map(anyhow::Error::from));
    all(errors)
}

fn spec() -> pb::ServiceSpec {
    let container = pb::ContainerSpec { image: "skep/hello".to_owned(), ..Default::default() };
    pb::ServiceSpec {
        name: SERVICE.to_owned(),
        task: Some(pb::TaskSpec { container: Some(container), ..Default::default() }),
        mode: Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 0 })),
        ports: vec![pb::PortConfig { target: 80, ..Default::default() }],
        ..Default::default()
    }
}

async fn examine(swarm: &Daemon, id: &[u8]) -> anyhow::Result<pb::NetworkReport> {
    let report = swarm.tunnels().get_network_report(pb::NetworkReportRequest { node: id.to_vec() }).await?.into_inner();
    ensure!(report.is_complete, "use the node: it has not received its networks; see `skep network doctor --all`");
    Ok(report)
}

async fn data_path_faults(
    swarm: &Daemon,
    id: &[u8],
    nodes: &[KnownNode],
    settled: Instant,
) -> anyhow::Result<Vec<String>> {
    let mut report = examine(swarm, id).await?;
    let is_at = |address: &str, is_up: bool| nodes.iter().any(|node| node.ip == address && node.is_up == is_up);
    report.paths.retain(|path| is_at(&path.address, true) || !is_at(&path.address, false));
    let mut found = faults(&report);
    if found.is_empty() {
        found.extend(fault_of_own_edge(swarm, id, nodes).await?);
    }
    let is_final = if found.is_empty() { !report.paths.is_empty() } else { Instant::now() > settled };
    ensure!(is_final, "test the connections: the node reaches no other one; see `skep network doctor --all`");
    Ok(found)
}

/// Returns why the edge of another node cannot pass requests to this one. Without a route, no edge runs.
async fn fault_of_own_edge(swarm: &Daemon, id: &[u8], nodes: &[KnownNode]) -> anyhow::Result<Option<String>> {
    let name = nodes.iter().find(|node| node.id == id).map(|node| edge_part_name(&node.data_path_ip));
    let peers = nodes.iter().rev().filter(|node| node.is_up && node.id != id).take(PEERS_MAX);
    let reports = try_join_all(peers.map(|node| examine(swarm, &node.id))).await?;
    let own = reports.into_iter().flat_map(|report| report.parts).filter(|part| name.as_ref() == Some(&part.name));
    Ok(own.map(|part| part.problem).find(|problem| !problem.is_empty()))
}

/// Tests the TCP ports between a node and all others, in both directions. Adds the faults to `found`.
async fn test_tcp_ports(swarm: &Daemon, id: &[u8], nodes: &[KnownNode], found: &mut Vec<anyhow::Error>) {
    let (own, peers): (Vec<&KnownNode>, Vec<&KnownNode>) =
        nodes.iter().filter(|node| node.is_up || node.id == id).partition(|node| node.id == id);
    for peers in peers.chunks(PEERS_MAX) {
        let outward = own.iter().map(|node| connect(swarm, node, peers));
        let inward = peers.iter().map(|node| connect(swarm, node, &own));
        let (mut answers, of_peers) = tokio::join!(join_all(outward), join_all(inward));
        answers.extend(of_peers);
        for (node, answer) in answers {
            match answer {
                Ok(reply) => found.extend(reply.blocked.iter().map(|to| blocked(node, to))),
                Err(error) => found.push(error),
            }
        }
    }
}

/// Lets a node connect to the TCP ports of other nodes, and wait for a connection from each of them.
async fn connect<'a>(
    swarm: &Daemon,
    node: &'a KnownNode,
    others: &[&KnownNode],
) -> (&'a KnownNode, anyhow::Result<pb::PortTestReply>) {
    let addresses = others.iter().flat_map(|other| [copy_address(other), manager_address(other)]).flatten().collect();
    let callers = u32::try_from(others.len()).unwrap_or(u32::MAX);
    let answer = swarm.tunnels().test_ports(pb::PortTest { node: node.id.clone(), addresses, callers }).await;
    (node, answer.map(tonic::Response::into_inner).map_err(Into::into))
}

fn copy_address(node: &KnownNode) -> Option<String> {
    Some(SocketAddr::new(node.ip.parse().ok()?, COPY_PORT).to_string())
}

fn manager_address(node: &KnownNode) -> Option<String> {
    node.manager.clone().filter(|address| address.parse::<SocketAddr>().is_ok())
}

fn blocked(from: &KnownNode, to: &str) -> anyhow::Error {
    let (ip, port) = to.rsplit_once(':').unwrap_or_default();
    anyhow!("reach {ip} on {port}/tcp from {}; allow this port between all nodes, in each firewall", from.ip)
}
