//! The platform's answers to the questions of the swarm: the gates of releases, the waits for snapshots, and the
//! moves and backup jobs of a node.

use std::net::IpAddr;
use std::sync::Arc;

use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{Moment, NodeId, NodeState, Service, ServiceId, VolumeMove};
use skep_proto::pb::{self, BackupJobKind};

use crate::backups::{StepData, standby_orders};
use crate::releases::Findings;
use crate::releases::Trials;
use skep_manager_state::store::{Release, State};
use skep_manager_swarm::data::mark_on;
use skep_manager_swarm::platform::{NodeOrders, PlatformRules, RulesChange, SharedRules};
use skep_manager_swarm::updates::ReleaseGate;

#[derive(Debug)]
struct Answers {
    /// What requests have shown about releases. `None` if no requests are judged.
    findings: Option<Findings>,
}

impl PlatformRules for Answers {
    fn gate(&self, state: &State, service: &Service) -> ReleaseGate {
        self.findings.as_ref().map(|findings| state.service_gate(service, findings)).unwrap_or_default()
    }

    fn snapshot_deadline(&self, state: &State, service: &Service, now: Moment) -> Option<Moment> {
        state.snapshot_wait(service, now).map(|wait| wait.until)
    }

    fn orders(&self, state: &State, node: NodeId) -> NodeOrders {
        let jobs = state.backup_jobs_on(node).map(|job| job_for_node(state, job)).collect();
        NodeOrders {
            moves: volume_orders(state, node),
            jobs: pb::BackupJobs { jobs, standbys: standby_orders(state, node) },
        }
    }
}

/// Returns the rules that follow from the state alone. No request judges a release by them.
#[must_use]
pub fn stored_rules() -> SharedRules {
    SharedRules(Arc::new(Answers { findings: None }))
}

/// Returns the rules with the newest findings, and the services whose findings differ from the `known` ones.
pub(crate) fn judged_rules(state: &State, known: &Findings, findings: Findings) -> RulesChange {
    let mut services: Vec<ServiceId> = Vec::new();
    for (release, _) in findings.iter().filter(|(release, finding)| known.get(release) != Some(finding)) {
        match release {
            Release::Service { id, .. } => services.push(*id),
            Release::Stack { name, .. } => services.extend(state.services_of_stack(name).map(|service| service.id)),
        }
    }
    RulesChange { rules: SharedRules(Arc::new(Answers { findings: Some(findings) })), services }
}

/// Returns the address at which a node takes data from other nodes.
pub(crate) fn transfer_address(state: &State, node: NodeId) -> Option<IpAddr> {
    let node = state.node(node)?;
    node.status.address.parse().ok().or_else(|| node.data_path_address()).map(|address| address.to_canonical())
}

/// Returns what a node must do. The orders do not change with the progress of a copy.
#[must_use]
pub fn volume_orders(state: &State, node: NodeId) -> pb::VolumeOrders {
    let order = |it: &VolumeMove| {
        let target = state.node(it.target);
        let plain = VolumeMove::new(it.id, it.source, it.target, it.volumes.clone());
        pb::VolumeOrder {
            state: Some((&VolumeMove { phase: it.phase, port: it.port, ..plain }).into()),
            target_name: target.map(|target| target.description.hostname.clone()).unwrap_or_default(),
            target_address: transfer_address(state, it.target).map(|address| address.to_string()).unwrap_or_default(),
        }
    };
    let moved = state.node(node).into_iter().flat_map(|node| &node.status.moved_volumes);
    pb::VolumeOrders {
        orders: state.volume_moves().filter(|it| it.occupies(node)).map(order).collect(),
        old_volumes: moved.filter(|(_, is_here)| !**is_here).map(|(name, _)| name.clone()).collect(),
    }
}

/// Returns a job as its node gets it. No job stores the known damage, so a node always gets the newest.
pub(crate) fn job_for_node(state: &State, job: &pb::BackupJob) -> pb::BackupJob {
    let mut sent = job.clone();
    for volume in &mut sent.volumes {
        volume.accepts_loss = job.kind() == BackupJobKind::Restore
            && job.attempt().is_none()
            && !replaces_files(state, job.node_id(), volume);
        let record = state.volume_backup(&volume.backup);
        for place in &mut volume.repositories {
            place.status = record.and_then(|it| it.status(place.target_name())).cloned();
        }
    }
    sent
}

/// Returns whether a restore replaces files that a node still has. An incomplete copy must not do that.
fn replaces_files(state: &State, own: NodeId, volume: &pb::BackupJobVolume) -> bool {
    state.nodes().filter(|node| node.status.state != NodeState::Down).any(|node| {
        let mark = mark_on(node, &volume.source).filter(|it| it.content != DataContent::Empty);
        mark.and_then(|it| it.id).is_some_and(|id| node.id == own || volume.replaced_ids.contains(&id.get()))
    })
}
