//! The specification of a service: the settings that a user has chosen.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use super::autoscale::Autoscale;
pub use super::container::{ContainerSpec, STOP_GRACE_DEFAULT};
use super::disconnect::OnDisconnect;
use super::job::JobSettings;
use super::name::ServiceName;
use super::network::{EndpointMode, NetworkAttachment};
use super::placement::{GenericResource, Placement};
use super::rollout::{DEADLINE_DEFAULT, FailureAction, FailureRatio, RESTART_MAX_DELAY_DEFAULT};

/// All settings of a service that a user can change.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceSpec {
    /// Name of the service. It never changes.
    pub name: ServiceName,
    /// Labels of the service, not of its containers.
    pub labels: BTreeMap<String, String>,
    /// Specification of the service's tasks.
    pub task: SharedTaskSpec,
    /// The mode, which determines the number of tasks. An update can change the task counts, but
    /// cannot switch to another mode.
    pub mode: Mode,
    /// Limits and schedule of a job. If the service is not a job, this field has its default value.
    pub job: JobSettings,
    /// Published ports.
    pub ports: Vec<PortConfig>,
    /// The hosts and paths whose HTTP requests lead to the service.
    pub routes: Vec<crate::pb::HttpRoute>,
    /// Decides which addresses DNS returns for the service's name on overlay networks.
    pub endpoint_mode: EndpointMode,
    /// How tasks are replaced after a spec change.
    pub update: UpdateConfig,
    /// How tasks are replaced when the service is rolled back to this spec.
    pub rollback: UpdateConfig,
    /// Settings of the autoscaler, which chooses the number of replicas.
    pub autoscale: Option<Autoscale>,
    /// Minimum number of tasks that must keep running during a planned move of tasks, such as a
    /// drain.
    pub min_available: MinAvailable,
}

/// Minimum number of tasks that must keep running during a planned move of tasks, such as a drain.
/// The minimum applies only to replicated services, and has no effect when a node fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MinAvailable {
    /// A fixed number of tasks. Zero means no minimum.
    Tasks(u32),
    /// Percentage of the replicas, rounded up.
    Percent(u32),
}

impl Default for MinAvailable {
    fn default() -> Self {
        Self::Tasks(0)
    }
}

impl MinAvailable {
    /// Returns the minimum number of tasks for this number of replicas. The result is never more
    /// than `replicas`.
    #[must_use]
    pub fn of(self, replicas: u32) -> u32 {
        match self {
            Self::Tasks(tasks) => tasks.min(replicas),
            Self::Percent(percent) => {
                let exact = (u64::from(replicas) * u64::from(percent)).div_ceil(100);
                u32::try_from(exact).unwrap_or(u32::MAX).min(replicas)
            }
        }
    }

    /// Returns the minimum during an update. It leaves one replica free, because the update could never begin
    /// otherwise.
    #[must_use]
    pub fn in_update(self, replicas: u32) -> u32 {
        self.of(replicas).min(replicas.saturating_sub(1))
    }
}

/// The service mode, which determines the number of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A fixed number of tasks, on any suitable nodes.
    Replicated {
        /// Number of tasks.
        replicas: u32,
    },
    /// One task on each suitable node.
    Global,
    /// A fixed number of tasks, each of which runs until it succeeds.
    ReplicatedJob {
        /// Maximum number of tasks that are active at the same time in one run of the job. Zero
        /// means no limit.
        max_concurrent: u32,
        /// Number of tasks that must succeed.
        total_completions: u32,
    },
    /// One task on each suitable node. Each task runs until it succeeds.
    GlobalJob,
}

/// Specification of a task: its container, its placement, and its restart policy. Tasks refer to
/// this specification by service and spec version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TaskSpec {
    /// The container.
    pub container: ContainerSpec,
    /// The networks of the container. If the list is empty, the node's default bridge is used.
    pub networks: Vec<NetworkAttachment>,
    /// Resource limits that the kernel enforces. Zero means no limit.
    pub limits: Resources,
    /// Resources that the scheduler reserves for the task.
    pub reservations: Resources,
    /// Countable resources that the scheduler reserves for the task, such as GPUs.
    pub generic_reservations: Vec<GenericResource>,
    /// Whether and when an ended task is replaced.
    pub restart: RestartPolicy,
    /// Nodes on which the task may run.
    pub placement: Placement,
    /// A counter that a user changes to force an update. If the value changes, all tasks are
    /// replaced, even if nothing else has changed.
    pub force_update: u64,
    /// What happens to the task when its node loses contact with the managers.
    pub on_disconnect: OnDisconnect,
}

impl TaskSpec {
    /// Returns whether two tasks of one slot must never run at the same time, even if the network
    /// fails.
    #[must_use]
    pub fn is_single_writer(&self) -> bool {
        self.on_disconnect != OnDisconnect::Keep
    }

    /// Returns the fencing delay: the time after which the task is guaranteed to have stopped if
    /// its node loses contact with the managers. Returns `None` if the task keeps running on a
    /// disconnected node.
    #[must_use]
    pub fn fence(&self) -> Option<Duration> {
        self.on_disconnect.fence(self.container.stop_grace)
    }
}

/// A [`TaskSpec`] that is cheap to move and to clone (copy-on-write). A task spec is larger than a
/// kilobyte, and it is often identical in the specs and revisions of a service.
#[derive(Clone, Default)]
pub struct SharedTaskSpec(Arc<TaskSpec>);

impl From<TaskSpec> for SharedTaskSpec {
    fn from(spec: TaskSpec) -> Self {
        Self(Arc::new(spec))
    }
}

impl Deref for SharedTaskSpec {
    type Target = TaskSpec;

