//! Swarm commands on the local socket. This file converts the requests and resolves the addresses.
//! The [`membership`](crate::membership) executes the commands.

use skep_agent::executor::describe::describe_machine;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_agent::identity::client::JoinOptions;
use skep_manager::run::Manager;
use skep_manager::store::BackupReader;
use skep_proto::convert::ConvertError;
use skep_proto::model::{Availability, ClusterSpec, UnlockKey, UnlockKeyError};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::swarm_restore_request::Part;
use skep_runtime::{ContainerStatus, Runtime};
use tokio::time::{sleep, timeout};
use tonic::{Status, Streaming};

use super::status::{invalid, membership_status};
use crate::address;
use crate::address::{NodeAddresses, candidates};
use crate::membership::{InitOptions, Membership, RestoreOptions};

/// After this time, a join ends without its warning about NAT.
const NAT_CHECK_TIME_MAX: Duration = Duration::from_secs(5);

/// Creates a swarm, or makes this manager the only manager of its swarm.
pub(crate) async fn init(
    membership: &Arc<Membership>,
    request: pb::SwarmInitRequest,
) -> Result<pb::SwarmInitReply, Status> {
    let (advertise_addr, lost_managers) = if request.force_new_cluster {
        if !request.data_path_addr.is_empty() {
            return Err(Status::invalid_argument(
                "failed to change the data path address: a node keeps it until it leaves the swarm; omit --data-path-addr",
            ));
        }
        let forced = membership.force_new_cluster(&request.listen_addr, &request.advertise_addr).await;
        let sole_manager = forced.map_err(|e| membership_status(&e))?;
        (sole_manager.advertise, sole_manager.lost_managers)
    } else {
        let options = init_options(&request)?;
        let advertise = options.advertise.to_string();
        membership.init(options).await.map_err(|e| membership_status(&e))?;
        (advertise, Vec::new())
    };
    Ok(reply(membership, advertise_addr, lost_managers).await)
}

/// Returns the reply for a machine that has become the only manager of a swarm.
async fn reply(membership: &Membership, advertise_addr: String, lost_managers: Vec<String>) -> pb::SwarmInitReply {
    let info = membership.info().await;
    let node_id = if info.swarm() == pb::SwarmState::Active { info.node_id } else { Vec::new() };
    let worker_token = membership.read_manager(Manager::worker_token).await.flatten().unwrap_or_default();
    let unlock_key = membership.read_manager(|manager| manager.store().read().cluster()?.lock.key.clone()).await;
    let unlock_key = unlock_key.flatten().map(|key| key.to_string()).unwrap_or_default();
    pb::SwarmInitReply { node_id, worker_token, advertise_addr, unlock_key, lost_managers }
}

fn init_options(request: &pb::SwarmInitRequest) -> Result<InitOptions, Status> {
    let listen = address::listen(&request.listen_addr).map_err(|e| membership_status(&e))?;
    let advertise = candidates().and_then(|all| address::advertise(&request.advertise_addr, listen, &all));
    Ok(InitOptions {
        listen,
        advertise: advertise.map_err(|e| membership_status(&e))?,
        data_path: data_path(&request.data_path_addr)?,
        availability: availability(request.availability())?,
        spec: cluster_spec(request).map_err(|e| invalid(&e))?,
    })
}

/// Returns the default cluster settings with the requested changes. The result is validated like
/// any spec from a client.
fn cluster_spec(request: &pb::SwarmInitRequest) -> Result<ClusterSpec, ConvertError> {
    let mut spec = pb::ClusterSpec::from(&ClusterSpec::default());
    if request.has_task_history_limit {
        spec.task_history_limit = request.task_history_limit;
    }
    if request.heartbeat_ms != 0 {
        spec.heartbeat_ms = request.heartbeat_ms;
    }
    if request.certificate_life_ms != 0 {
        spec.certificate_life_ms = request.certificate_life_ms;
    }
    (spec.raft_heartbeat_ms, spec.raft_election_ms) = (request.raft_heartbeat_ms, request.raft_election_ms);
    spec.autolock = request.autolock;
    spec.daemon_grace_ms = request.daemon_grace_ms;
    spec.force_rotate = request.force_rotate;
    (spec.snapshot_interval, spec.kept_entries) = (request.snapshot_interval, request.kept_entries);
    spec.address_pools.clone_from(&request.address_pools);
    (spec.subnet_bits, spec.data_path_port) = (request.subnet_bits, request.data_path_port);
    spec.try_into()
}

