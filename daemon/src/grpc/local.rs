//! Implements the generated gRPC trait of the local socket. Each method only calls a function of a
//! neighbouring module.

use std::sync::Arc;

use skep_agent::network::NodeNetworks;
use skep_engine::container::Containers;
use skep_image::registry::Registries;
use skep_proto::pb;
use skep_proto::pb::local_server::Local;
use skep_runtime::Runtime;
use tonic::{Request, Response, Status, Streaming};

use super::{Reply, ReplyStream, container, image, network, registry, swarm};
use crate::audit::{self, AuditQueue};
use crate::membership::Membership;

/// Serves the requests on the local socket that concern this machine. The `Gate` serves the
/// requests that concern the cluster.
#[derive(Clone, Debug)]
pub(crate) struct LocalService {
    /// Runs the containers and stores the images.
    pub runtime: Arc<Runtime>,
    /// The containers of users and of tasks.
    pub containers: Containers,
    /// Pulls images.
    pub registries: Registries,
    /// The role of this machine in a swarm.
    pub membership: Arc<Membership>,
    /// Has the connection of this node to its manager.
    pub networks: NodeNetworks,
    /// Takes the records of changes of this machine.
    pub audit: AuditQueue,
}

impl LocalService {
    /// Makes a change, and records it if it succeeds.
    async fn change<T, R, F: Future<Output = Result<R, Status>>>(
        &self,
        (action, object): (&str, String),
        request: Request<T>,
        make: impl FnOnce(T) -> F,
    ) -> Reply<R> {
        let record = audit::record(pb::AuditKind::Local, action, request.metadata().as_ref());
        let reply = make(request.into_inner()).await?;
        self.audit.add(pb::AuditRecord { object, ..record });
        Ok(Response::new(reply))
    }
}

#[tonic::async_trait]
impl Local for LocalService {
    type ListContainersStream = ReplyStream<pb::Container>;
    type ContainerLogsStream = ReplyStream<pb::ContainerLogsReply>;
    type ListImagesStream = ReplyStream<pb::Image>;
    type PullImageStream = ReplyStream<pb::PullImageReply>;

    async fn info(&self, request: Request<pb::InfoRequest>) -> Reply<pb::InfoReply> {
        if request.metadata().contains_key("authorization") {
            return Ok(Response::new(swarm::limited_info(&self.membership).await));
        }
        Ok(Response::new(swarm::info(&self.membership, &self.runtime).await))
    }

    async fn swarm_init(&self, request: Request<pb::SwarmInitRequest>) -> Reply<pb::SwarmInitReply> {
        self.change(("init", "swarm".into()), request, |it| swarm::init(&self.membership, it)).await
    }

    async fn swarm_join(&self, request: Request<pb::SwarmJoinRequest>) -> Reply<pb::SwarmJoinReply> {
        self.change(("join", "swarm".into()), request, |it| swarm::join(&self.membership, it)).await
    }

    async fn swarm_leave(&self, request: Request<pb::SwarmLeaveRequest>) -> Reply<pb::SwarmLeaveReply> {
        // The node cannot report anything after it has left, so the record describes the request.
        let record = audit::record(pb::AuditKind::Local, "leave", request.metadata().as_ref());
        self.audit.add(pb::AuditRecord { object: "swarm".into(), detail: "requested".into(), ..record });
        swarm::leave(&self.membership, request.into_inner()).await.map(Response::new)
    }

    async fn swarm_unlock(&self, request: Request<pb::SwarmUnlockRequest>) -> Reply<pb::SwarmUnlockReply> {
        self.change(("unlock", "swarm".into()), request, |it| swarm::unlock(&self.membership, it)).await
    }

    async fn swarm_restore(&self, request: Request<Streaming<pb::SwarmRestoreRequest>>) -> Reply<pb::SwarmInitReply> {
        self.change(("restore", "swarm".into()), request, |it| swarm::restore(&self.membership, it)).await
    }

    async fn examine_network(&self, _: Request<pb::Empty>) -> Reply<pb::NetworkReport> {
        network::examine(self.runtime.mesh().clone(), &self.networks).await.map(Response::new)
    }

    async fn list_containers(&self, request: Request<pb::ListContainersRequest>) -> Reply<Self::ListContainersStream> {
        Ok(Response::new(container::list(&self.containers, request.into_inner().all)))
    }

    async fn inspect_container(&self, request: Request<pb::ContainerRef>) -> Reply<pb::Container> {
        container::inspect(&self.containers, &request.into_inner().r#ref).map(Response::new)
    }

    async fn container_logs(&self, request: Request<pb::ContainerLogsRequest>) -> Reply<Self::ContainerLogsStream> {
        container::logs(&self.containers, &request.into_inner()).map(Response::new)
    }

    async fn list_images(&self, _: Request<pb::ListImagesRequest>) -> Reply<ReplyStream<pb::Image>> {
        image::list(self.runtime.images()).await.map(Response::new)
    }

    async fn inspect_image(&self, request: Request<pb::ImageRef>) -> Reply<pb::Image> {
        image::inspect(self.runtime.images(), request.into_inner().r#ref).await.map(Response::new)
    }

    async fn remove_image(&self, request: Request<pb::RemoveImageRequest>) -> Reply<pb::RemoveImageReply> {
        let object = format!("image {}", request.get_ref().r#ref);
        self.change(("remove", object), request, |it| image::remove(self.runtime.images(), it)).await
    }

    async fn tag_image(&self, request: Request<pb::TagImageRequest>) -> Reply<pb::TagImageReply> {
        let object = format!("image {}", request.get_ref().target);
        self.change(("tag", object), request, |it| image::tag(self.runtime.images(), it)).await
    }

    async fn import_image(&self, request: Request<Streaming<pb::ImageUpload>>) -> Reply<pb::ImageUploadReply> {
        self.change(("import", "image".into()), request, |it| image::import(self.runtime.images(), it)).await
    }

    async fn load_image(&self, request: Request<Streaming<pb::ImageUpload>>) -> Reply<pb::ImageUploadReply> {
        self.change(("load", "image".into()), request, |it| image::load(self.runtime.images(), it)).await
    }

    async fn pull_image(&self, request: Request<pb::PullImageRequest>) -> Reply<ReplyStream<pb::PullImageReply>> {
        let object = format!("image {}", request.get_ref().reference);
        self.change(("pull", object), request, |it| std::future::ready(registry::pull(&self.registries, it))).await
    }

    async fn resolve_image(&self, request: Request<pb::ResolveImageRequest>) -> Reply<pb::ResolveImageReply> {
        let (metadata, _, request) = request.into_parts();
        crate::registry::resolve(self, metadata.as_ref(), request).await.map(Response::new)
    }

    async fn list_image_volumes(&self, request: Request<pb::ListImageVolumesRequest>) -> Reply<pb::ImageVolumes> {
        let (metadata, _, request) = request.into_parts();
        Ok(Response::new(crate::registry::image_volumes(self, metadata.as_ref(), request).await))
    }

    async fn check_registry_login(
        &self,
        request: Request<pb::CheckRegistryLoginRequest>,
    ) -> Reply<pb::CheckRegistryLoginReply> {
        registry::check_login(&self.registries, request.into_inner()).await.map(Response::new)
    }
}
