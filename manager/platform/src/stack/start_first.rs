//! Chooses the update order of the services whose files set none, and announces outages.
//!
//! The choice is stored in the spec like an order from the files. So the orchestrator needs no rule
//! of its own, and `service inspect` shows the order that applies.

use std::path::Path;

use skep_proto::model::cache::cache_label;
use skep_proto::model::container::CONTAINER_PREFIX;
use skep_proto::model::data::is_system_path;
use skep_proto::model::{HealthTest, Mode, Mount, PublishMode, Service, ServiceSpec, Task, TaskSpec, TaskState};
use skep_proto::pb;

use super::draft::StackDraft;
use skep_manager_state::store::State;
use skep_manager_swarm::data::DataView;
use skep_manager_swarm::data::overlap::holds_state;

const START_FIRST: &str = "`deploy: {update_config: {order: start-first}}`";
const STOP_FIRST: &str = "`deploy: {update_config: {order: stop-first}}`";

/// The reason why the old task of a service stops before the new one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopFirstReason<'a> {
    /// The service is a job, or its tasks must never run twice.
    SingleTask,
    /// The tasks can write to the mount with this target.
    Data(&'a str),
    /// The mount with this target holds the files of a server, for which no advice applies.
    Database(&'a str),
    /// The tasks pass an anonymous volume at this path on.
    Anonymous(&'a str),
    ImageVolume,
    HostPort,
    Device,
    UnknownImage,
    NoReadiness,
}

impl StopFirstReason<'_> {
    /// Returns the reason and the advice, to follow the word "because".
    fn explain(self) -> String {
        let accept = format!("write {STOP_FIRST} to accept this");
        match self {
            Self::SingleTask => format!("its tasks must never run twice; {accept}"),
            Self::Data(target) => format!(
                "it can write to {}; add `:ro` if it only reads there, or write {START_FIRST} if two tasks may write \
                 at once (never for a database)",
                target.escape_debug()
            ),
            Self::Database(target) => format!("it keeps its data in {}", target.escape_debug()),
            Self::Anonymous(target) => format!(
                "its tasks pass the volume at {} on; if each may start with the files of the image, add \
                 `{}: \"true\"` to `deploy.labels`, or else {accept}",
                target.escape_debug(),
                cache_label(target).escape_debug()
            ),
            Self::ImageVolume => {
                format!("its image has a VOLUME; mount a tmpfs there if the files are of no value, or {accept}")
            }
            Self::HostPort => format!("it uses ports of its node; publish them like \"8080:80\" instead, or {accept}"),
            Self::Device => format!("it uses a device; write {START_FIRST} if two tasks may share it"),
            Self::UnknownImage => {
                format!("its image could not be checked for a VOLUME; write {START_FIRST} if it keeps no data")
            }
            Self::NoReadiness => {
                format!("nothing shows when a new task is ready; add a `healthcheck`, or write {START_FIRST}")
            }
        }
    }
}

/// Returns what two tasks of this spec could not share.
fn conflict(spec: &ServiceSpec) -> Option<StopFirstReason<'_>> {
    // Compose files often mount Docker's socket and the time zone without `:ro`.
    let is_harmless = |mount: &Mount| {
        let path = Path::new(&mount.source);
        let is_system =
            is_system_path(path) && (path.starts_with("/etc") || path.extension().is_some_and(|it| it == "sock"));
        is_system || (spec.settings().is_cache(&mount.target) && !holds_state(spec, &mount.target))
    };
    let task = &spec.task;
    let shares_network =
        task.networks.iter().any(|it| it.network == "host" || it.network.starts_with(CONTAINER_PREFIX));
    if spec.mode.is_job() || task.is_single_writer() {
        Some(StopFirstReason::SingleTask)
    } else if let Some(mount) = task.writable_mounts().find(|mount| !is_harmless(mount)) {
        let is_server = holds_state(spec, &mount.target) && !is_system_path(Path::new(&mount.source));
        Some(match &mount.target {
            target if is_server => StopFirstReason::Database(target),
            target if mount.source.is_empty() => StopFirstReason::Anonymous(target),
            target => StopFirstReason::Data(target),
        })
    } else if shares_network || spec.ports.iter().any(|port| port.mode == PublishMode::Host) {
        Some(StopFirstReason::HostPort)
    } else if !task.container.privileges.devices.is_empty() {
        Some(StopFirstReason::Device)
    } else {
        None
    }
}

