//! Access control tests. Each kind of caller calls every RPC of every proto file. The test fails if
//! an RPC is missing from the table in `lowest_caller`.
#![expect(clippy::disallowed_methods, reason = "a test: reads the proto files")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use skep_proto::model::{ClusterId, NodeId, NodeRole};
use skep_proto::pb;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::client::{NodeCredentials, World, signing_request};
use skep_manager_state::store::Change;
use skep_manager_swarm::ca::certificate::Root;
use skep_manager_swarm::ca::{Subject, sign_request};

/// The kinds of callers, from least to most privileged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CallerKind {
    /// A caller without a certificate.
    Anonymous,
    /// A manager with an expired certificate.
    Expired,
    /// A node whose certificate was signed by the same root, but for another cluster.
    OtherCluster,
    /// A manager that was removed a moment ago.
    Removed,
    /// A worker.
    Worker,
    /// A manager that was demoted. Its certificate has the manager role, but the node is a worker
    /// in the cluster state.
    Demoted,
    /// A worker that was promoted. Its certificate has the worker role, but the node is a manager
    /// in the cluster state.
    Promoted,
    /// A manager.
    Manager,
}

const ALL: [CallerKind; 8] = [
    CallerKind::Anonymous,
    CallerKind::Expired,
    CallerKind::OtherCluster,
    CallerKind::Removed,
    CallerKind::Worker,
    CallerKind::Demoted,
    CallerKind::Promoted,
    CallerKind::Manager,
];

/// Returns the least privileged kind of caller that may call an RPC. Returns `Some(None)` if the
/// RPC is not served on the TCP port, and `None` if the RPC is missing from this table.
fn lowest_caller(path: &str) -> Option<Option<CallerKind>> {
    let (service, method) = path.strip_prefix("/skep.v1.")?.split_once('/')?;
    Some(match (service, method) {
        ("Ca", "GetRoot" | "Join" | "Withdraw") => Some(CallerKind::Anonymous),
        ("Ca", "Renew") | ("Dispatcher", "Session") | ("NodeLinks", "OpenLink") => Some(CallerKind::Worker),
        // These calls concern only the calling node. They accept the worker role, so that a manager
        // that was just demoted can still ask about its membership.
        ("Membership", "Leave" | "Probe" | "GetRaftMembership" | "GetSeat") => Some(CallerKind::Worker),
        ("EdgeAgent" | "BackupHolders", _) => Some(CallerKind::Worker),
        ("Routes" | "Followers" | "History", _) => Some(CallerKind::Manager),
        ("Keeper", "ReportAbsence") | ("AuditIntake", "ReportAudit") => Some(CallerKind::Worker),
        ("TaskAccess" | "SecretImport" | "VolumeAgent" | "BackupAgent" | "ImageAgent", _) => Some(CallerKind::Worker),
        ("Tunnels" | "Volumes" | "Backups" | "ClusterImages", _) => Some(CallerKind::Manager),
        ("Control" | "Authority" | "Certificates" | "Rights", _) | ("Membership", "Join") => Some(CallerKind::Manager),
        // The manager in this test has no Raft service. The access rights of that service are
        // checked in its own tests.
        ("Automation" | "Local" | "NodeAgent" | "Raft" | "Rescue", _) => None,
        _ => return None,
    })
}

/// Returns the path of every RPC in the proto files.
fn rpc_paths() -> BTreeSet<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/skep/v1");
    let mut found = BTreeSet::new();
    for file in fs::read_dir(dir).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let mut service = String::new();
        for line in text.lines().map(str::trim_start) {
            if let Some(name) = line.strip_prefix("service ") {
                service = name.trim_end_matches(['{', ' ']).to_owned();
            } else if let Some((method, _)) = line.strip_prefix("rpc ").and_then(|rest| rest.split_once('(')) {
                found.insert(format!("/skep.v1.{service}/{method}"));
            }
        }
    }
    found
}

/// The only RPC that a removed node can still call. All other RPCs refuse such a node.
const SESSION: &str = "/skep.v1.Dispatcher/Session";

