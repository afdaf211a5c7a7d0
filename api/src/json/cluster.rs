//! The description of a swarm, and the bodies of the calls that create, join and change it.

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use skep_proto::model::moment::millis;
use skep_proto::model::subnet::{DATA_PATH_PORT_DEFAULT, SUBNET_BITS_DEFAULT};
use skep_proto::model::{RaftTiming, SnapshotSettings};
use skep_proto::pb;

use super::body::{JsonBody, bodies};
use super::fields::{BodyError, DriverBody, TextMap, ms, refuse_if};
use super::node::availability;
use super::parts::{nanos, or_null, with_meta};

/// The default address pool for the subnets of overlay networks.
const ADDRESS_POOL_DEFAULT: &str = "10.0.0.0/8";

bodies! {
    /// The body of `/swarm/init`.
    pub struct InitBody for request: pb::SwarmInitRequest {
        listen_addr: String = listen_addr,
        advertise_addr: String = advertise_addr,
        data_path_addr: String = data_path_addr,
        data_path_port: u32 = data_path_port,
        force_new_cluster: bool = force_new_cluster,
        default_addr_pool: Vec<String> = address_pools,
        subnet_size: u32 = subnet_bits,
    } + request_only {
        spec: ClusterSpecBody,
        auto_lock_managers: bool,
        availability: String,
    }

    /// The body of `/swarm/join`.
    pub struct JoinBody for request: pb::SwarmJoinRequest {
        listen_addr: String = listen_addr,
        advertise_addr: String = advertise_addr,
        data_path_addr: String = data_path_addr,
        join_token: String = token,
    } + request_only {
        remote_addrs: Vec<String>,
        availability: String,
    }

    /// The body of `/swarm/unlock`.
    pub struct UnlockBody for request: pb::SwarmUnlockRequest {
        /// The key that unlocks a manager.
        pub unlock_key: String = key,
    }

    /// The settings of a swarm. An omitted setting keeps its current value.
    pub struct ClusterSpecBody for spec: pb::ClusterSpec {
        name: String => "default".to_owned(),
        labels: TextMap => TextMap::new(),
        orchestration: OrchestrationBody => OrchestrationBody::of(spec),
        raft: RaftBody => RaftBody::of(spec),
        dispatcher: DispatcherBody => DispatcherBody::of(spec),
        ca_config as "CAConfig": AuthorityBody => AuthorityBody::of(spec),
        task_defaults: TaskDefaultsBody => TaskDefaultsBody::of(spec),
        encryption_config: EncryptionBody => EncryptionBody::of(spec),
    } + response_only {
        denied_options => or_null(&spec.denied_options),
    }

    struct OrchestrationBody for spec: pb::ClusterSpec {
        task_history_retention_limit: Option<i32> => Some(spec.task_history_limit),
    }

    struct RaftBody for spec: pb::ClusterSpec {
        snapshot_interval: u64 => snapshots(spec).interval,
        log_entries_for_slow_followers: u64 => snapshots(spec).kept_entries,
        election_tick: u64 => election_ticks(spec),
        heartbeat_tick: u64 => 1,
    } + request_only {
        keep_old_snapshots: u64,
    }

    struct DispatcherBody for spec: pb::ClusterSpec {
        heartbeat_period: u64 => nanos(spec.heartbeat_ms),
    }

    struct AuthorityBody for spec: pb::ClusterSpec {
        node_cert_expiry: u64 => nanos(spec.certificate_life_ms),
        #[serde(skip_serializing_if = "Option::is_none")]
        force_rotate: Option<u64> => (spec.force_rotate != 0).then_some(spec.force_rotate),
    } + request_only {
        external_cas: Vec<IgnoredAny>,
        signing_ca_cert: String,
        signing_ca_key: String,
    }

    struct TaskDefaultsBody for _spec: pb::ClusterSpec {
    } + request_only {
        log_driver: DriverBody,
    }

    struct EncryptionBody for spec: pb::ClusterSpec {
        auto_lock_managers: Option<bool> => Some(spec.autolock),
    }
}