/// Joins a swarm.
pub(crate) async fn join(membership: &Membership, request: pb::SwarmJoinRequest) -> Result<pb::SwarmJoinReply, Status> {
    let listen = address::listen(&request.listen_addr).map_err(|e| membership_status(&e))?;
    let advertise = match request.advertise_addr.as_str() {
        // Leave the address empty, so that the manager uses the source address of the connection.
        // That is more reliable than a guess by this node.
        "" => String::new(),
        asked => candidates()
            .and_then(|all| address::advertise(asked, listen, &all))
            .map(|address| address.ip().to_string())
            .map_err(|e| membership_status(&e))?,
    };
    let remote = address::remote(&request.remote).map_err(|e| membership_status(&e))?;
    let options = JoinOptions {
        availability: availability(request.availability())?,
        description: membership.description().await.map_err(|e| membership_status(&e))?,
        ..membership.join_options(&remote, &request.token).await.map_err(|e| membership_status(&e))?
    };
    if let Some(met) = membership.reconnect(&options).await {
        let identity = met.map_err(|e| membership_status(&e))?;
        let (node_id, role) = (identity.node.to_bytes(), pb::NodeRole::from(identity.role).into());
        return Ok(pb::SwarmJoinReply { node_id, role, already_member: true, warnings: Vec::new() });
    }
    let advertised = advertise.parse().ok();
    let addresses = NodeAddresses { listen, advertise, data_path: data_path(&request.data_path_addr)? };
    let identity = membership.join(addresses, options).await.map_err(|e| membership_status(&e))?;
    Ok(pb::SwarmJoinReply {
        node_id: identity.node.to_bytes(),
        role: pb::NodeRole::from(identity.role).into(),
        already_member: false,
        warnings: Vec::from_iter(timeout(NAT_CHECK_TIME_MAX, check_nat(membership, advertised)).await.ok().flatten()),
    })
}

/// Asks the manager of the new session how it sees this node.
async fn check_nat(membership: &Membership, advertised: Option<IpAddr>) -> Option<String> {
    let channel = loop {
        match membership.config().tasks.networks.manager_channel() {
            Some(channel) => break channel,
            None => sleep(Duration::from_millis(5)).await,
        }
    };
    let reply = CaClient::new(channel).get_root(pb::GetRootRequest {}).await.ok()?.into_inner();
    let warning = address::nat_warning(reply.caller_address.parse().ok()?, advertised, &candidates().ok()?)?;
    tracing::warn!(warning, "this node is behind NAT");
    Some(warning)
}

fn data_path(asked: &str) -> Result<Option<IpAddr>, Status> {
    let address = || candidates().and_then(|all| address::data_path(asked, &all));
    (!asked.is_empty()).then(address).transpose().map_err(|e| membership_status(&e))
}

fn availability(wire: pb::Availability) -> Result<Availability, Status> {
    match wire {
        pb::Availability::Unspecified => Ok(Availability::Active),
        other => Availability::try_from(other).map_err(|e| invalid(&e)),
    }
}

/// Leaves the swarm.
pub(crate) async fn leave(
    membership: &Arc<Membership>,
    request: pb::SwarmLeaveRequest,
) -> Result<pb::SwarmLeaveReply, Status> {
    let membership = membership.clone();
    // A client that gives up while the tasks stop must not leave the node half in the swarm.
    let left = tokio::spawn(async move { membership.leave(request.force).await }).await;
    let warnings = left.unwrap_or_else(|error| Err(error.into())).map_err(|e| membership_status(&e))?;
    Ok(pb::SwarmLeaveReply { warning: warnings.join("\n") })
}

/// Unlocks the manager of this node.
pub(crate) async fn unlock(
    membership: &Arc<Membership>,
    request: pb::SwarmUnlockRequest,
) -> Result<pb::SwarmUnlockReply, Status> {
    let key: UnlockKey = request.key.parse().map_err(|e: UnlockKeyError| invalid(&e))?;
    membership.unlock(&key).await.map_err(|e| membership_status(&e))?;
    Ok(pb::SwarmUnlockReply {})
}

