//! Collects the images that the nodes need next: for updates, drains, deploys, moves and restores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::requests::Handover;
use skep_manager_swarm::successors::ImageNeeds;
use skep_manager_swarm::updates::is_unfinished;
use skep_proto::model::data_mark::DataId;
use skep_proto::model::stack::{StackContent, recorded_specs};
use skep_proto::model::{
    Availability, FailureAction, Moment, NodeId, ObjectKind, Revision, Service, ServiceId, ServiceSpec, TaskState,
};
use skep_proto::pb::{BackupJobKind, StackState};

use crate::releases::Trials;
use skep_manager_state::store::{Fetches, ImageSupply, State};

/// The needs of a service, and the service with the spec that has these images.
#[derive(Debug)]
pub(super) struct ImageWant {
    pub(super) service: Arc<Service>,
    pub(super) needs: ImageNeeds,
}

/// All needs of the swarm.
#[derive(Debug, Default)]
pub(super) struct ImageWants {
    pub(super) all: Vec<ImageWant>,
    /// For each stack that deploys: the number of its revision, and the services that this revision changes.
    stacks: BTreeMap<String, (u64, BTreeSet<ServiceId>)>,
}

impl ImageWants {
    pub(super) fn of(state: &State, fetches: &Fetches, now: Moment) -> Self {
        let drained = state.nodes().filter(|node| node.spec.availability == Availability::Drain);
        let leaving = drained.flat_map(|node| state.tasks_on(node.id)).filter(|task| task.is_live());
        let leaving: BTreeSet<ServiceId> = leaving.map(|task| task.service).collect();
        let may_stop = |service: &&Arc<Service>| {
            let task = &service.spec.task;
            let may_write =
                service.spec.mode.is_single() || task.is_single_writer() || !task.container.mounts.is_empty();
            let may_move = may_write && service.placement_status.last_move.is_some();
            let may_be_misplaced = task.is_single_writer() && !task.placement.constraints.is_empty();
            (is_unfinished(service) && service.revisions.len() > 1)
                || leaving.contains(&service.id)
                || may_move
                || may_be_misplaced
        };
        let mut changing = Vec::from_iter(state.services().filter(may_stop).cloned());
        let mut stacks = BTreeMap::new();
        for (object, stack) in state.objects(ObjectKind::Stack).filter_map(|object| state.stack(&object.spec.name)) {
            let Some(newest) = stack.revisions.last().filter(|it| it.state() == StackState::Deploying) else {
                continue;
            };
            changing.extend(deferred_services(state, stack));
            let counts = |service: &&Service| service.spec.update.failure_action != FailureAction::Continue;
            let changed = state.watched(stack).filter(counts).map(|service| service.id).collect();
            stacks.insert(object.spec.name.clone(), (newest.number, changed));
        }
        let own =
            changing.into_iter().map(|it| ImageWant { needs: ImageNeeds::of(state, &it, fetches, now), service: it });
        let moves = state.volume_moves().filter(|it| !it.has_ended()).map(Handover::Move);
        let restores = state.backup_jobs().filter(|job| job.kind() == BackupJobKind::Restore && !job.has_ended());
        let arriving = moves.chain(restores.map(Handover::Restore)).flat_map(|it| handover_wants(state, it));
        Self { all: own.chain(arriving).filter(|want| !want.needs.nodes.is_empty()).collect(), stacks }
    }

    /// Returns the supply of each stack that deploys, with the number of its revision.
    pub(super) fn stack_supplies(&self, fetches: &Fetches) -> BTreeMap<String, (u64, ImageSupply)> {
        let of_stack = |(name, (revision, changed)): (&String, &(u64, BTreeSet<ServiceId>))| {
            let wants = self.all.iter().filter(|want| changed.contains(&want.service.id));
            (name.clone(), (*revision, wants.map(|want| want.supply_in_deploy(fetches)).collect()))
        };
        self.stacks.iter().map(of_stack).collect()
    }
}

impl ImageWant {
    /// Also fails for a service that starts first, if no node gets its images. Other services must not stop for such a deploy.
    fn supply_in_deploy(&self, fetches: &Fetches) -> ImageSupply {
        let parts = Vec::from_iter(self.needs.nodes.keys().map(|node| fetches.on(self.needs.images, *node)));
        let has_none =
            !self.needs.run_somewhere && fetches.of(self.needs.images).all(|(_, supply)| *supply != ImageSupply::Ready);
        match if has_none { parts.into_iter().collect() } else { self.needs.supply(fetches) } {
            ImageSupply::Failed(node, why) => {
                ImageSupply::Failed(node, format!("service {} has failed: {why}", self.service.spec.name))
            }
            supply => supply,
        }
    }
}

/// Returns the services whose updates wait for others, as they will be after these updates.
fn deferred_services(state: &State, stack: &StackContent) -> Vec<Arc<Service>> {
    let newest = stack.revisions.last().filter(|_| !stack.rollout.deferred.is_empty());
    let updated = |spec| {
        let spec = ServiceSpec::try_from(spec).ok()?;
        let live = state.service_by_name(spec.name.as_str()).filter(|live| state.is_update_deferred(live))?;
        let mut next =
            Service { spec, spec_version: live.spec_version + 1, update_status: None, ..Service::clone(live) };
        let revision = Revision { task: next.spec.task.clone(), ports: live.ports.clone() };
        next.revisions.insert(next.spec_version, Arc::new(revision));
        Some(Arc::new(next))
    };
    newest.into_iter().flat_map(recorded_specs).filter_map(updated).collect()
}

/// Returns the services that a recovery would start on the node of a standby, each with that node.
pub(super) fn standby_services(state: &State) -> BTreeMap<(ServiceId, NodeId), &Arc<Service>> {
    let mut all = BTreeMap::new();
    for record in state.volume_backups() {
        let Some(node) = record.current_standby().and_then(|it| NodeId::from_bytes(&it.node).ok()) else { continue };
        let claims = state.claims().on_source(&record.source).filter(|it| it.mark.id == DataId::new(record.data_id));
        let services = claims.filter_map(|claim| state.service(state.claimant(claim)?.id));
        all.extend(services.map(|service| ((service.id, node), service)));
    }
    all
}

/// Returns the services whose tasks follow the data of a move or a restore.
fn users<'a>(state: &'a State, handover: Handover<'_>) -> Vec<&'a Arc<Service>> {
    match handover {
        Handover::Move(it) => state.tasks_of_move(it).iter().filter_map(|task| state.service(task.service)).collect(),
        Handover::Restore(job) => job.services.iter().filter_map(|name| state.service_by_name(name)).collect(),
    }
}

fn handover_wants(state: &State, handover: Handover<'_>) -> Vec<ImageWant> {
    let mut users = users(state, handover);
    users.retain(|service| state.tasks_of(service.id).any(|task| task.is_live()));
    let want = |it: &Arc<Service>| ImageWant {
        needs: ImageNeeds::on_node(state, it, handover.node()),
        service: Arc::clone(it),
    };
    users.into_iter().map(want).collect()
}

/// Returns whether the node of a move or a restore has the images of the services that still serve.
pub(crate) fn handover_supply(state: &State, handover: Handover<'_>, fetches: &Fetches) -> ImageSupply {
    let serves = |want: &ImageWant| {
        let mut running =
            state.tasks_of(want.service.id).filter(|it| it.is_live() && it.status.state == TaskState::Running);
        running.any(|task| task.node.and_then(|id| state.node(id)).is_some_and(|node| node.has_contact()))
    };
    handover_wants(state, handover).into_iter().filter(serves).map(|want| want.needs.supply(fetches)).collect()
}
