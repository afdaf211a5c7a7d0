//! The two ends of a tunnel. A tunnel carries one connection between a user and the container of a
//! task.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
pub use skep_api::tunnel::{outgoing, relay};
use skep_image::ImageStore;
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum number of open tunnels of this node. At this limit, the node accepts no new tunnel, and
/// the user who requested the tunnel gets an error from the manager.
const TUNNELS_MAX: usize = 128;

/// A function that serves the connection of a tunnel. It provides either the Docker API for the
/// container of one task, or a report about this node's networks.
pub type ServeGuest = dyn Fn(UnixStream, pb::TunnelOffer) -> BoxFuture<'static, ()> + Send + Sync;

/// The Docker API of this node. The daemon provides the implementation, because the agent does not
/// depend on the crate that implements the API.
#[derive(Clone)]
pub struct GuestApi(pub Arc<ServeGuest>);

impl fmt::Debug for GuestApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GuestApi")
    }
}

/// Accepts the tunnels that are offered by the manager. When the stream of offers ends, the
/// function closes all tunnels and returns.
pub(super) async fn listen(channel: &Channel, api: &GuestApi, images: &ImageStore) -> Result<(), Status> {
    let mut client = TaskAccessClient::new(channel.clone());
    let mut offers = client.listen_for_tunnels(pb::Empty {}).await?.into_inner();
    let mut tunnels = JoinSet::new();
    while let Some(offer) = offers.message().await? {
        while tunnels.try_join_next().is_some() {}
        if tunnels.len() < TUNNELS_MAX {
            let accepting: BoxFuture<'static, Result<(), Status>> = match offer.image_digest.is_empty() {
                true => Box::pin(accept(client.clone(), offer, api.clone())),
                false => Box::pin(super::image_copy::send(client.clone(), offer, images.clone())),
            };
            tunnels.spawn(async { accepting.await.inspect_err(|status| tracing::debug!(%status, "a tunnel broke")) });
        }
    }
    Ok(())
}

async fn accept(mut client: TaskAccessClient<Channel>, offer: pb::TunnelOffer, api: GuestApi) -> Result<(), Status> {
    let (out, parts) = outgoing(pb::TunnelPart { id: offer.id.clone(), ..pb::TunnelPart::default() });
    let inbound = client.accept_tunnel(parts).await?.into_inner();
    let (mut near, far) = UnixStream::pair()?;
    let relaying = async move { relay(&mut near, out, inbound).await };
    tokio::join!(relaying, (api.0)(far, offer)).0
}