/// Restores a swarm from a backup, which the client sends in several messages. The restore starts
/// only when the backup is complete.
pub(crate) async fn restore(
    membership: &Membership,
    mut parts: Streaming<pb::SwarmRestoreRequest>,
) -> Result<pb::SwarmInitReply, Status> {
    membership.require_free().await.map_err(|e| membership_status(&e))?;
    let Some(Part::Options(options)) = next_part(&mut parts).await? else {
        return Err(Status::invalid_argument(
            "failed to restore: the first message of the request must contain the options",
        ));
    };
    let options = restore_options(&options)?;
    let mut backup = BackupReader::default();
    while let Some(part) = next_part(&mut parts).await? {
        let Part::Backup(part) = part else {
            return Err(Status::invalid_argument("failed to restore: the request contains the options twice"));
        };
        backup.add(part).map_err(|e| invalid(&e))?;
    }
    let state = backup.finish().map_err(|e| invalid(&e))?;
    let sole_manager = membership.restore(options, state).await.map_err(|e| membership_status(&e))?;
    Ok(reply(membership, sole_manager.advertise, sole_manager.lost_managers).await)
}

async fn next_part(parts: &mut Streaming<pb::SwarmRestoreRequest>) -> Result<Option<Part>, Status> {
    Ok(parts.message().await?.and_then(|request| request.part))
}

pub(crate) fn restore_options(options: &pb::RestoreOptions) -> Result<RestoreOptions, Status> {
    let listen = address::listen(&options.listen_addr).map_err(|e| membership_status(&e))?;
    let advertise = candidates().and_then(|all| address::advertise(&options.advertise_addr, listen, &all));
    Ok(RestoreOptions {
        listen,
        advertise: advertise.map_err(|e| membership_status(&e))?,
        availability: availability(options.availability())?,
        force: options.force,
    })
}

/// Describes only the node's name and its place in the swarm, for a caller with a token.
pub(crate) async fn limited_info(membership: &Membership) -> pb::InfoReply {
    pb::InfoReply {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: crate::COMMIT.get().cloned().unwrap_or_default(),
        hostname: membership.config().hostname.clone(),
        platform: pb::NodeDescription::from(&describe_machine().unwrap_or_default()).platform,
        unlock_key_id: String::new(),
        history: None,
        ..membership.info().await
    }
}

/// Returns the information about this daemon for `skep info`.
pub(crate) async fn info(membership: &Membership, runtime: &Runtime) -> pb::InfoReply {
    let config = membership.config();
    let description = describe_machine().unwrap_or_default();
    let containers = runtime.list();
    let running = containers.iter().filter(|info| info.status == ContainerStatus::Running).count();
    let mut swarm = membership.info().await;
    if swarm.swarm() == pb::SwarmState::Active && swarm.address.is_empty() {
        swarm.address = route_to_managers(&swarm.managers);
    }
    pb::InfoReply {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: crate::COMMIT.get().cloned().unwrap_or_default(),
        hostname: config.hostname.clone(),
        pid: std::process::id().into(),
        data_dir: config.data_dir.display().to_string(),
        resources: Some(description.resources.into()),
        platform: pb::NodeDescription::from(&description).platform,
        kernel: skep_runtime::kernel::release(),
        operating_system: operating_system(),
        containers_running: count(running),
        containers_stopped: count(containers.len() - running),
        images: count(runtime.images().list().len()),
        cgroup_version: runtime.cgroup_version().to_owned(),
        log_driver: config.containers.default_log().shown_driver().to_owned(),
        labels: config.labels.clone(),
        warnings: runtime.warnings().into_iter().chain(swarm.warnings).collect(),
        ..swarm
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the name of the Linux distribution.
fn operating_system() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

/// Returns the source address that this machine uses to reach one of the managers. Returns an empty
/// string if there is no route. Sends no packet.
fn route_to_managers(managers: &[String]) -> String {
    let address = |manager: &String| address::route_source(manager).ok().map(|found| found.to_string());
    managers.iter().find_map(address).unwrap_or_default()
}
