//! RPCs for the cluster object and the join tokens.

use skep_proto::convert::required;
use skep_proto::model::{Cluster, ClusterSpec, Moment, TokenSecret};
use skep_proto::pb;

use super::control::ControlService;
use super::lock;
use crate::api::ApiError;
use crate::api::tokens::{self, TokenOptions};
use crate::store::{Change, State};
use crate::sys;

impl ControlService {
    pub(super) fn cluster(&self) -> Result<pb::ClusterReply, ApiError> {
        let state = self.store.read();
        let cluster = state.cluster().ok_or(ApiError::NoCluster)?;
        let addresses = state.nodes().filter_map(|node| node.manager.as_ref()).map(|manager| manager.address.clone());
        let manager_addresses: Vec<String> = addresses.collect();
        // Never send the private key of the root certificate. Send the unlock key only in the reply
        // to `get_unlock_key`.
        let mut cluster = pb::Cluster { root_key: String::new(), lock: None, ..cluster.as_ref().into() };
        if let Some(rotation) = &mut cluster.rotation {
            rotation.key.clear();
        }
        Ok(pb::ClusterReply {
            cluster: Some(cluster),
            manager_addresses,
            pending_locks: lock::pending_locks(&state, &self.store.leader_state()),
        })
    }

    /// Changes the settings of the cluster.
    pub(super) async fn change_cluster(&self, request: pb::UpdateClusterRequest) -> Result<pb::ClusterReply, ApiError> {
        let spec = ClusterSpec::try_from(required(request.spec, "update cluster request", "spec")?)?;
        if request.version == 0 {
            return Err(ApiError::NoVersion { what: "the swarm".to_owned() });
        }
        let mut cluster = Cluster::clone(self.store.read().cluster().ok_or(ApiError::NoCluster)?);
        if spec.raft != cluster.spec.raft {
            return Err(ApiError::RaftTiming);
        }
        if spec.overlay != cluster.spec.overlay {
            return Err(ApiError::OverlaySettings);
        }
        (cluster.meta.version, cluster.spec) = (request.version, spec);
        cluster.lock = cluster.lock.with_enabled(spec.autolock, lock::new_unlock_key());
        self.propose(Change::PutCluster(Box::new(cluster))).await?;
        self.cluster()
    }

    /// Replaces the join token of a role. Nodes can no longer join with the old token. Nodes that
    /// have already joined stay in the cluster.
    pub(super) async fn rotate(&self, request: &pb::TokenRequest) -> Result<pb::TokenReply, ApiError> {
        self.write_tokens(request, TokenOptions::rotate).await
    }

    /// Creates an additional join token that has limits.
    pub(super) async fn create_token(&self, request: &pb::TokenRequest) -> Result<pb::TokenReply, ApiError> {
        self.write_tokens(request, TokenOptions::create).await
    }

    async fn write_tokens(
        &self,
        request: &pb::TokenRequest,
        write: fn(TokenOptions, &mut Cluster, TokenSecret, Moment) -> Result<(), ApiError>,
    ) -> Result<pb::TokenReply, ApiError> {
        let options = TokenOptions::new(request)?;
        let (secret, now) = (TokenSecret::new(sys::random_bits()), sys::now());
        let change = |state: &State| {
            let mut cluster = Cluster::clone(state.cluster().ok_or(ApiError::NoCluster)?);
            write(options, &mut cluster, secret, now)?;
            Ok(Change::PutCluster(Box::new(cluster)))
        };
        self.propose_newest(change).await?;
        let token = self.store.read().cluster().and_then(|cluster| tokens::with_secret(cluster, secret));
        // If the token is missing, another request has already replaced it.
        let token = token.ok_or(ApiError::TokenGone)?;
        Ok(pb::TokenReply { token, manager_addresses: self.cluster()?.manager_addresses })
    }
}