/// Returns the description of the cluster with its join tokens.
pub fn cluster_with_tokens(cluster: &pb::Cluster) -> Value {
    let mut shown = cluster_info(cluster);
    let [worker, manager] = [&cluster.worker_token, &cluster.manager_token]
        .map(|token| if token.is_empty() { "(hidden: needs the role admin)" } else { token.as_str() });
    shown["JoinTokens"] = json!({"Worker": worker, "Manager": manager});
    shown
}

/// Returns the description of the cluster without the join tokens.
pub fn cluster_info(cluster: &pb::Cluster) -> Value {
    let spec = cluster.spec.clone().unwrap_or_default();
    let or = |number: u32, default: u32| if number == 0 { default } else { number };
    let pools = if spec.address_pools.is_empty() { json!([ADDRESS_POOL_DEFAULT]) } else { json!(spec.address_pools) };
    let fields = json!({
        "Spec": ClusterSpecBody::of(&spec),
        "TLSInfo": {"TrustRoot": cluster.root_certificate},
        "RootRotationInProgress": cluster.rotation.is_some(),
        "DefaultAddrPool": pools,
        "SubnetSize": or(spec.subnet_bits, SUBNET_BITS_DEFAULT.into()),
        "DataPathPort": or(spec.data_path_port, DATA_PATH_PORT_DEFAULT.into()),
    });
    with_meta(cluster.meta.as_ref(), fields)
}

fn snapshots(spec: &pb::ClusterSpec) -> SnapshotSettings {
    SnapshotSettings::from_numbers(spec.snapshot_interval, spec.kept_entries)
}

/// Returns the election timeout in ticks, Docker's unit for Raft timing. In Skep, one tick is the
/// leader's heartbeat interval.
fn election_ticks(spec: &pb::ClusterSpec) -> u64 {
    let default = RaftTiming::default();
    let or = |ms: u64, default| if ms == 0 { millis(default) } else { ms };
    or(spec.raft_election_ms, default.election) / or(spec.raft_heartbeat_ms, default.heartbeat).max(1)
}

impl InitBody {
    /// Returns the request for the daemon.
    ///
    /// # Errors
    /// If Skep does not support the value of a field.
    pub fn into_request(self) -> Result<pb::SwarmInitRequest, BodyError> {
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
            availability: availability(&self.availability)?.into(),
            heartbeat_ms: spec.heartbeat_ms,
            task_history_limit: spec.task_history_limit,
            has_task_history_limit: self.spec.orchestration.task_history_retention_limit.is_some(),
            certificate_life_ms: spec.certificate_life_ms,
            autolock: self.auto_lock_managers || spec.autolock,
            force_rotate: spec.force_rotate,
            snapshot_interval: spec.snapshot_interval,
            kept_entries: spec.kept_entries,
            ..self.to_message()
        })
    }
}

impl JoinBody {
    /// Returns one join request for each manager address in the body.
    ///
    /// # Errors
    /// If the availability is unknown.
    pub fn into_requests(self) -> Result<Vec<pb::SwarmJoinRequest>, BodyError> {
        let request =
            pb::SwarmJoinRequest { availability: availability(&self.availability)?.into(), ..self.to_message() };
        Ok(self.remote_addrs.into_iter().map(|remote| pb::SwarmJoinRequest { remote, ..request.clone() }).collect())
    }
}

impl ClusterSpecBody {
    /// Writes the settings that the client has sent into the spec.
    ///
    /// # Errors
    /// If Skep does not support the value of a field.
    pub fn apply(&self, spec: &mut pb::ClusterSpec) -> Result<(), BodyError> {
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
        if let Some(counter @ 1..) = self.ca_config.force_rotate {
            spec.force_rotate = counter;
        }
        if self.ca_config.node_cert_expiry != 0 {
            spec.certificate_life_ms = ms(self.ca_config.node_cert_expiry);
        }
        Ok(())
    }

    fn check(&self, spec: &pb::ClusterSpec) -> Result<(), BodyError> {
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
    pub fn into_rotation(self, stored: u64) -> Option<pb::RotateRootRequest> {
        let AuthorityBody { signing_ca_cert: certificate, signing_ca_key: key, force_rotate, .. } = self.ca_config;
        let is_wanted = ![0, stored].contains(&force_rotate.unwrap_or(0)) || !certificate.is_empty() || !key.is_empty();
        is_wanted.then_some(pb::RotateRootRequest { certificate, key, certificate_life_ms: 0 })
    }
}