/// Calls the RPC with an empty message, and returns its status.
async fn call(channel: Channel, path: &str) -> Status {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let message = tonic::Request::new(tokio_stream::once(pb::Empty {}));
    let codec = ProstCodec::<pb::Empty, pb::Empty>::default();
    let answer = grpc.streaming(message, path.parse().unwrap(), codec).await;
    answer.err().unwrap_or_else(|| Status::ok(""))
}

fn manager_of_cluster(world: &World, node: NodeId, cluster: ClusterId) -> NodeCredentials {
    let (csr, key) = signing_request();
    let ours = world.store.read().cluster().cloned().unwrap();
    let subject = Subject { node, role: NodeRole::Manager, cluster };
    let certificate = sign_request(&Root::of(&ours), &csr, subject, skep_manager_state::sys::now()).unwrap();
    NodeCredentials { id: node, certificate, key }
}

async fn callers(world: &World) -> BTreeMap<CallerKind, Option<NodeCredentials>> {
    let (demoted, removed) =
        (world.join_with(world.manager_token()).await, world.join_with(world.manager_token()).await);
    let promoted = world.join().await;
    world.set_role(demoted.id, NodeRole::Worker).await;
    world.set_role(promoted.id, NodeRole::Manager).await;
    let if_version = world.store.read().node(removed.id).unwrap().meta.version;
    world.propose(vec![Change::RemoveNode { node: removed.id, if_version }]).await;
    BTreeMap::from([
        (CallerKind::Anonymous, None),
        (CallerKind::Expired, Some(world.with_expired_certificate(&world.first_manager()))),
        (CallerKind::OtherCluster, Some(manager_of_cluster(world, world.first_manager.node, ClusterId::new(1)))),
        (CallerKind::Removed, Some(removed)),
        (CallerKind::Worker, Some(world.join().await)),
        (CallerKind::Demoted, Some(demoted)),
        (CallerKind::Promoted, Some(promoted)),
        (CallerKind::Manager, Some(world.first_manager())),
    ])
}

#[tokio::test]
async fn every_rpc_accepts_only_its_allowed_callers() {
    let world = World::new(Duration::from_secs(60)).await;
    let callers = callers(&world).await;
    let rpc_paths = rpc_paths();
    assert!(rpc_paths.len() > 20 && rpc_paths.contains("/skep.v1.Control/RotateToken"), "{rpc_paths:?}");
    let mut failures = Vec::new();
    for kind in ALL {
        let mut channel = world.connect(callers[&kind].as_ref()).await;
        for (count, path) in (1..).zip(&rpc_paths) {
            // An anonymous connection is slowed down, and would reach the end of its life.
            if count % 16 == 0 {
                channel = world.connect(callers[&kind].as_ref()).await;
            }
            let Some(lowest_caller) = lowest_caller(path) else {
                panic!("{path} has no row in the table: add the callers that may use it")
            };
            let status = call(channel.clone(), path).await;
            let code = status.code();
            let has_reached_login = status.message().contains("the rule  does not exist");
            let is_expected = match lowest_caller {
                // A caller without a valid certificate must not learn which RPCs exist.
                None if kind == CallerKind::Anonymous => code == Code::Unauthenticated,
                None if kind == CallerKind::Expired => code == Code::PermissionDenied,
                None => code == Code::Unimplemented,
                // The caller is admitted, but an empty request names no rule.
                Some(lowest_caller) if kind >= lowest_caller && path == "/skep.v1.Rights/LogIn" => {
                    code == Code::Unauthenticated && has_reached_login
                }
                Some(lowest_caller)
                    if kind >= lowest_caller || (kind == CallerKind::Expired && path == "/skep.v1.Ca/Renew") =>
                {
                    !matches!(code, Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented)
                }
                // A removed node may open a session, because the session tells it about the
                // removal.
                Some(_) if kind == CallerKind::Removed && path == SESSION => code == Code::Ok,
                Some(_) if kind == CallerKind::Anonymous => code == Code::Unauthenticated && !has_reached_login,
                Some(_) => code == Code::PermissionDenied,
            };
            if !is_expected {
                failures.push(format!("{kind:?} {path}: {status:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(world.store.read().nodes().count(), 4, "the calls must not change the state");
}
