//! Services, tasks and nodes without the optional nesting of their messages, and their states in words.

use std::fmt::Debug;

pub use skep_api::json::id_text;
use skep_proto::model::stack::stack_of;
use skep_proto::pb::service_spec::Mode;
use skep_proto::pb::{self, Availability, NodeState, RunState, StackState, TaskState, UpdateState};

use crate::words::{Badge, Tone, now_ms, url};

/// A disk counts as almost full from this percentage.
const DISK_PERCENT_MAX: u64 = 90;

fn used_percent(disk: pb::DiskSpace) -> Option<u64> {
    disk.total_bytes.saturating_sub(disk.available_bytes).saturating_mul(100).checked_div(disk.total_bytes)
}

pub(crate) fn is_almost_full(disk: pb::DiskSpace) -> bool {
    used_percent(disk) >= Some(DISK_PERCENT_MAX)
}

/// Returns the name of an enum's value, such as "tcp".
pub fn word(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase()
}

/// Returns `SERVICE.SLOT`, or only the name of a global service.
pub fn task_name(service: &str, slot: u32) -> String {
    if slot == 0 { service.to_owned() } else { format!("{service}.{slot}") }
}

/// An update that leaves a service without a task is a problem after this time.
const STOP_FIRST_MS: u64 = 60_000;

/// An entry of the list of services, without optional parts.
#[derive(Debug)]
pub struct ServiceSummary {
    /// The spec, without its container.
    pub spec: pb::ServiceSpec,
    /// The container of its tasks.
    pub container: pb::ContainerSpec,
    /// The version of the spec.
    pub version: u64,
    /// The ports, with their assigned numbers.
    pub ports: Vec<pb::PortConfig>,
    /// The state of the last update.
    pub update: pb::UpdateStatus,
    /// The runs, if the service is a job.
    pub job: Option<pb::JobStatus>,
    /// Number of running tasks, or of the completed tasks of a job.
    pub ready: u32,
    /// Number of tasks that should be ready.
    pub desired: u32,
    /// The missing replicas have succeeded, and the restart policy does not start them again.
    pub is_done: bool,
    /// Its stack sleeps.
    pub is_asleep: bool,
    /// The warnings of the managers.
    pub warnings: Vec<String>,
    /// The notices about files that its tasks have left.
    pub left_files: Vec<String>,
    /// The notices about volumes that keep the files of an earlier release.
    pub old_files: Vec<String>,
    /// Its crashes, kills and refused connections.
    pub symptoms: Vec<pb::Symptom>,
}

impl From<pb::ServiceEntry> for ServiceSummary {
    fn from(entry: pb::ServiceEntry) -> Self {
        let service = entry.service.unwrap_or_default();
        let mut spec = service.spec.unwrap_or_default();
        let run = service.job_status.as_ref().map(|job| job.runs.last().map_or(0, |run| run.total));
        Self {
            container: spec.task.as_mut().and_then(|task| task.container.take()).unwrap_or_default(),
            spec,
            version: service.spec_version,
            ports: service.ports,
            update: service.update_status.unwrap_or_default(),
            job: service.job_status,
            ready: if run.is_some() { entry.completed } else { entry.running },
            desired: run.unwrap_or(entry.desired),
            warnings: entry.warnings,
            left_files: entry.left_files,
            old_files: entry.old_files,
            symptoms: entry.symptoms,
            is_done: false,
            is_asleep: entry.is_asleep,
        }
    }
}

impl ServiceSummary {
    /// Returns the name of its stack.
    pub fn stack(&self) -> Option<&str> {
        stack_of(&self.spec.labels)
    }

    /// Returns the spec with its container.
    pub fn whole_spec(&self) -> Option<skep_proto::model::ServiceSpec> {
        let mut whole = self.spec.clone();
        whole.task.get_or_insert_default().container = Some(self.container.clone());
        whole.try_into().ok()
    }

    /// Returns the run because of which the schedule skips its next time, unless that run ends before.
    pub fn blocking_run(&self) -> Option<&pb::JobRun> {
        let settings = self.spec.job.as_ref().filter(|it| it.schedule.is_some())?;
        let forbids = settings.concurrency() == pb::ConcurrencyPolicy::Forbid;
        self.last_run().filter(|run| forbids && run.state() == RunState::Running)
    }

    /// Returns the image without its digest.
    pub fn image(&self) -> &str {
        self.container.image.split('@').next().unwrap_or_default()
    }

