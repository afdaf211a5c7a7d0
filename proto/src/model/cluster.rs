//! The cluster object: settings, keys and tokens that are common to all nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Meta;
use super::danger::DeniedOptions;
use super::grant::Grant;
use super::id::{ClusterId, NodeId};
use super::lock::Autolock;
use super::moment::Moment;
use super::subnet::OverlaySettings;

/// Maximum number of former root certificates to store. These certificates are used to recognize
/// managers that missed a root rotation. A manager with an even older root is not recognized.
pub const PAST_ROOTS_MAX: usize = 8;

/// The validity period of a new certificate starts this far in the past, so that a machine with a
/// slow clock accepts the certificate. The expiry time is still counted from the creation time.
pub const BACKDATE: Duration = Duration::from_secs(3600);

/// Default for [`ClusterSpec::daemon_grace`]. It is long enough for the upgrade of a package.
pub(crate) const DAEMON_GRACE_DEFAULT: Duration = Duration::from_secs(60);

/// The cluster object. The managers' state contains exactly one.
#[derive(Clone, PartialEq)]
pub struct Cluster {
    /// Id of the cluster. Certificates contain it as O (organization).
    pub id: ClusterId,
    /// Version, time of creation, and time of the last change.
    pub meta: Meta,
    /// The settings that the user has chosen.
    pub spec: ClusterSpec,
    /// The settings of the proxies that serve routes.
    pub edge: crate::pb::EdgeSettings,
    /// PEM of the root certificate.
    pub root_certificate: String,
    /// PEM of the root key. It never leaves the managers.
    pub root_key: String,
    /// Join token for workers.
    pub worker_token: String,
    /// Join token for managers.
    pub manager_token: String,
    /// The limits of join tokens (expiry, use count and revocation), oldest first. If
    /// `worker_token` or `manager_token` has no entry here, that token has no limits.
    pub grants: Vec<Grant>,
    /// The root certificate rotation that is in progress, if any.
    pub rotation: Option<Box<Rotation>>,
    /// The autolock setting and the unlock keys.
    pub lock: Autolock,
    /// The current epoch.
    pub epoch: ClusterEpoch,
    /// Addresses (HOST:PORT) of former managers: they belonged to an earlier epoch, and have not
    /// connected since the cluster was recreated.
    pub former_managers: Vec<String>,
    /// PEM of the replaced root certificates, newest first. A manager whose certificate was signed
    /// by one of these roots has missed a rotation.
    pub past_roots: Vec<String>,
    /// The current feature level. It decides how managers apply Raft log entries.
    pub feature_level: FeatureLevel,
}

/// The version of the rules that managers use to apply the Raft log. The managers raise the level
/// together, as soon as every manager supports the next level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of this version. It is also the protocol number of its nodes.
    pub const NEWEST: Self = Self(9);
    /// The level of the last release.
    pub const LAST_RELEASE: Self = Self(8);
}

