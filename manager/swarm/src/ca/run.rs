//! Creates new clusters: their ids, keys, secrets and first certificates.

pub mod rotation;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_common::tls::generate_key;
use skep_proto::model::{
    Autolock, Availability, Cluster, ClusterEpoch, ClusterId, ClusterSpec, FeatureLevel, JoinToken, ManagerStatus,
    Meta, Moment, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState, NodeStatus, RootDigest, TokenSecret,
};

use super::certificate::{Root, Subject, sign_for_key, sign_root};
use super::error::CaError;
use super::token;
use skep_manager_state::caller::{key_of, validity};
use skep_manager_state::store::{Change, State, Transaction};
use skep_manager_state::sys;

/// The user's choices for a new cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Settings of the cluster.
    pub spec: ClusterSpec,
    /// Description of the cluster's first machine.
    pub description: NodeDescription,
    /// Whether the first machine accepts tasks.
    pub availability: Availability,
    /// HOST:PORT at which other machines reach the first machine.
    pub advertise: String,
    /// The autolock setting. It decides whether the keys of managers are encrypted.
    pub lock: Autolock,
    /// The feature level of the new cluster.
    pub feature_level: FeatureLevel,
}

/// A node's certificate and key. The daemon stores them on disk. Only the Linux user `root` can
/// read the key.
#[derive(Clone)]
pub struct NodeIdentity {
    /// The node's id, which is the certificate's Common Name (CN).
    pub node: NodeId,
    /// The cluster's id, which is the certificate's Organization (O).
    pub cluster: ClusterId,
    /// The certificate chain, in PEM format.
    pub certificate: String,
    /// The private key, in PKCS 8 PEM format.
    pub key: String,
    /// The root certificates that the node trusts, in PEM format.
    pub root: String,
}

impl std::fmt::Debug for NodeIdentity {
    /// Formats the identity without the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeIdentity").field("node", &self.node).finish_non_exhaustive()
    }
}

/// A new cluster whose first transaction was not written yet.
#[derive(Clone, Debug)]
pub struct InitialCluster {
    identity: NodeIdentity,
    cluster: Cluster,
    node: Node,
    /// HOST:PORT of the first manager.
    address: String,
}

impl InitialCluster {
    /// Generates ids, keys and secrets. Signs the root certificate and the first manager's
    /// certificate.
    ///
    /// # Errors
    /// If a key cannot be generated or used.
    pub fn generate(new: &ClusterOptions) -> Result<Self, CaError> {
        let now = sys::now();
        let (lock, feature_level) = (new.lock.clone(), new.feature_level);
        let mut cluster = Cluster { lock, feature_level, ..generate_cluster(new.spec, now)? };
        cluster.spec.encryption = skep_proto::pb::DataPathEncryption::On;
        let node = NodeId::new(sys::random_bits());
        let identity = generate_identity(&cluster, node, now)?;
        let node = manager_node(&identity, new.description.clone(), new.availability, "created the swarm");
        Ok(Self { identity, cluster, node, address: new.advertise.clone() })
    }

    /// Returns the certificate and key of the first manager.
    #[must_use]
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Returns the first transaction of the cluster. `raft_id` is the Raft id of the first manager.
    #[must_use]
    pub fn transaction(&self, raft_id: u64) -> Transaction {
        let manager = Some(ManagerStatus { raft_id, address: self.address.clone() });
        let (cluster, node) = (Box::new(self.cluster.clone()), Box::new(Node { manager, ..self.node.clone() }));
        Transaction { changes: vec![Change::PutCluster(cluster), Change::PutNode(node)], at: sys::now() }
    }
}