    /// Returns the networks of its tasks.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        self.spec.task.iter().flat_map(|task| &task.networks).map(|attachment| attachment.network.as_str())
    }

    /// Returns the word for its mode.
    pub fn mode(&self) -> &'static str {
        match self.spec.mode {
            Some(Mode::Replicated(_)) | None => "Replicated",
            Some(Mode::Global(_)) => "Global",
            Some(Mode::ReplicatedJob(_)) => "Job",
            Some(Mode::GlobalJob(_)) => "Global job",
        }
    }

    pub(crate) fn may_be_done(&self) -> bool {
        let condition = self.spec.task.as_ref().and_then(|task| task.restart).unwrap_or_default().condition();
        let may_end = matches!(condition, pb::RestartCondition::None | pb::RestartCondition::OnFailure);
        may_end && self.job.is_none() && self.ready < self.desired
    }

    pub(crate) fn symptom(&self, kind: pb::SymptomKind) -> Option<&pb::Symptom> {
        self.symptoms.iter().find(|it| it.kind() == kind)
    }

    pub(crate) fn last_run(&self) -> Option<&pb::JobRun> {
        self.job.as_ref()?.runs.last()
    }

    /// Returns whether an update or a rollback is replacing tasks.
    pub fn is_updating(&self) -> bool {
        self.update.replaces && matches!(self.update.state(), UpdateState::Updating | UpdateState::RollbackStarted)
    }

    /// Returns whether an update has just stopped the tasks that were running, as its order demands.
    fn is_between_versions(&self) -> bool {
        self.is_updating()
            && self.update.state() == UpdateState::Updating
            && self.update.running > 0
            && now_ms() < self.update.started_at + STOP_FIRST_MS
    }

    /// Returns whether such an update or rollback has paused.
    pub fn is_paused(&self) -> bool {
        self.update.replaces && matches!(self.update.state(), UpdateState::Paused | UpdateState::RollbackPaused)
    }

    /// Returns the state that a list shows.
    pub fn state(&self) -> Badge {
        match self.ready {
            _ if self.job.is_some() => self.last_run().map_or(Badge(Tone::Idle, "Waiting"), run_state),
            _ if self.is_asleep => Badge(Tone::Idle, "Asleep"),
            _ if self.is_done => Badge(Tone::Good, if self.ready == 0 { "Complete" } else { "Running" }),
            0 if self.desired == 0 => Badge(Tone::Idle, "Stopped"),
            0 if !self.is_between_versions() => Badge(Tone::Bad, "Not running"),
            _ if self.is_paused() => Badge(Tone::Warning, "Update paused"),
            _ if self.is_updating() => Badge(Tone::Busy, "Updating"),
            ready if ready < self.desired => Badge(Tone::Warning, "Degraded"),
            _ if !self.symptoms.is_empty() => Badge(Tone::Warning, "Unstable"),
            _ => Badge(Tone::Good, "Running"),
        }
    }
}

impl Badge {
    /// Returns the badge for a part of a service. It is not green while the service has a symptom.
    pub fn beside(self, service: &str, services: &[ServiceSummary]) -> Self {
        let is_unstable = services.iter().any(|it| it.spec.name == service && !it.symptoms.is_empty());
        if self.0 == Tone::Good && is_unstable { Self(Tone::Warning, "Unstable") } else { self }
    }
}

/// Returns the state of a run of a job.
pub fn run_state(run: &pb::JobRun) -> Badge {
    match run.state() {
        RunState::Running if run.failures > 0 => Badge(Tone::Warning, "Retrying"),
        RunState::Running | RunState::Unspecified => Badge(Tone::Busy, "In progress"),
        RunState::Complete => Badge(Tone::Good, "Complete"),
        RunState::Failed => Badge(Tone::Bad, "Failed"),
        RunState::Replaced => Badge(Tone::Idle, "Replaced"),
    }
}

/// Returns the state of a revision of a stack.
pub fn revision_state(revision: &pb::StackRevision) -> Badge {
    match revision.shown_state() {
        StackState::Deploying => Badge(Tone::Busy, "Deploying"),
        StackState::Completed => Badge(Tone::Good, "Completed"),
        StackState::Failed => Badge(Tone::Bad, "Failed"),
        StackState::RolledBack => Badge(Tone::Warning, "Rolled back"),
        StackState::Replaced => Badge(Tone::Idle, "Replaced"),
    }
}

/// An entry of the list of tasks, without optional parts.
#[derive(Debug)]
pub struct TaskSummary {
    /// The id as text.
    pub id: String,
    /// The last report of its agent.
    pub status: pb::TaskStatus,
    /// The stored task.
    pub task: pb::Task,
    /// What the leader adds, such as names.
    pub entry: pb::TaskEntry,
}

impl From<pb::TaskEntry> for TaskSummary {
    fn from(mut entry: pb::TaskEntry) -> Self {
        let mut task = entry.task.take().unwrap_or_default();
        Self {
            id: id_text(&task.meta.take().unwrap_or_default().id),
            status: task.status.take().unwrap_or_default(),
            task,
            entry,
        }
    }
}

impl TaskSummary {
    /// Returns `SERVICE.SLOT`.
    pub fn name(&self) -> String {
        task_name(&self.entry.service_name, self.task.slot)
    }

    /// Returns the address of its page.
    pub fn url(&self) -> String {
        url("tasks", &self.id)
    }

