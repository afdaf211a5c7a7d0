//! Calls the leader about the images of the cluster, in the name of a client.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::TryStreamExt;
use http::{HeaderMap, Request};
use skep_api::link::ApiLink;
use skep_image::Digest;
use skep_image::blobs::BlobStore;
use skep_proto::model::rights::{PEER_HEADER, USER_HEADER};
use skep_proto::pb;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use tonic::Status;
use tonic::body::Body;

use crate::grpc::local::LocalService;

/// The headers that say for whom a call is made.
const CALLER_HEADERS: [&str; 3] = ["authorization", USER_HEADER, PEER_HEADER];

/// The registry, for one client of this manager.
#[derive(Clone, Debug)]
pub(crate) struct ClusterRegistry {
    pub(super) node: Vec<u8>,
    pub(super) blobs: BlobStore,
    /// Passes calls to the manager, with the headers of the client.
    pub(crate) link: ApiLink,
}

impl ClusterRegistry {
    /// Returns `None` if this node is not a manager. `headers` name the client.
    pub(crate) async fn open(local: &LocalService, headers: &HeaderMap) -> Option<Self> {
        let (node, gate) = local.membership.manager_gate().await?;
        let caller = headers.iter().filter(|(name, _)| CALLER_HEADERS.contains(&name.as_str()));
        let caller: HeaderMap = caller.map(|(name, value)| (name.clone(), value.clone())).collect();
        let link = ApiLink::Inside(Arc::new(move |mut request: Request<Body>| {
            request.headers_mut().extend(caller.clone());
            gate.call(request)
        }));
        Some(Self { node: node.to_bytes(), blobs: local.runtime.images().cluster_blobs(), link })
    }

    pub(super) fn client(&self) -> ClusterImagesClient<ApiLink> {
        ClusterImagesClient::new(self.link.clone())
    }

    /// Fails if the client may not use a repository. No tag has the name `-`, so the answer is empty.
    pub(super) async fn check_access(&self, repository: &str) -> Result<(), Status> {
        self.images(repository, "-", "").await.map(drop)
    }

    /// Returns the images that meet all conditions. An empty text is no condition.
    pub(super) async fn images(
        &self,
        repository: &str,
        tag: &str,
        digest: &str,
    ) -> Result<Vec<pb::ImageContent>, Status> {
        let wanted = pb::ImageSelector {
            repository: repository.into(),
            tag: tag.into(),
            digest: digest.into(),
            ..Default::default()
        };
        self.selected(wanted).await
    }

    /// Returns the file of a blob of the cluster. Gets the blob from its holders if this node lacks it.
    pub(crate) async fn own_copy(&self, digest: &str) -> io::Result<PathBuf> {
        let parsed = Digest::parse(digest).map_err(io::Error::other)?;
        if self.blobs.claim(&parsed).is_none() {
            let blob = Some(pb::ImageSelector { digest: digest.to_owned(), ..Default::default() });
            let copied = self.client().get_blob_copy(pb::BlobCopyRequest { blob, node: self.node.clone() }).await;
            copied.map_err(|status| io::Error::other(status.message().to_owned()))?;
        }
        Ok(self.blobs.path(&parsed))
    }

    /// Returns the images that meet the conditions of a selector.
    pub(super) async fn selected(&self, wanted: pb::ImageSelector) -> Result<Vec<pb::ImageContent>, Status> {
        let entries = self.client().list_cluster_images(wanted).await?.into_inner();
        entries.map_ok(|entry| entry.image.unwrap_or_default()).try_collect().await
    }
}