    fn deref(&self) -> &TaskSpec {
        &self.0
    }
}

impl DerefMut for SharedTaskSpec {
    fn deref_mut(&mut self) -> &mut TaskSpec {
        Arc::make_mut(&mut self.0)
    }
}

impl PartialEq for SharedTaskSpec {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl fmt::Debug for SharedTaskSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Amounts of CPU, memory and processes. This type is used for limits, for reservations, and for
/// the resources of a node. In a limit or reservation, zero means that none is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU time, in billionths of one CPU.
    pub nano_cpus: u64,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Number of processes and threads. Only used in limits.
    pub pids: u64,
}

/// Whether and when an ended task is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Which kinds of exit cause a restart.
    pub condition: RestartCondition,
    /// Delay before the replacement starts. The delay doubles with each consecutive failure.
    pub delay: Duration,
    /// Upper limit for the growing restart delay.
    pub max_delay: Duration,
    /// Maximum number of restarts per slot and spec version. If `None`, there is no limit.
    pub max_attempts: Option<u32>,
    /// Time after which a restart no longer counts towards `max_attempts`. If `None`, all restarts
    /// count.
    pub window: Option<Duration>,
}

/// Docker's default restart delay.
pub(crate) const RESTART_DELAY_DEFAULT: Duration = Duration::from_secs(5);

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: RESTART_DELAY_DEFAULT,
            max_delay: RESTART_MAX_DELAY_DEFAULT,
            max_attempts: None,
            window: None,
        }
    }
}

/// Decides which kinds of exit cause a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartCondition {
    /// No restart.
    None,
    /// Restart after a non-zero exit code or a failed start.
    OnFailure,
    /// Restart after every exit, even with exit code 0.
    Any,
}

/// A published port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortConfig {
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port in the container. Never 0.
    pub target: u16,
    /// Port outside the container. In a spec, zero means "choose automatically". The allocator then
    /// chooses the port in ingress mode, and the node chooses it in host mode.
    pub published: u16,
    /// Nodes that accept connections to the port.
    pub mode: PublishMode,
    /// The node address on which the port is open. If `None`, it is open on all addresses.
    pub bind_address: Option<IpAddr>,
    /// If `true`, a node does not forward connections on this ingress port to other nodes. A node
    /// without a ready task then refuses the connections.
    pub local_only: bool,
    /// Whether the port admits only the nodes and private networks.
    pub is_private: bool,
}

impl PortConfig {
    /// Returns a port that is open on all addresses.
    #[must_use]
    pub const fn new(protocol: Protocol, target: u16, published: u16, mode: PublishMode) -> Self {
        Self { protocol, target, published, mode, bind_address: None, local_only: false, is_private: false }
    }

    /// Returns whether the two ports have addresses that do not overlap, and are otherwise
    /// identical. Only such ports may share a published port number.
    #[must_use]
    pub fn pairs_with(&self, other: &Self) -> bool {
        let are_apart = |(first, second): (IpAddr, IpAddr)| {
            first.is_ipv4() != second.is_ipv4()
                || (first != second && !first.is_unspecified() && !second.is_unspecified())
        };
        self.bind_address.zip(other.bind_address).is_some_and(are_apart)
            && self.published != 0
            && Self { bind_address: other.bind_address, ..*self } == *other
    }
}

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// Nodes that accept connections to a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublishMode {
    /// All nodes. No other service in the cluster can use the same port number.
    Ingress,
    /// Only the nodes that run a task of the service. Two tasks with the same published port cannot
    /// run on the same node.
    Host,
}

/// How tasks are replaced after a spec change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateConfig {
    /// Maximum number of slots that are updated at the same time. If zero, all slots are updated at
    /// once.
    pub parallelism: u32,
    /// Delay after the update of a slot, before the next slot is updated.
    pub delay: Duration,
    /// The monitoring period: how long a new task must run before it counts as updated.
    pub monitor: Duration,
    /// Whether the new task starts before the old one stops.
    pub start_first: bool,
    /// What the update does if the fraction of failed slots exceeds `max_failure_ratio`.
    pub failure_action: FailureAction,
    /// The fraction of the slots in which new tasks may fail.
    pub max_failure_ratio: FailureRatio,
    /// A new task counts as failed if it is not running after this time.
    pub deadline: Duration,
}

/// Docker's default monitoring period for new tasks.
pub const MONITOR_DEFAULT: Duration = Duration::from_secs(5);

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            monitor: MONITOR_DEFAULT,
            start_first: false,
            failure_action: FailureAction::Pause,
            max_failure_ratio: FailureRatio::default(),
            deadline: DEADLINE_DEFAULT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editing_a_task_spec_leaves_its_clones_unchanged() {
        let first = SharedTaskSpec::default();
        let mut second = first.clone();
        assert!(std::ptr::eq(&*first, &*second));
        second.force_update = 1;
        assert_eq!((first.force_update, first == second), (0, false));
        second.force_update = 0;
        assert_eq!(first, second);
    }

    #[test]
    fn min_available_percentage_is_rounded_up() {
        let cases = [
            (MinAvailable::Percent(50), 3, 2),
            (MinAvailable::Percent(100), 7, 7),
            (MinAvailable::Percent(1), 1_000_000, 10_000),
            (MinAvailable::Percent(0), 3, 0),
            (MinAvailable::Tasks(2), 3, 2),
            (MinAvailable::Tasks(9), 3, 3),
            (MinAvailable::default(), 3, 0),
        ];
        for (wanted, replicas, tasks) in cases {
            assert_eq!(wanted.of(replicas), tasks, "{wanted:?} of {replicas}");
        }
    }
}
