//! Lets a machine join the cluster. Joining is idempotent: a repeated request returns the same
//! node. If the machine cancels the join, the node is removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{
    Availability, Cluster, JoinAttempt, Meta, Node, NodeId, NodeRole, NodeSpec, NodeState, NodeStatus,
};
use skep_proto::pb;

use super::super::certificate::{Root, Subject, sign_request};
use super::super::error::CaError;
use super::super::token::{self, AcceptedToken, return_use};
use super::{CaService, current_cluster, reply, write};
use skep_manager_state::store::{CallStore, Change, ProposeError, Refusal};
use skep_manager_state::sys;

/// Maximum number of attempts to commit a join or its cancellation. An attempt fails if it races
/// with another change, such as a duplicate join request or another use of the same token.
const TRIES: u32 = 4;

impl CaService {
    pub(super) async fn join_node(
        &self,
        store: &CallStore,
        request: pb::JoinRequest,
    ) -> Result<pb::JoinReply, CaError> {
        let attempt = attempt_of(&request.attempt)?;
        let mut tries = 0;
        loop {
            tries += 1;
            let cluster = current_cluster(&self.store)?;
            let existing = attempt.and_then(|attempt| self.node_of_attempt(attempt));
            let (node, changes) = match existing {
                Some(existing) => existing_node(&cluster, &request, &existing)?,
                None => self.new_node(&cluster, &request, attempt).await?,
            };
            let (id, role, reply) = (node.id, node.role, reply(&node, &cluster));
            match write(store, [changes, vec![Change::PutNode(Box::new(node))]].concat()).await {
                Ok(()) => {
                    tracing::info!(node.id = %id, ?role, "node joined");
                    return Ok(reply);
                }
                // Retry. An earlier copy of this join request may have created the node in the
                // meantime, and may also have used up the token.
                Err(error) if tries < TRIES && self.is_retryable(&error, attempt) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn is_retryable(&self, error: &CaError, attempt: Option<JoinAttempt>) -> bool {
        let is_stale = matches!(error, CaError::Write(ProposeError::Refused(Refusal::Stale { .. })));
        is_stale || attempt.is_some_and(|attempt| self.node_of_attempt(attempt).is_some())
    }

    fn node_of_attempt(&self, attempt: JoinAttempt) -> Option<Arc<Node>> {
        self.store.read().node(attempt.node()).cloned()
    }

    /// Returns a new node, and the changes that must be written together with it.
    ///
    /// A request without a token never creates a node. It only asks whether an earlier join created
    /// one. A machine sends such a request after a power failure interrupted its join, because the
    /// machine no longer has the token.
    async fn new_node(
        &self,
        cluster: &Cluster,
        request: &pb::JoinRequest,
        attempt: Option<JoinAttempt>,
    ) -> Result<(Node, Vec<Change>), CaError> {
        if let Some(attempt) = attempt.filter(|_| request.token.is_empty()) {
            self.store.wait_for_writes().await.map_err(CaError::Write)?;
            let existing = self.node_of_attempt(attempt).ok_or(CaError::UnknownAttempt)?;
            return existing_node(cluster, request, &existing);
        }
        let AcceptedToken { role, token } = token::check_token(cluster, &request.token, sys::now())?;
        let id = attempt.map_or_else(|| NodeId::new(sys::random_bits()), JoinAttempt::node);
        Ok((joining_node(cluster, request, id, role)?, vec![Change::UseToken(token)]))
    }

    /// Cancels a join: removes the node that the join created, unless its machine has already
    /// connected. First waits until all pending changes are applied, because one of them may create
    /// that node. Returns whether a node was removed.
    pub(super) async fn withdraw_join(&self, request: &pb::WithdrawRequest) -> Result<bool, CaError> {
        let attempt = attempt_of(&request.attempt)?.ok_or(CaError::Attempt)?;
        self.store.wait_for_writes().await.map_err(CaError::Write)?;
        let mut tries = 0;
        loop {
            tries += 1;
            let Some(node) = self.node_of_attempt(attempt).filter(|node| node.has_never_connected()) else {
                return Ok(false);
            };
            let given_back = return_use(&*current_cluster(&self.store)?, &request.token, node.role);
            let removal = Change::RemoveNode { node: node.id, if_version: node.meta.version };
            let use_back = given_back.map(|cluster| Change::PutCluster(Box::new(cluster)));
            match write(&self.store, std::iter::once(removal).chain(use_back).collect()).await {
                Ok(()) => {
                    tracing::info!(node.id = %node.id, "removed a node whose join was cancelled before it connected");
                    return Ok(true);
                }
                Err(CaError::Write(ProposeError::Refused(_))) if tries < TRIES => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn attempt_of(bytes: &[u8]) -> Result<Option<JoinAttempt>, CaError> {
    match bytes {
        [] => Ok(None),
        bytes => JoinAttempt::from_bytes(bytes).map(Some).ok_or(CaError::Attempt),
    }
}

/// Returns the node from an earlier join request, after updating its description and key from the
/// current request.
fn existing_node(
    cluster: &Cluster,
    request: &pb::JoinRequest,
    existing: &Node,
) -> Result<(Node, Vec<Change>), CaError> {
    if !existing.has_never_connected() {
        return Err(CaError::AlreadyConnected { node: existing.id });
    }
    let described = joining_node(cluster, request, existing.id, existing.role)?;
    let Node { description, certificate, .. } = described;
    Ok((Node { description, certificate, proven_key: None, ..existing.clone() }, Vec::new()))
}

fn joining_node(cluster: &Cluster, request: &pb::JoinRequest, id: NodeId, role: NodeRole) -> Result<Node, CaError> {
    // If the request specifies no availability, the node accepts tasks.
    let availability = match request.availability() {
        pb::Availability::Unspecified => Availability::Active,
        given => given.try_into()?,
    };
    let subject = Subject { node: id, role, cluster: cluster.id };
    Ok(Node {
        id,
        meta: Meta::default(),
        spec: NodeSpec { name: String::new(), labels: BTreeMap::new(), availability, role },
        description: request.description.clone().unwrap_or_default().into(),
        status: NodeStatus::new(NodeState::Unknown, "joined", ""),
        role,
        // A new manager is not yet a member of the Raft group. It asks for membership when it is
        // ready to serve.
        manager: None,
        proven_key: None,
        certificate: sign_request(&Root::of(cluster), &request.csr, subject, sys::now())?,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn join_attempt_id_with_a_wrong_length_is_refused() {
        assert_eq!(attempt_of(&[]).unwrap(), None);
        assert_eq!(attempt_of(&[7; 32]).unwrap(), Some(JoinAttempt::new([7; 32])));
        assert_matches!(attempt_of(&[7; 31]), Err(CaError::Attempt));
    }
}
