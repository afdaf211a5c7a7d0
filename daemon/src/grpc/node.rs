//! Answers the calls of the leader, through the link that this node opens in each session.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream;
use skep_agent::executor::{RuntimeExecutor, volume_requests};
use skep_api::node_link;
use skep_api::tunnel::{self, TunnelParts};
use skep_docker::{CallMetadata, RestrictedClient};
use skep_proto::model::TaskId;
use skep_proto::model::rights::PEER_HEADER;
use skep_proto::pb;
use skep_proto::pb::node_agent_server::{NodeAgent, NodeAgentServer};
use tokio::net::UnixStream;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::{Reply, ReplyStream, network, port_test};
use crate::backups::Holder;
use crate::membership::MembershipConfig;

/// The service `NodeAgent` for one session.
struct NodeService {
    config: MembershipConfig,
    executor: Arc<RuntimeExecutor>,
    holder: Arc<Holder>,
    leader: Channel,
}

/// Serves the leader of each session, until the caller drops the future.
pub(crate) async fn serve(config: MembershipConfig, executor: Arc<RuntimeExecutor>, holder: Arc<Holder>) {
    let mut sessions = executor.sessions();
    loop {
        let channel = sessions.borrow_and_update().1.clone();
        let serving = async {
            let Some(leader) = channel else { return std::future::pending::<()>().await };
            let (config, holder) = (config.clone(), Arc::clone(&holder));
            let service = NodeService { config, executor: Arc::clone(&executor), holder, leader: leader.clone() };
            let missed = || executor.note_file_changes(pb::FileChanges::default());
            node_link::serve(leader, Routes::new(NodeAgentServer::new(service)), missed).await;
        };
        tokio::select! {
            () = serving => {}
            _ = sessions.changed() => {}
        }
    }
}

fn done(result: Result<(), impl Into<Status>>) -> Reply<pb::Empty> {
    result.map(|()| Response::new(pb::Empty {})).map_err(Into::into)
}

#[tonic::async_trait]
impl NodeAgent for NodeService {
    type ReadHistoryStream = ReplyStream<pb::HistoryAnswer>;
    type ServeGuestStream = TunnelParts;
    type HoldOneOffStream = ReplyStream<pb::Empty>;
    type SendImageStream = TunnelParts;

    async fn read_history(&self, request: Request<Streaming<pb::HistoryQuestion>>) -> Reply<Self::ReadHistoryStream> {
        Ok(Response::new(self.config.history.answer(request.into_inner()).await?.map(Ok).boxed()))
    }

    async fn examine_network(&self, _: Request<pb::Empty>) -> Reply<pb::NetworkReport> {
        Ok(Response::new(network::report(self.config.runtime.mesh().clone(), &self.config.tasks.networks).await))
    }

    async fn test_ports(&self, request: Request<pb::PortTest>) -> Reply<pb::PortTestReply> {
        Ok(Response::new(port_test::run(request.get_ref(), port_test::TEST_TIME_MAX).await))
    }

    async fn serve_guest(&self, request: Request<Streaming<pb::TunnelPart>>) -> Reply<TunnelParts> {
        let mut inbound = request.into_inner();
        let guest = inbound.message().await?.and_then(|first| first.guest).unwrap_or_default();
        let pb::TunnelGuest { task, user, peer, denies_privileges } = *guest;
        let task = TaskId::from_bytes(&task).map_err(|error| Status::invalid_argument(error.to_string()))?;
        // The agent starts before Docker's API exists.
        let api = self.config.docker.clone().wait_for(Option::is_some).await.ok().and_then(|api| api.clone());
        let (api, (near, far)) = (api.ok_or_else(|| Status::unavailable("the daemon stops"))?, UnixStream::pair()?);
        let origin = CallMetadata::default().with(PEER_HEADER, &peer);
        tokio::spawn(
            async move { api.serve_guest(far, RestrictedClient { task, user, denies_privileges }, origin).await },
        );
        Ok(Response::new(tunnel::answer(near, inbound)))
    }

    async fn hold_one_off(&self, request: Request<pb::OneOffOrder>) -> Reply<Self::HoldOneOffStream> {
        let guard = self.executor.hold_one_off(request.into_inner()).await.map_err(Status::failed_precondition)?;
        let holding = async move {
            let _held = guard;
            std::future::pending().await
        };
        Ok(Response::new(stream::once(holding).boxed()))
    }

    async fn fetch_images(&self, request: Request<pb::ImageOrder>) -> Reply<pb::Empty> {
        done(self.executor.fetch_images(request.into_inner()).await)
    }

    async fn send_image(&self, request: Request<Streaming<pb::TunnelPart>>) -> Reply<TunnelParts> {
        self.executor.send_image(request.into_inner()).await.map(Response::new)
    }

    async fn find_image(&self, request: Request<pb::RefRequest>) -> Reply<pb::NodeImage> {
        Ok(Response::new(self.executor.exchange().find(request.into_inner().r#ref).await?))
    }

    async fn export_image(&self, request: Request<pb::RefRequest>) -> Reply<pb::ImageParts> {
        Ok(Response::new(self.executor.exchange().export(request.into_inner().r#ref).await?))
    }

    async fn keep_blobs(&self, request: Request<pb::ImagePlaces>) -> Reply<pb::Empty> {
        done(self.executor.exchange().keep(self.leader.clone(), request.into_inner()).await)
    }

    async fn send_blobs(&self, request: Request<pb::BlobDelivery>) -> Reply<pb::BlobDeliveryReply> {
        Ok(Response::new(pb::BlobDeliveryReply {
            is_busy: !self.executor.exchange().send(request.into_inner()).await?,
        }))
    }

    async fn sweep_blobs(&self, request: Request<pb::BlobSweep>) -> Reply<pb::Empty> {
        done(self.executor.exchange().sweep_as_ordered(self.leader.clone(), request.get_ref()).await)
    }

    async fn measure_volumes(&self, _: Request<pb::Empty>) -> Reply<pb::VolumeUsageReport> {
        Ok(Response::new(volume_requests::measure(self.config.containers.clone()).await))
    }

    async fn find_volumes(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::FoundVolumes> {
        let volumes = volume_requests::find(self.config.containers.volumes(), request.get_ref());
        Ok(Response::new(pb::FoundVolumes { volumes }))
    }

    async fn remove_volume(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::Empty> {
        done(
            volume_requests::remove(&self.config.containers, request.get_ref())
                .await
                .map_err(Status::failed_precondition),
        )
    }

    async fn restore_volume(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::Empty> {
        let restored = volume_requests::restore(self.config.containers.volumes(), request.get_ref()).await;
        done(restored.map_err(Status::failed_precondition))
    }

    async fn report_data(&self, _: Request<pb::Empty>) -> Reply<pb::FilledSources> {
        Ok(Response::new(self.executor.report_data().await))
    }

    async fn serve_repository(&self, request: Request<pb::HolderOrder>) -> Reply<pb::Empty> {
        self.holder.take(request.into_inner());
        Ok(Response::new(pb::Empty {}))
    }

    async fn note_file_changes(&self, request: Request<pb::FileChanges>) -> Reply<pb::Empty> {
        self.executor.note_file_changes(request.into_inner());
        Ok(Response::new(pb::Empty {}))
    }
}
