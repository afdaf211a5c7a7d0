//! Examines the connections of this machine to the other nodes.

use std::time::UNIX_EPOCH;

use skep_agent::network::NodeNetworks;
use skep_network::mesh::{Mesh, MeshPart, MeshRepair, PeerPath};
use skep_proto::model::moment::millis;
use skep_proto::pb;
use tonic::Status;

use super::edge_report;
use super::status::mesh_status;

/// Compares the network state in the kernel with the desired state, and sends test packets to the
/// other nodes.
///
/// # Errors
/// If test packets cannot be sent.
pub(crate) async fn examine(mesh: Mesh, networks: &NodeNetworks) -> Result<pb::NetworkReport, Status> {
    let examine_all = move || {
        mesh.examine().map(|mut report| {
            mesh.network().add_to_report(&mut report);
            report
        })
    };
    let (done, edge) = tokio::join!(tokio::task::spawn_blocking(examine_all), edge_report::examine(networks));
    let report = done.map_err(|_| Status::internal("examine the network: the call panicked"))?;
    let report = report.map_err(|error| mesh_status(&error))?;
    Ok(pb::NetworkReport {
        is_complete: report.is_complete,
        parts: report.parts.into_iter().map(part).chain(edge).collect(),
        repairs: report.repairs.into_iter().map(repair).collect(),
        paths: report.paths.iter().map(path).collect(),
    })
}

/// Returns this machine's network report for the leader. If the network check fails,
/// the report contains the error.
pub(crate) async fn report(mesh: Mesh, networks: &NodeNetworks) -> pb::NetworkReport {
    examine(mesh, networks).await.unwrap_or_else(|status| {
        let (name, problem) = ("test packets".to_owned(), status.message().to_owned());
        let parts = vec![pb::NetworkPart { name, problem, ..pb::NetworkPart::default() }];
        pb::NetworkReport { is_complete: true, parts, ..pb::NetworkReport::default() }
    })
}

fn part(MeshPart { name, network_id, wanted, found, problem }: MeshPart) -> pb::NetworkPart {
    let (network_id, problem) = (network_id.unwrap_or_default(), problem.unwrap_or_default());
    pb::NetworkPart { name, network_id, wanted: wanted as u64, found: found as u64, problem }
}

fn repair(MeshRepair { time, part, damage }: MeshRepair) -> pb::NetworkRepair {
    pb::NetworkRepair { time_ms: time.duration_since(UNIX_EPOCH).map_or(0, millis), part, damage }
}

fn path(path: &PeerPath) -> pb::NetworkPath {
    pb::NetworkPath {
        address: path.address.to_string(),
        port: path.port.into(),
        is_encrypted: path.is_encrypted,
        wanted_size: path.wanted_size,
        passed_size: path.passed_size,
    }
}
