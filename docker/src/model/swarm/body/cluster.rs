//! The bodies of the calls that create, join and change a swarm, and the spec of a node.

use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_proto::pb;

use super::fields::{DriverBody, TextMap, choice, ms, refuse_if};
use crate::error::HttpError;
use crate::model::swarm::cluster::election_ticks;

/// The body of `/swarm/init`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InitBody {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    data_path_port: u32,
    force_new_cluster: bool,
    spec: ClusterSpecBody,
    auto_lock_managers: bool,
    availability: String,
    default_addr_pool: Vec<String>,
    subnet_size: u32,
}

/// The body of `/swarm/join`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct JoinBody {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    remote_addrs: Vec<String>,
    join_token: String,
    availability: String,
}

/// The body of `/swarm/unlock`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct UnlockBody {
    pub(crate) unlock_key: String,
}

/// The settings of a swarm. An omitted setting keeps its current value.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ClusterSpecBody {
    name: String,
    labels: TextMap,
    orchestration: OrchestrationBody,
    raft: RaftBody,
    dispatcher: DispatcherBody,
    ca_config: AuthorityBody,
    task_defaults: TaskDefaultsBody,
    encryption_config: EncryptionBody,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OrchestrationBody {
    task_history_retention_limit: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RaftBody {
    snapshot_interval: u64,
    keep_old_snapshots: u64,
    log_entries_for_slow_followers: u64,
    election_tick: u64,
    heartbeat_tick: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DispatcherBody {
    heartbeat_period: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AuthorityBody {
    node_cert_expiry: u64,
    external_cas: Vec<IgnoredAny>,
    signing_ca_cert: String,
    signing_ca_key: String,
    force_rotate: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TaskDefaultsBody {
    log_driver: DriverBody,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EncryptionBody {
    auto_lock_managers: Option<bool>,
}

/// The spec of a node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NodeSpecBody {
    name: String,
    labels: TextMap,
    role: String,
    availability: String,
}

fn availability(word: &str) -> Result<pb::Availability, HttpError> {
    use pb::Availability::{Active, Drain, Pause};
    choice("Availability", word, &[("active", Active), ("pause", Pause), ("drain", Drain)])
}

impl InitBody {
    /// Returns the request for the daemon.
    ///
    /// # Errors
    /// If Skep does not support the value of a field.
    pub(crate) fn into_request(self) -> Result<pb::SwarmInitRequest, HttpError> {
        let mut spec = pb::ClusterSpec::default();
        self.spec.apply(&mut spec)?;
        let has_root =
            !self.spec.ca_config.signing_ca_cert.is_empty() || !self.spec.ca_config.signing_ca_key.is_empty();
        refuse_if(
            has_root,
            "SigningCACert",
            "a new swarm creates its root, which `docker swarm ca --rotate` replaces",
        )?;
        Ok(pb::SwarmInitRequest {
            listen_addr: self.listen_addr,
            advertise_addr: self.advertise_addr,
            availability: availability(&self.availability)?.into(),
            heartbeat_ms: spec.heartbeat_ms,
            task_history_limit: spec.task_history_limit,
            has_task_history_limit: self.spec.orchestration.task_history_retention_limit.is_some(),
            certificate_life_ms: spec.certificate_life_ms,
            autolock: self.auto_lock_managers || spec.autolock,
            force_new_cluster: self.force_new_cluster,
            force_rotate: spec.force_rotate,
            snapshot_interval: spec.snapshot_interval,
            kept_entries: spec.kept_entries,
            address_pools: self.default_addr_pool,
            subnet_bits: self.subnet_size,
            data_path_port: self.data_path_port,
            data_path_addr: self.data_path_addr,
            ..Default::default()
        })
    }
}

impl JoinBody {
    /// Returns one join request for each manager address in the body.
    ///
    /// # Errors
    /// If the availability is unknown.
    pub(crate) fn into_requests(self) -> Result<Vec<pb::SwarmJoinRequest>, HttpError> {
        let request = pb::SwarmJoinRequest {
            token: self.join_token,
            data_path_addr: self.data_path_addr,
            listen_addr: self.listen_addr,
            advertise_addr: self.advertise_addr,
            availability: availability(&self.availability)?.into(),
            ..Default::default()
        };
        Ok(self.remote_addrs.into_iter().map(|remote| pb::SwarmJoinRequest { remote, ..request.clone() }).collect())
    }
}

impl ClusterSpecBody {
    /// Writes the settings that the client has sent into the spec.
    ///
    /// # Errors
    /// If Skep does not support the value of a field.
    pub(crate) fn apply(&self, spec: &mut pb::ClusterSpec) -> Result<(), HttpError> {
        self.check(spec)?;
        spec.task_history_limit = self.orchestration.task_history_retention_limit.unwrap_or(spec.task_history_limit);
        spec.autolock = self.encryption_config.auto_lock_managers.unwrap_or(spec.autolock);
        if self.dispatcher.heartbeat_period != 0 {
            spec.heartbeat_ms = ms(self.dispatcher.heartbeat_period);
        }
        if self.raft.snapshot_interval != 0 {
            spec.snapshot_interval = self.raft.snapshot_interval;
        }
        if self.raft.log_entries_for_slow_followers != 0 {
            spec.kept_entries = self.raft.log_entries_for_slow_followers;
        }
        if self.ca_config.force_rotate != 0 {
            spec.force_rotate = self.ca_config.force_rotate;
        }
        if self.ca_config.node_cert_expiry != 0 {
            spec.certificate_life_ms = ms(self.ca_config.node_cert_expiry);
        }
        Ok(())
    }

    fn check(&self, spec: &pb::ClusterSpec) -> Result<(), HttpError> {
        let (raft, differs) = (&self.raft, |value: u64, usual: u64| value != 0 && value != usual);
        refuse_if(!matches!(self.name.as_str(), "" | "default"), "Name", "a swarm always has the name default")?;
        refuse_if(!self.labels.is_empty(), "Labels", "a swarm has no labels")?;
        refuse_if(raft.keep_old_snapshots != 0, "KeepOldSnapshots", "a manager keeps only its newest snapshot")?;
        let has_ticks = differs(raft.heartbeat_tick, 1) || differs(raft.election_tick, election_ticks(spec));
        refuse_if(has_ticks, "a new number of Raft ticks", "only `skep swarm init` sets the times of Raft")?;
        refuse_if(!self.ca_config.external_cas.is_empty(), "ExternalCAs", "the managers sign all certificates")?;
        let has_driver = self.task_defaults.log_driver != DriverBody::default();
        refuse_if(has_driver, "TaskDefaults.LogDriver", "each service has its own log driver")
    }

    /// Returns a root rotation request if the client asks for a new root certificate, for example
    /// by changing the `ForceRotate` counter. `stored` is the counter's old value.
    pub(crate) fn into_rotation(self, stored: u64) -> Option<pb::RotateRootRequest> {
        let AuthorityBody { signing_ca_cert: certificate, signing_ca_key: key, force_rotate, .. } = self.ca_config;
        let is_wanted = ![0, stored].contains(&force_rotate) || !certificate.is_empty() || !key.is_empty();
        is_wanted.then_some(pb::RotateRootRequest { certificate, key, certificate_life_ms: 0 })
    }
}

impl NodeSpecBody {
    /// Returns the spec for the managers.
    ///
    /// # Errors
    /// If the role or the availability is missing or unknown.
    pub(crate) fn into_spec(self) -> Result<pb::NodeSpec, HttpError> {
        if self.role.is_empty() || self.availability.is_empty() {
            return Err(HttpError::invalid("the spec of a node needs a Role and an Availability"));
        }
        let role = choice("Role", &self.role, &[("worker", pb::NodeRole::Worker), ("manager", pb::NodeRole::Manager)])?;
        let availability = availability(&self.availability)?;
        Ok(pb::NodeSpec { name: self.name, labels: self.labels, availability: availability.into(), role: role.into() })
    }
}