/// Signs a new certificate for this manager locally, if the current one has expired or expires
/// soon. This is needed after the cluster was shut down for months. All manager certificates have
/// then expired, so no manager can ask another manager for a renewal. Returns `None` if no renewal
/// is needed, or if the cluster state does not list this manager.
///
/// # Errors
/// If the key or the root cannot be used.
pub fn renew_own_certificate(state: &State, identity: &NodeIdentity) -> Result<Option<NodeIdentity>, CaError> {
    let now = sys::now();
    let node = state.node(identity.node).filter(|node| node.role == NodeRole::Manager);
    let (Some(cluster), Some(node)) = (state.cluster(), node) else { return Ok(None) };
    if !expires_soon(&identity.certificate, now) || key_of(&identity.certificate).is_none() {
        return Ok(None);
    }
    let subject = Subject { node: node.id, role: NodeRole::Manager, cluster: cluster.id };
    let certificate = sign_for_key(&Root::of(cluster), &identity.key, subject, now)?;
    Ok(Some(NodeIdentity { certificate, ..identity.clone() }))
}

/// Returns whether less than 10% of the certificate's lifetime is left. Normal renewal starts while
/// at least 20% is left, so `true` means that normal renewal has failed.
fn expires_soon(certificate: &str, now: Moment) -> bool {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok();
    let Some((from, until)) = der.and_then(|der| validity(&der)) else { return false };
    let seconds = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
    until.saturating_sub(seconds) < until.saturating_sub(from) / 10
}

/// Creates the record of a new cluster, with a new root and new tokens.
///
/// # Errors
/// If the root cannot be generated.
///
/// # Panics
/// Never, because a new root has a valid certificate.
pub fn generate_cluster(spec: ClusterSpec, now: Moment) -> Result<Cluster, CaError> {
    let key = generate_key().map_err(CaError::Key)?;
    let root_certificate = sign_root(&key, now)?;
    let digest = token::digest(&root_certificate).expect("it was just signed");
    Ok(Cluster {
        id: ClusterId::new(sys::random_bits()),
        meta: Meta::default(),
        spec,
        root_certificate,
        root_key: key.serialize_pem(),
        worker_token: generate_token(digest),
        manager_token: generate_token(digest),
        grants: Vec::new(),
        rotation: None,
        lock: Autolock::default(),
        epoch: ClusterEpoch::default(),
        former_managers: Vec::new(),
        edge: Default::default(),
        past_roots: Vec::new(),
        feature_level: FeatureLevel::default(),
    })
}

/// Generates a new root. Returns the certificate and its key, both as PEM.
///
/// # Errors
/// If a key cannot be generated.
pub fn generate_root() -> Result<(String, String), CaError> {
    let key = generate_key().map_err(CaError::Key)?;
    Ok((sign_root(&key, sys::now())?, key.serialize_pem()))
}

/// Generates a join token that contains a new secret.
#[must_use]
pub fn generate_token(digest: RootDigest) -> String {
    JoinToken { digest, secret: TokenSecret::new(sys::random_bits()) }.to_string()
}

fn generate_identity(cluster: &Cluster, node: NodeId, now: Moment) -> Result<NodeIdentity, CaError> {
    let key = generate_key().map_err(CaError::Key)?.serialize_pem();
    let subject = Subject { node, role: NodeRole::Manager, cluster: cluster.id };
    let certificate = sign_for_key(&Root::of(cluster), &key, subject, now)?;
    Ok(NodeIdentity { node, cluster: cluster.id, certificate, key, root: cluster.root_certificate.clone() })
}

/// Creates another manager for an existing cluster. Returns the manager's certificate, key and node
/// object.
///
/// # Errors
/// If a key cannot be generated or used.
pub fn generate_manager(
    cluster: &Cluster,
    description: NodeDescription,
    availability: Availability,
) -> Result<(NodeIdentity, Node), CaError> {
    let identity = generate_identity(cluster, NodeId::new(sys::random_bits()), sys::now())?;
    let identity = NodeIdentity { root: cluster.trust(), ..identity };
    let node = manager_node(&identity, description, availability, "restored the swarm");
    Ok((identity, node))
}

fn manager_node(
    identity: &NodeIdentity,
    description: NodeDescription,
    availability: Availability,
    message: &str,
) -> Node {
    let role = NodeRole::Manager;
    Node {
        id: identity.node,
        meta: Meta::default(),
        spec: NodeSpec { name: String::new(), labels: std::collections::BTreeMap::new(), availability, role },
        description,
        status: NodeStatus::new(NodeState::Unknown, message, ""),
        role,
        manager: None,
        certificate: identity.certificate.clone(),
        proven_key: None,
    }
}