/// Returns why a service must stop first, or `None` if it can start first.
fn reason_to_stop_first<'a>(
    state: &State,
    spec: &'a ServiceSpec,
    image: Option<pb::ImageTraits>,
    live: Option<&Service>,
) -> Option<StopFirstReason<'a>> {
    if let Some(conflict) = conflict(spec) {
        return Some(conflict);
    }
    // A slow registry must not change the order. Tasks that start first have no data to pass on.
    let starts_first = live.is_some_and(|live| live.spec.update.start_first);
    let has_check = match spec.task.container.health.test {
        HealthTest::Inherit => image.map_or(starts_first, |image| image.has_health_check),
        HealthTest::None => false,
        HealthTest::Command(_) | HealthTest::Shell(_) => true,
    };
    // The next image may lack a `VOLUME` that stays mounted.
    let keeps_volume = live.is_some_and(|live| !DataView::of_spec(state, live.id, spec).image_volumes().is_empty());
    match image {
        _ if keeps_volume && spec.mode.is_single() => Some(StopFirstReason::ImageVolume),
        Some(image) if image.has_unmounted_volume => Some(StopFirstReason::ImageVolume),
        _ if !has_check && spec.ports.is_empty() && spec.routes.is_empty() => Some(StopFirstReason::NoReadiness),
        None if !starts_first => Some(StopFirstReason::UnknownImage),
        _ => None,
    }
}

/// Returns whether `spec` replaces a running task of the service.
fn replaces_running_task(state: &State, live: &Service, spec: &ServiceSpec) -> bool {
    let is_replaced = |task: &Task| {
        let Some(revision) = live.revision_of(task) else { return true };
        let placement = spec.task.placement.clone();
        let may_stay = task.node.and_then(|id| state.node(id)).is_some_and(|node| placement.allows(node));
        !may_stay
            || live.spec.ports != spec.ports
            || *spec.task != TaskSpec { placement, ..TaskSpec::clone(&revision.task) }
    };
    state.tasks_of(live.id).filter(|task| task.is_live() && task.status.state == TaskState::Running).any(is_replaced)
}

impl StackDraft<'_> {
    /// Sets the orders that the request leaves open. A rollback follows the order of updates.
    pub(super) fn choose_orders(&self, spec: &mut ServiceSpec, request: &pb::DeployStackRequest) {
        let Some(open) = request.open_orders.get(spec.name.as_str()) else { return };
        let live = self.live.get(&spec.name.folded()).copied();
        // The default alone changes no service.
        if live.is_some_and(|live| live.spec == *spec) {
            return;
        }
        if open.update {
            spec.update.start_first = reason_to_stop_first(self.state, spec, open.image, live).is_none();
        }
        if open.rollback {
            spec.rollback.start_first = spec.update.start_first;
        }
    }

    /// Lets a service that starts first also return in this order to a revision that stopped first.
    /// Such a revision may come from `docker stack deploy`, or from an older version of Skep.
    pub(super) fn keep_start_first(&self, spec: &mut ServiceSpec, target: &pb::StackRevision) {
        let Some(live) = self.live.get(&spec.name.folded()).map(|live| &live.spec) else { return };
        let is_repeated = self.newest().is_some_and(|newest| newest.restores == target.number);
        let starts_first = live.update.start_first && live.rollback.start_first;
        if starts_first && (live.task != spec.task || is_repeated) && conflict(spec).is_none() {
            spec.update.start_first = true;
            spec.rollback.start_first = true;
        }
    }

    /// Adds a notice to each update that stops running tasks first, unless the files ask for that.
    pub(super) fn announce_outages(&mut self, request: &pb::DeployStackRequest) {
        for (service, notice, is_due) in
            Vec::from_iter(self.wanted.values().filter_map(|(_, spec)| self.outage(spec, request)))
        {
            self.notice_once(&service, &notice, is_due);
        }
    }

    /// Adds a notice for each single replica that a rollback stops first.
    pub(super) fn announce_rollback_outages(&mut self) {
        let mut names = Vec::new();
        for (id, spec) in self.wanted.values() {
            let stops_first = spec.mode == Mode::Replicated { replicas: 1 } && !spec.update.start_first;
            if stops_first && self.state.service(*id).is_some_and(|live| replaces_running_task(self.state, live, spec))
            {
                names.push(spec.name.to_string());
            }
        }
        for name in names {
            self.notice_for(&name, &format!("service {name} will be away during its rollback, because it stops first"));
        }
    }

    /// Returns the name of a service that is away during its updates, the notice, and whether this deploy has such
    /// an update. Several replicas stay available, unless all are updated at once.
    fn outage(&self, spec: &ServiceSpec, request: &pb::DeployStackRequest) -> Option<(String, String, bool)> {
        let open = request.open_orders.get(spec.name.as_str()).filter(|open| open.update)?;
        let live = *self.live.get(&spec.name.folded())?;
        let subject = match spec.mode {
            Mode::Replicated { replicas: 1 } => "service",
            Mode::Replicated { replicas: 2.. } if spec.update.parallelism == 0 => "service",
            Mode::Global => "each task of service",
            _ => return None,
        };
        let reason = reason_to_stop_first(self.state, spec, open.image, Some(live))
            .filter(|_| !spec.settings().has_only_caches())?;
        let notice = format!("{subject} {} will be away during its update, because {}", spec.name, reason.explain());
        let is_update =
            |step: &pb::StackStep| step.name == spec.name.as_str() && step.action() == pb::StackAction::Update;
        let is_due = self.plan.steps.iter().any(is_update) && replaces_running_task(self.state, live, spec);
        Some((spec.name.to_string(), notice, is_due))
    }
}
