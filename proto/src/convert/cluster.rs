//! Converts the cluster object between messages and validated values.

use super::error::ConvertError;
use super::fields::{each, meta, meta_out, millis, moment, moment_ms, required, span_in};
use super::network::{overlay_settings, overlay_settings_out};
use crate::model::cluster::DAEMON_GRACE_DEFAULT;
use crate::model::{
    Autolock, Cluster, ClusterEpoch, ClusterId, ClusterSpec, FeatureLevel, Grant, Moment, NodeId, RaftTiming, Rotation,
    SnapshotSettings, UnlockKey,
};
use crate::pb;

/// Minimum heartbeat interval of agents. With a shorter one, heartbeats would take most of the
/// leader's time in a large cluster.
const HEARTBEAT_MS_MIN: u64 = 100;
/// Maximum heartbeat interval of agents. With a longer one, a dead node would stay undetected for
/// too long.
const HEARTBEAT_MS_MAX: u64 = 600_000;
/// Maximum grace period of a daemon: one day.
const DAEMON_GRACE_MS_MAX: u64 = 24 * 3_600_000;
/// Minimum lifetime of certificates: one hour, as in Docker. With a shorter lifetime, nodes would
/// renew their certificates all the time, and the certificates would expire during a brief outage.
/// Also, the lifetime should not be shorter than `BACKDATE`, which is one hour.
const CERTIFICATE_MS_MIN: u64 = 3_600_000;
/// Maximum lifetime of certificates: a hundred years.
const CERTIFICATE_MS_MAX: u64 = 100 * 366 * 24 * 3_600_000;

/// Minimum heartbeat interval of Raft. With a shorter one, a busy machine would send most
/// heartbeats too late.
const RAFT_HEARTBEAT_MS_MIN: u64 = 10;
/// Maximum heartbeat interval of Raft. Managers on different continents need one second, so ten
/// seconds leave a safe margin.
const RAFT_HEARTBEAT_MS_MAX: u64 = 10_000;
/// Minimum number of heartbeats per election timeout. One or two lost heartbeats must not cause an
/// election.
const RAFT_HEARTBEATS_MIN: u64 = 5;
/// Maximum election timeout. If the leader hangs, the swarm accepts no changes until this timeout
/// expires.
const RAFT_ELECTION_MS_MAX: u64 = 60_000;

/// Checks the heartbeat interval and the election timeout of Raft. Zero means the default.
///
/// # Errors
/// If the heartbeat interval or the election timeout is out of range.
pub fn raft_timing(heartbeat_ms: u64, election_ms: u64) -> Result<RaftTiming, ConvertError> {
    let default = RaftTiming::default();
    let or = |ms: u64, default| if ms == 0 { millis(default) } else { ms };
    let (heartbeat, election) = (or(heartbeat_ms, default.heartbeat), or(election_ms, default.election));
    let heartbeats = RAFT_HEARTBEAT_MS_MIN..=RAFT_HEARTBEAT_MS_MAX;
    let spans = heartbeat.saturating_mul(RAFT_HEARTBEATS_MIN)..=RAFT_ELECTION_MS_MAX;
    Ok(RaftTiming {
        heartbeat: span_in(heartbeat, "the heartbeat of Raft", heartbeats)?,
        election: span_in(election, "the election time of Raft", spans)?,
    })
}

