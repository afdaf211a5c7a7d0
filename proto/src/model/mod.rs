//! Validated values: names are well-formed, numbers are within their bounds, and each id is of the
//! right kind. All decisions use these types. Only [`crate::convert`] and the managers' own code
//! create them. If a message already has the right form, the model re-exports it from [`crate::pb`].
//!
//! - [`id`]: one id type for each kind of object, so that the compiler finds mixed-up ids.
//! - [`moment`]: time and random seeds as values. [`time`]: a clock that never goes back.
//! - [`spec`]: what a user requests. [`service`]: the service object that contains it.
//!   [`ineffective`]: settings of a spec that have no effect.
//! - [`rollout`]: failed updates, rollbacks and earlier specs. [`autoscale`]: scaling the replica
//!   count with the load.
//! - [`task`]: one run of one container on one node. [`disconnect`]: what happens to a task when
//!   its node loses contact with the managers.
//! - [`container`]: the container of a task. [`mount`]: the container's mounts. [`mod@file`]: the
//!   container's secrets and configs. [`file_template`]: templates in secrets and configs.
//!   [`danger`]: options that a cluster can deny. [`login`]: registry logins.
//! - [`template`]: placeholders in container settings, which have a different value for each task.
//! - [`node`], [`cluster`]: the machines, and their common settings. [`constraint`]: which nodes a
//!   task may run on. [`placement`]: all rules for the choice of nodes.
//! - [`job`]: services that run to completion. [`schedule`]: the times at which they start.
//! - [`object`]: configs and secrets, which differ only in their content.
//! - [`network`]: overlay networks. [`subnet`]: their addresses, and the pools of the cluster.
//! - [`stack`]: groups of services that are deployed together.
//! - [`text`]: length limits for the strings that agents send.
//! - [`token`]: join tokens. [`grant`]: limits of join tokens. [`attempt`]: identifies a join that
//!   is still in progress.
//! - [`api_token`]: tokens for users of the API. [`rights`]: their roles.
//! - [`lock`]: the keys that unlock managers after a restart.

pub mod api_token;
pub mod attempt;
pub mod autoscale;
pub mod backup;
pub mod backup_policy;
pub mod cache;
pub mod cluster;
pub mod confine;
pub mod constraint;
pub mod container;
pub mod danger;
pub mod data;
pub mod data_mark;
pub mod database;
pub mod digest;
pub mod disconnect;
pub mod exposure;
pub mod file;
pub mod file_template;
pub mod follow;
pub mod grant;
pub mod history;
pub mod host_path;
pub mod id;
pub mod image;
pub mod image_volumes;
pub mod ineffective;
pub mod job;
pub mod lock;
pub mod login;
pub mod moment;
pub mod mount;
pub mod name;
pub mod network;
pub mod node;
pub mod node_copy;
pub mod object;
pub mod one_off;
pub mod pace;
pub mod placement;
pub mod reboot;
pub mod recovery_key;
pub mod redact;
pub mod repository;
pub mod rights;
pub mod rollout;
pub mod route;
pub mod schedule;
pub mod service;
pub mod settings;
pub mod spec;
pub mod stack;
pub mod stop;
pub mod stored_variables;
pub mod subnet;
pub mod task;
pub mod template;
pub mod text;
pub mod time;
pub mod token;
pub mod volume_move;

pub use api_token::{ApiToken, BearerToken};
pub use attempt::{ATTEMPT_LEN, JoinAttempt};
pub use autoscale::{Autoscale, MetricTarget, ScaleEvent};
pub use cluster::{
    BACKDATE, Cluster, ClusterEpoch, ClusterSpec, FeatureLevel, PAST_ROOTS_MAX, RaftTiming, Rotation, SnapshotSettings,
};
pub use constraint::{Constraint, ConstraintError, NodeClass, Operand, label_of};
pub use container::{HealthCheck, HealthTest, Hook, PreStartStep};
pub use data::{DataKind, DataMount, NodeData};
pub use disconnect::OnDisconnect;
pub use file::{FileReference, OnChange};
pub use grant::{Grant, GrantError};
pub use id::{ApiTokenId, ClusterId, NodeId, ObjectId, ParseIdError, ServiceId, SessionId, TaskId, VolumeMoveId};
pub use job::{ConcurrencyPolicy, JOB_HISTORY_MAX, JobRun, JobSettings, JobStatus, RunCause, RunState};
pub use lock::{Autolock, KeyId, KeyIdError, UnlockKey, UnlockKeyError};
pub use login::{RegistryLogin, RegistryLogins};
pub use moment::{Moment, Seed};
pub use mount::{Mount, MountKind};
pub use name::{NameError, ServiceName};
pub use network::{AttachedContainer, EndpointMode, NetworkAddress, NetworkAttachment, NetworkContent, NetworkProblem};
pub use node::{
    Availability, DownCause, KeptVolumes, KeyFingerprint, ManagerStatus, Node, NodeDescription, NodeRole, NodeSpec,
    NodeState, NodeStatus, Platform, ReportedProtocol,
};
pub use object::{FileContent, Object, ObjectContent, ObjectError, ObjectKind, ObjectSpec};
pub use placement::{Affinity, GenericResource, MoveStatus, Placement, PlacementStatus, Strategy, VolumeNode};
pub use rights::{API_SOCKET_LABEL, Allowance, ApiRights, ApiRole};
pub use rollout::{FailureAction, FailureRatio, Rollback, SlotFailures, SpecHistory, SpecOutcome, SpecRecord};
pub use schedule::{Cron, MissedRuns, Schedule, ScheduleError, Zone};
pub use service::FailureEvidence;
pub use service::{Freshness, Revision, Service, TaskFailure, UpdateState, UpdateStatus};
pub use spec::{
    ContainerSpec, MinAvailable, Mode, PortConfig, Protocol, PublishMode, Resources, RestartCondition, RestartPolicy,
    ServiceSpec, SharedTaskSpec, TaskSpec, UpdateConfig,
};
pub use subnet::{OverlaySettings, Subnet};
pub use task::{DesiredState, Slot, Task, TaskState, TaskStatus};
pub use time::SteadyTime;
pub use token::{JoinToken, RootDigest, TokenError, TokenSecret, TokenText};
pub use volume_move::{MovePhase, VolumeMove};

/// The metadata that all stored objects have, in addition to their id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Raft index of the last write, used for optimistic locking. An update states the version that
    /// it is based on, and is refused if the object has changed since then.
    pub version: u64,
    /// Creation time, by the clock of the leader that created the object.
    pub created_at: Moment,
    /// Time of the last write, by the clock of the leader that proposed the write.
    pub updated_at: Moment,
}