impl Default for FeatureLevel {
    /// Returns the first level. A cluster without a stored level has the first level.
    fn default() -> Self {
        Self(1)
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The epoch of a cluster. A new epoch begins when an operator recreates the cluster from one
/// manager or from a backup. Nodes must then stop using any earlier epoch.
///
/// The number is the time of the operator's command in Unix milliseconds. If necessary, the number
/// is increased so that it is larger than the previous epoch. So the latest command creates the
/// highest epoch, and all nodes follow that epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterEpoch(pub u64);

impl ClusterEpoch {
    /// Returns the next epoch, which begins at `now`.
    #[must_use]
    pub fn next(self, now: Moment) -> Self {
        Self(now.0.max(self.0 + 1))
    }
}

impl Cluster {
    /// Returns the PEM of all trusted root certificates. The join tokens contain the digest of the
    /// first certificate.
    #[must_use]
    pub fn trust(&self) -> String {
        let next = self.rotation.as_ref().map_or("", |rotation| &rotation.certificate);
        let gap = if next.is_empty() || self.root_certificate.ends_with('\n') { "" } else { "\n" };
        format!("{}{gap}{next}", self.root_certificate)
    }
}

/// A root certificate rotation in progress. The new root already signs certificates. The old root
/// stays trusted until every node has a certificate from the new root.
#[derive(Clone, PartialEq, Eq)]
pub struct Rotation {
    /// PEM of the new root certificate.
    pub certificate: String,
    /// PEM of the new root key. It never leaves the managers.
    pub key: String,
    /// PEM of a certificate with the name and key of the new root, signed by the old root.
    pub cross_signed: String,
    /// Time when the rotation began.
    pub started_at: Moment,
    /// The rotation does not wait for these nodes.
    pub abandoned: BTreeSet<NodeId>,
}

impl std::fmt::Debug for Rotation {
    /// Omits the private key, because logs must not contain it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { started_at, abandoned, .. } = self;
        f.debug_struct("Rotation").field("started_at", started_at).field("abandoned", abandoned).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Cluster {
    /// Omits the key and the tokens, because logs must not contain them.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, meta, spec, .. } = self;
        f.debug_struct("Cluster").field("id", id).field("meta", meta).field("spec", spec).finish_non_exhaustive()
    }
}

/// Settings of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Maximum number of tasks that are kept for each slot, including the current task. If
    /// negative, all tasks are kept.
    pub task_history_limit: i32,
    /// Heartbeat interval of agents. A node without a heartbeat for three intervals is down.
    pub heartbeat: Duration,
    /// How long a node keeps its tasks while its machine runs but its daemon is away.
    pub daemon_grace: Duration,
    /// Lifetime of a node's certificate.
    pub certificate_life: Duration,
    /// Whether a restarted manager stays locked until it receives the unlock key.
    pub autolock: bool,
    /// Whether a user has declined the automatic backup target.
    pub declines_automatic_target: bool,
    /// Whether the traffic between nodes with public addresses is encrypted.
    pub encryption: crate::pb::DataPathEncryption,
    /// Dangerous options that new service containers must not use.
    pub denied: DeniedOptions,
    /// Timing of Raft.
    pub raft: RaftTiming,
    /// Settings of the overlay networks.
    pub overlay: OverlaySettings,
    /// Docker API clients change this number to request a root certificate rotation.
    pub force_rotate: u64,
    /// Decides when managers write snapshots.
    pub snapshots: SnapshotSettings,
}

/// Decides when a manager writes a snapshot, and how much of the older log it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSettings {
    /// Number of log entries between two snapshots. If the new entries take fewer bytes than the
    /// last snapshot, the manager postpones the next snapshot. It waits for at most `10 * interval`
    /// entries.
    pub interval: u64,
    /// Maximum number of old log entries that stay in memory after they were included in a
    /// snapshot. A manager that is slightly behind can catch up from these entries, which is
    /// cheaper than receiving a snapshot.
    pub kept_entries: u64,
}

impl Default for SnapshotSettings {
    /// The default interval keeps startup fast: a manager replays 10,000 small entries in a few
    /// hundred milliseconds.
    fn default() -> Self {
        Self { interval: 10_000, kept_entries: 5_000 }
    }
}

impl SnapshotSettings {
    /// Creates the settings from protobuf fields. Zero means the default.
    #[must_use]
    pub fn from_numbers(interval: u64, kept_entries: u64) -> Self {
        let (default, or) = (Self::default(), |number, default| if number == 0 { default } else { number });
        Self { interval: or(interval, default.interval), kept_entries: or(kept_entries, default.kept_entries) }
    }
}

/// Heartbeat interval and election timeout of Raft. All managers must use the same values, so the
/// values cannot change after the cluster was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Heartbeat interval of the leader. The default is a tenth of the election timeout, so that
    /// nine lost heartbeats do not cause an election.
    pub heartbeat: Duration,
    /// Election timeout: a follower starts an election if it gets no heartbeat for this time.
    pub election: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) }
    }
}

impl Default for ClusterSpec {
    /// Returns the default settings. The history limit and the certificate lifetime match Docker's.
    /// The heartbeat interval is one second instead of Docker's five, so a dead node is detected
    /// after three seconds. One message per second is cheap on an open stream.
    fn default() -> Self {
        Self {
            task_history_limit: 5,
            heartbeat: Duration::from_secs(1),
            daemon_grace: DAEMON_GRACE_DEFAULT,
            declines_automatic_target: false,
            encryption: Default::default(),
            certificate_life: Duration::from_secs(90 * 24 * 3600),
            autolock: false,
            denied: DeniedOptions::default(),
            raft: RaftTiming::default(),
            overlay: OverlaySettings::default(),
            force_rotate: 0,
            snapshots: SnapshotSettings::default(),
        }
    }
}