    /// Returns the time of the last change of state, by the leader's clock if possible.
    pub fn changed_at(&self) -> u64 {
        if self.status.applied_at == 0 { self.status.at } else { self.status.applied_at }
    }

    fn is_unreachable(&self) -> bool {
        self.entry.node_down && self.status.state() <= TaskState::Running
    }

    /// Returns whether it runs on a node that is not down.
    pub fn runs(&self) -> bool {
        self.status.state() == TaskState::Running && !self.entry.node_down
    }

    /// Returns why the task does not run and what happens next, or an empty text.
    pub fn reason(&self) -> String {
        let lost = if self.is_unreachable() { "the managers have no contact with its node" } else { "" };
        let parts: Vec<&str> = [lost, self.status.error.trim_start_matches("task: "), &self.entry.next_step]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect();
        parts.join("; ")
    }

    /// Returns the state that a list shows.
    pub fn state(&self) -> Badge {
        match self.status.state() {
            _ if self.is_unreachable() => Badge(Tone::Warning, "Unknown"),
            TaskState::Complete => Badge(Tone::Idle, "Complete"),
            TaskState::Shutdown => Badge(Tone::Idle, "Shutdown"),
            TaskState::Orphaned => Badge(Tone::Idle, "Orphaned"),
            TaskState::Failed => Badge(Tone::Bad, "Failed"),
            TaskState::Rejected => Badge(Tone::Bad, "Rejected"),
            _ if self.task.desired() > pb::DesiredState::Running => Badge(Tone::Busy, "Stopping"),
            TaskState::Running => Badge(Tone::Good, "Running"),
            _ if !self.reason().is_empty() => Badge(Tone::Warning, "Waiting"),
            TaskState::New | TaskState::Pending => Badge(Tone::Busy, "Pending"),
            TaskState::Starting => Badge(Tone::Busy, "Starting"),
            TaskState::Assigned | TaskState::Accepted | TaskState::Preparing | TaskState::Ready => {
                Badge(Tone::Busy, "Preparing")
            }
        }
    }
}

/// An entry of the list of nodes, without optional parts.
#[derive(Debug, Default)]
pub struct NodeSummary {
    /// The id as text.
    pub id: String,
    /// It is a member of the Raft group.
    pub is_manager: bool,
    /// The TCP port of a manager.
    pub manager_port: Option<u16>,
    /// What users have set.
    pub spec: pb::NodeSpec,
    /// What its agent reports.
    pub description: pb::NodeDescription,
    /// Whether it is connected, and from where.
    pub status: pb::NodeStatus,
    /// What the leader adds, such as its disk.
    pub entry: pb::NodeEntry,
}

impl From<pb::NodeEntry> for NodeSummary {
    fn from(mut entry: pb::NodeEntry) -> Self {
        let node = entry.node.take().unwrap_or_default();
        Self {
            id: id_text(&node.meta.unwrap_or_default().id),
            is_manager: node.manager.is_some(),
            manager_port: node.manager.and_then(|it| it.address.rsplit_once(':')?.1.parse().ok()),
            spec: node.spec.unwrap_or_default(),
            description: node.description.unwrap_or_default(),
            status: node.status.unwrap_or_default(),
            entry,
        }
    }
}

impl NodeSummary {
    /// Returns its hostname.
    pub fn name(&self) -> &str {
        &self.description.hostname
    }

    /// Returns whether it is a manager that the leader cannot reach.
    pub fn is_lost_manager(&self) -> bool {
        self.is_manager && !self.entry.leader && !self.entry.reachable
    }

    /// Returns the word for its role.
    pub fn role(&self) -> &'static str {
        match self.is_manager {
            true if self.entry.leader => "Leader",
            true if self.is_lost_manager() => "Unreachable manager",
            true => "Manager",
            false => "Worker",
        }
    }

    /// Returns how full its disk is, if it has reported that.
    pub fn disk_percent(&self) -> Option<u64> {
        used_percent(self.entry.disk?)
    }

    /// Returns whether its disk is almost full.
    pub fn is_disk_full(&self) -> bool {
        self.entry.disk.is_some_and(is_almost_full)
    }

    /// Returns the state that a list shows.
    pub fn state(&self) -> Badge {
        match (self.status.state(), self.spec.availability()) {
            (NodeState::Down, _) if self.status.down_cause() == pb::DownCause::Left => Badge(Tone::Idle, "Left"),
            (NodeState::Down, _) => Badge(Tone::Bad, "Down"),
            (NodeState::Unknown | NodeState::Disconnected, _) => Badge(Tone::Warning, "Disconnected"),
            _ if !self.description.trouble.is_empty() => Badge(Tone::Bad, "Takes no tasks"),
            (_, Availability::Drain) => Badge(Tone::Idle, "Drain"),
            (_, Availability::Pause) => Badge(Tone::Idle, "Paused"),
            _ => Badge(Tone::Good, "Ready"),
        }
    }
}
