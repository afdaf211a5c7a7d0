//! The Ca service. [`join`] lets machines join the cluster, and [`rotation`] replaces the root
//! certificate.

mod join;
mod rotation;

use std::sync::Arc;

use skep_proto::model::{Cluster, Node, NodeRole};
use skep_proto::pb;
use skep_proto::pb::ca_server::Ca;
use tonic::{Request, Response, Status};

pub use self::rotation::AuthorityService;
use super::certificate::{Root, Subject, sign_request};
use super::error::CaError;
use skep_manager_state::caller::{Caller, PeerAddress};
use skep_manager_state::store::{Change, ProposeError, Refusal, Store, StoreView, Transaction};
use skep_manager_state::sys;

/// Maximum number of attempts to renew a certificate. An attempt fails only if it races with
/// another update of the node object. Four failures in a row are very unlikely. In that case, the
/// node retries later.
const RENEW_TRIES: u32 = 4;

/// The Ca service.
#[derive(Clone, Debug)]
pub struct CaService {
    store: Store,
}

impl CaService {
    /// Creates the service. It signs certificates with the root certificate that is stored in
    /// `store`.
    #[must_use]
    pub fn new(store: Store) -> Self {
        Self { store }
    }

    async fn renew_certificate(&self, caller: Caller, csr: &str) -> Result<pb::JoinReply, CaError> {
        let mut tries = 0;
        loop {
            tries += 1;
            let node = self.renewed_node(caller, csr)?;
            let cluster = current_cluster(&self.store)?;
            let reply = reply(&node, &cluster);
            match write(&self.store, vec![Change::PutNode(Box::new(node))]).await {
                Ok(()) => return Ok(reply),
                Err(CaError::Write(ProposeError::Refused(Refusal::Stale { .. }))) if tries < RENEW_TRIES => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Signs a new certificate for the caller, and returns the updated node object. The certificate
    /// gets the node's current role from the cluster state, not the role in the old certificate.
    fn renewed_node(&self, caller: Caller, csr: &str) -> Result<Node, CaError> {
        let cluster = current_cluster(&self.store)?;
        let mut node = {
            let state = self.store.read();
            let identity = caller.require_known_key(&state)?;
            let node = state.node(identity.node).expect("require_key found it in the same state");
            Node { proven_key: Some(identity.key), ..Node::clone(node) }
        };
        let subject = Subject { node: node.id, role: node.role, cluster: cluster.id };
        node.certificate = sign_request(&Root::of(&cluster), csr, subject, sys::now())?;
        Ok(node)
    }
}

fn current_cluster(store: &StoreView) -> Result<Arc<Cluster>, CaError> {
    store.read().cluster().cloned().ok_or(CaError::NoCluster)
}

async fn write(store: &Store, changes: Vec<Change>) -> Result<(), CaError> {
    let written = store.propose(Transaction { changes, at: sys::now() }).await;
    match written {
        Ok(_) => Ok(()),
        // Another machine has used up the token since `check_token` accepted it. Return the
        // same error that `check_token` would return now.
        Err(ProposeError::Refused(Refusal::Token(error))) => Err(error.into()),
        Err(ProposeError::Refused(Refusal::NoToken)) => Err(CaError::WrongSecret),
        Err(error) => Err(CaError::Write(error)),
    }
}

fn reply(node: &Node, cluster: &Cluster) -> pb::JoinReply {
    pb::JoinReply {
        node_id: node.id.to_bytes(),
        certificate: node.certificate.clone(),
        role: pb::NodeRole::from(node.role).into(),
        trust: cluster.trust(),
        // A new manager needs the autolock settings now, so that it never writes its keys to disk
        // unencrypted. It receives the rest of the state later.
        lock: (node.role == NodeRole::Manager).then(|| (&cluster.lock.without_previous_keys()).into()),
    }
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root(&self, request: Request<pb::GetRootRequest>) -> Result<Response<pb::GetRootReply>, Status> {
        let certificate = current_cluster(&self.store)?.root_certificate.clone();
        let caller = PeerAddress::of(request.extensions()).map(|peer| peer.0.ip().to_canonical().to_string());
        Ok(Response::new(pb::GetRootReply { certificate, caller_address: caller.unwrap_or_default() }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let store = self.store.for_call(&request)?;
        Ok(Response::new(self.join_node(&store, request.into_inner()).await?))
    }

    async fn withdraw(&self, request: Request<pb::WithdrawRequest>) -> Result<Response<pb::WithdrawReply>, Status> {
        let removed = self.withdraw_join(request.get_ref()).await?;
        Ok(Response::new(pb::WithdrawReply { removed }))
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let caller = Caller::of(request.extensions());
        let renewed = self.renew_certificate(caller, &request.into_inner().csr).await;
        Ok(Response::new(renewed?))
    }
}