impl TryFrom<pb::ClusterSpec> for ClusterSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::ClusterSpec) -> Result<Self, ConvertError> {
        let heartbeat = HEARTBEAT_MS_MIN..=HEARTBEAT_MS_MAX;
        let denied = |word: &String| {
            let refused = |rule| ConvertError::Form { field: "a group of options", value: word.clone(), rule };
            word.parse::<crate::model::danger::DangerousOption>().map_err(refused)
        };
        let life = CERTIFICATE_MS_MIN..=CERTIFICATE_MS_MAX;
        let daemon_grace_ms = spec.daemon_grace_ms.unwrap_or(millis(DAEMON_GRACE_DEFAULT));
        Ok(Self {
            task_history_limit: spec.task_history_limit,
            heartbeat: span_in(spec.heartbeat_ms, "the heartbeat period", heartbeat)?,
            declines_automatic_target: spec.hides_backup_note,
            encryption: spec.encryption(),
            daemon_grace: span_in(daemon_grace_ms, "the grace period of daemons", 0..=DAEMON_GRACE_MS_MAX)?,
            certificate_life: span_in(spec.certificate_life_ms, "the life of certificates", life)?,
            autolock: spec.autolock,
            denied: spec.denied_options.iter().map(denied).collect::<Result<_, _>>()?,
            raft: raft_timing(spec.raft_heartbeat_ms, spec.raft_election_ms)?,
            overlay: overlay_settings(&spec)?,
            force_rotate: spec.force_rotate,
            snapshots: SnapshotSettings::from_numbers(spec.snapshot_interval, spec.kept_entries),
        })
    }
}

impl From<&ClusterSpec> for pb::ClusterSpec {
    fn from(spec: &ClusterSpec) -> Self {
        let (address_pools, subnet_bits, data_path_port) = overlay_settings_out(&spec.overlay);
        let (default, unless) =
            (SnapshotSettings::default(), |number: u64, default: u64| if number == default { 0 } else { number });
        Self {
            task_history_limit: spec.task_history_limit,
            heartbeat_ms: millis(spec.heartbeat),
            hides_backup_note: spec.declines_automatic_target,
            encryption: spec.encryption.into(),
            daemon_grace_ms: (spec.daemon_grace != DAEMON_GRACE_DEFAULT).then(|| millis(spec.daemon_grace)),
            certificate_life_ms: millis(spec.certificate_life),
            autolock: spec.autolock,
            denied_options: spec.denied.iter().map(|option| option.to_string()).collect(),
            raft_heartbeat_ms: millis(spec.raft.heartbeat),
            raft_election_ms: millis(spec.raft.election),
            address_pools,
            subnet_bits,
            data_path_port,
            force_rotate: spec.force_rotate,
            snapshot_interval: unless(spec.snapshots.interval, default.interval),
            kept_entries: unless(spec.snapshots.kept_entries, default.kept_entries),
        }
    }
}

impl TryFrom<pb::Cluster> for Cluster {
    type Error = ConvertError;

    fn try_from(cluster: pb::Cluster) -> Result<Self, ConvertError> {
        let (id, meta) = meta(cluster.meta, "cluster")?;
        Ok(Self {
            id: ClusterId::from_bytes(&id)?,
            meta,
            spec: required(cluster.spec, "cluster", "spec")?.try_into()?,
            edge: cluster.edge.unwrap_or_default(),
            root_certificate: cluster.root_certificate,
            root_key: cluster.root_key,
            worker_token: cluster.worker_token,
            manager_token: cluster.manager_token,
            grants: each(cluster.grants)?,
            rotation: cluster.rotation.map(rotation).transpose()?.map(Box::new),
            lock: cluster.lock.unwrap_or_default().try_into()?,
            epoch: ClusterEpoch(cluster.epoch),
            former_managers: cluster.former_managers,
            past_roots: cluster.past_roots,
            feature_level: FeatureLevel(cluster.feature_level.max(1)),
        })
    }
}

impl From<&Cluster> for pb::Cluster {
    fn from(cluster: &Cluster) -> Self {
        Self {
            meta: meta_out(cluster.id.to_bytes(), &cluster.meta),
            spec: Some((&cluster.spec).into()),
            edge: (cluster.edge != pb::EdgeSettings::default()).then(|| cluster.edge.clone()),
            root_certificate: cluster.root_certificate.clone(),
            root_key: cluster.root_key.clone(),
            worker_token: cluster.worker_token.clone(),
            manager_token: cluster.manager_token.clone(),
            grants: cluster.grants.iter().map(Into::into).collect(),
            rotation: cluster.rotation.as_deref().map(rotation_out),
            lock: Some((&cluster.lock).into()).filter(|lock| *lock != pb::Autolock::default()),
            epoch: cluster.epoch.0,
            former_managers: cluster.former_managers.clone(),
            past_roots: cluster.past_roots.clone(),
            feature_level: cluster.feature_level.0,
        }
    }
}

