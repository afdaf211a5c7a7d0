//! Tests whether new nodes reach the other nodes.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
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

/// A new node tests [`COPY_PORT`] of at most this many nodes.
const PEERS_MAX: usize = 16;

/// The time in which all nodes learn of the port. Earlier faults are tested again.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// Tests the ports between each of these machines, which come with their node ids, and the other nodes.
pub(super) async fn test(swarm: &Daemon, added: &mut [(Login, Vec<u8>)], limit: Duration) -> anyhow::Result<()> {
    let nodes = until(limit, || nodes::list(swarm)).await?;
    if nodes.iter().filter(|node| node.is_up).count() < 2 {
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
        found.extend(test_copy_port(login, id, &nodes).await.err());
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

async fn data_path_faults(
    swarm: &Daemon,
    id: &[u8],
    nodes: &[KnownNode],
    settled: Instant,
) -> anyhow::Result<Vec<String>> {
    let mut report = nodes::examine(swarm, id).await?;
    let is_at = |address: &str, is_up: bool| nodes.iter().any(|node| node.ip == address && node.is_up == is_up);
    report.paths.retain(|path| is_at(&path.address, true) || !is_at(&path.address, false));
    let found = faults(&report);
    let is_final = if found.is_empty() { !report.paths.is_empty() } else { Instant::now() > settled };
    ensure!(is_final, "test the connections: the node reaches no other one; see `skep network doctor --all`");
    Ok(found)
}

async fn test_copy_port(login: &mut Login, id: &[u8], nodes: &[KnownNode]) -> anyhow::Result<()> {
    let peers = nodes.iter().rev().filter(|node| node.is_up && node.id != id).take(PEERS_MAX);
    let ips: Vec<String> = peers.filter_map(|node| Some(node.ip.parse::<IpAddr>().ok()?.to_string())).collect();
    let blocked = login.run(&format!("blocked {COPY_PORT} {}", ips.join(" "))).await?.replace('\n', ", ");
    ensure!(
        blocked.is_empty(),
        "reach {blocked} on {COPY_PORT}/tcp, so images and volumes cannot travel; allow this port between all nodes"
    );
    Ok(())
}
