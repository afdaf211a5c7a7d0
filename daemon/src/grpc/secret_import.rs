//! Passes the import of a secret on to the manager of this node. The manager decides whether the node
//! may create the secret.

use skep_proto::pb;
use skep_proto::pb::secret_import_client::SecretImportClient;
use skep_proto::pb::secret_import_server::SecretImport;
use tonic::{Request, Response, Status};

use super::Reply;
use super::local::LocalService;

#[tonic::async_trait]
impl SecretImport for LocalService {
    async fn import_secret(&self, request: Request<pb::ImportSecretRequest>) -> Reply<pb::ImportSecretReply> {
        let unconnected = "failed to import the secret: this node has no connection to a manager; see `skep info`";
        let channel = self.networks.manager_channel().ok_or_else(|| Status::unavailable(unconnected))?;
        let reply = SecretImportClient::new(channel).import_secret(request.into_inner()).await?;
        Ok(Response::new(reply.into_inner()))
    }
}