fn rotation(part: pb::RootRotation) -> Result<Rotation, ConvertError> {
    let abandoned: Result<_, _> = part.abandoned.iter().map(|id| NodeId::from_bytes(id)).collect();
    Ok(Rotation {
        certificate: part.certificate,
        key: part.key,
        cross_signed: part.cross_signed,
        started_at: Moment(part.started_at),
        abandoned: abandoned?,
    })
}

fn rotation_out(part: &Rotation) -> pb::RootRotation {
    pb::RootRotation {
        certificate: part.certificate.clone(),
        key: part.key.clone(),
        cross_signed: part.cross_signed.clone(),
        started_at: part.started_at.0,
        abandoned: part.abandoned.iter().map(|id| id.to_bytes()).collect(),
    }
}

impl TryFrom<pb::Autolock> for Autolock {
    type Error = ConvertError;

    fn try_from(lock: pb::Autolock) -> Result<Self, ConvertError> {
        let key = |bytes: &Vec<u8>| UnlockKey::from_bytes(bytes).ok_or(ConvertError::UnlockKey);
        let previous_keys: Result<_, _> = lock.previous_keys.iter().map(key).collect();
        let now = Some(&lock.key).filter(|bytes| !bytes.is_empty()).map(key).transpose()?;
        Ok(Self { version: lock.version, key: now, previous_keys: previous_keys? })
    }
}

impl From<&Autolock> for pb::Autolock {
    fn from(lock: &Autolock) -> Self {
        let bytes = |key: &UnlockKey| key.as_bytes().to_vec();
        Self {
            version: lock.version,
            key: lock.key.as_ref().map(bytes).unwrap_or_default(),
            previous_keys: lock.previous_keys.iter().map(bytes).collect(),
        }
    }
}

impl TryFrom<pb::TokenGrant> for Grant {
    type Error = ConvertError;

    fn try_from(grant: pb::TokenGrant) -> Result<Self, ConvertError> {
        Ok(Self {
            role: grant.role().try_into()?,
            token: grant.token,
            expires_at: moment(grant.expires_at),
            uses: Some(grant.uses).filter(|uses| *uses > 0),
            used: grant.used,
            is_rotated: grant.rotated,
        })
    }
}

impl From<&Grant> for pb::TokenGrant {
    fn from(grant: &Grant) -> Self {
        Self {
            token: grant.token.clone(),
            role: pb::NodeRole::from(grant.role).into(),
            expires_at: moment_ms(grant.expires_at),
            uses: grant.uses.unwrap_or(0),
            used: grant.used,
            rotated: grant.is_rotated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_timing_outside_the_allowed_range_is_refused() {
        assert_eq!(raft_timing(0, 0), Ok(RaftTiming::default()));
        let timing = raft_timing(50, 0).unwrap();
        assert_eq!((millis(timing.heartbeat), millis(timing.election)), (50, 1_000));
        for (heartbeat, election) in [(9, 0), (10_001, 60_000), (100, 499), (1_000, 0), (100, 60_001), (u64::MAX, 0)] {
            assert!(raft_timing(heartbeat, election).is_err(), "{heartbeat} {election}");
        }
        assert!(raft_timing(10_000, 60_000).is_ok() && raft_timing(10, 50).is_ok());
        let error = raft_timing(1_000, 0).unwrap_err().to_string();
        assert_eq!(error, "use 1s as the election time of Raft: it must be between 5s and 1m");
    }

    #[test]
    fn data_path_port_leaves_room_for_the_port_of_encrypted_networks() {
        let read = |data_path_port| overlay_settings(&pb::ClusterSpec { data_path_port, ..Default::default() });
        assert_eq!(read(49_151).unwrap().data_path_port, 49_151);
        assert!([49_152, 65_535, 65_536].into_iter().all(|port| read(port).is_err()));
    }
}
