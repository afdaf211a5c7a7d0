//! Gets blobs from the nodes that store them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use skep_image::blobs::{BlobPeer, BlobSource};
use skep_image::registry::SearchError;
use skep_image::{Digest, ImageError, ImageStore};
use skep_proto::chain::chain;
use skep_proto::model::{NodeId, TaskId};
use skep_proto::pb;
use skep_proto::pb::image_agent_client::ImageAgentClient;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::{CONNECT_TIME_MAX, ExchangeError, ImageExchange, SILENCE_MAX};
use crate::executor::manager::ManagerLink;
use crate::executor::peer::{blocking_socket, listen, secure_as_target};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A copy fails after this many rounds in which the holders were busy.
const BUSY_ROUNDS_MAX: u32 = 1_800;

/// A task fails after this many attempts. They outlast an election or the restart of a holder.
const ATTEMPTS_MAX: u32 = 5;

/// Reads the blobs that this node needs. It runs again with the next holder after a failure.
type BlobReader = Arc<dyn Fn(&ImageStore, &mut dyn BlobSource) -> Result<(), ExchangeError> + Send + Sync>;

impl ExchangeError {
    /// Returns whether another holder cannot help.
    fn is_final(&self) -> bool {
        match self {
            Self::Image(error) | Self::Search(SearchError::Document(error)) => {
                matches!(error, ImageError::NoSpace { .. } | ImageError::Disk { .. })
            }
            other => matches!(other, Self::Search(_)),
        }
    }
}

impl ImageExchange {
    /// Adds the image with this digest to the image store. `path` is its name without the registry.
    /// Returns false if the cluster does not store the image, or if there is no session and
    /// `waits_for_manager` is false: a registry can answer while no manager does.
    pub(in crate::executor) async fn install(
        &self,
        manager: &ManagerLink,
        task: TaskId,
        (path, digest): (&str, &str),
        waits_for_manager: bool,
    ) -> Result<bool, ExchangeError> {
        let (claim, mut attempts) =
            (pb::ImageClaim { task: task.to_bytes(), digest: digest.to_owned(), blobs: Vec::new() }, 1);
        loop {
            let channel = if waits_for_manager { Some(manager.channel().await) } else { manager.current_channel() };
            let Some(channel) = channel else { return Ok(false) };
            match self.install_once(ImageAgentClient::new(channel), &claim, path).await {
                Err(error) if !error.is_final() && attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn install_once(
        &self,
        mut client: ImageAgentClient<Channel>,
        claim: &pb::ImageClaim,
        path: &str,
    ) -> Result<bool, ExchangeError> {
        let asked = timeout(CONNECT_TIME_MAX, client.get_image_places(claim.clone())).await;
        let places = match asked.map_err(io::Error::from)? {
            Err(status) if status.code() == Code::NotFound => return Ok(false),
            reply => reply?.into_inner(),
        };
        let _turn = self.installing.lock().await;
        if self.images.contains(&claim.digest) {
            return Ok(true);
        }
        let by_id = places.parts.as_ref().filter(|parts| parts.image_id == claim.digest);
        let (first, path) = (Digest::parse(by_id.map_or(&claim.digest, |parts| &parts.digest))?, path.to_owned());
        let exported = by_id.map(|parts| Digest::parse(&parts.image_id)).transpose()?;
        let read: BlobReader =
            Arc::new(move |images, source| Ok(images.install_blobs(&path, &first, exported.as_ref(), source)?));
        let local = Arc::clone(&read);
        match self.with_store(move |images| local(&images, &mut images.cluster_blobs())).await {
            Err(ExchangeError::Search(SearchError::Document(error)))
                if !matches!(error, ImageError::NoSpace { .. }) =>
            {
                self.receive(&client, claim, &places, read).await?;
            }
            result => result?,
        }
        // Only the node that exported the manifest has said that it belongs to this image id.
        Ok(self.images.get(&claim.digest).map(|_| true)?)
    }

    /// Calls `read` with one holder after the other, until it succeeds.
    pub(super) async fn receive(
        &self,
        client: &ImageAgentClient<Channel>,
        claim: &pb::ImageClaim,
        places: &pb::ImagePlaces,
        read: BlobReader,
    ) -> Result<(), ExchangeError> {
        let (mut holders, mut reasons) = (places.holders.clone(), Vec::new());
        for round in 1..=BUSY_ROUNDS_MAX {
            for holder in std::mem::take(&mut holders) {
                let request = pb::BlobsRequest { claim: Some(claim.clone()), source: holder.node.clone(), port: 0 };
                match self.receive_from(client.clone(), request, &places.own_address, Arc::clone(&read)).await {
                    Err(ExchangeError::Manager(it))
                        if it.code() == Code::ResourceExhausted && round < BUSY_ROUNDS_MAX =>
                    {
                        holders.push(holder)
                    }
                    Err(ExchangeError::Manager(status)) => reasons.push(status.message().to_owned()),
                    Err(
                        ExchangeError::Image(ImageError::Input { source })
                        | ExchangeError::Search(SearchError::Document(ImageError::Input { source })),
                    ) => reasons.push(format!("{}: {source}", holder.hostname)),
                    Err(error) if !error.is_final() => {
                        reasons.push(format!("{}: failed to {}", holder.hostname, chain(&error)))
                    }
                    result => return result,
                }
            }
            if holders.is_empty() {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        Err(ExchangeError::NoHolder(if reasons.is_empty() {
            "no other node stores it".to_owned()
        } else {
            reasons.join("; ")
        }))
    }

    async fn receive_from(
        &self,
        mut client: ImageAgentClient<Channel>,
        request: pb::BlobsRequest,
        own_address: &str,
        read: BlobReader,
    ) -> Result<(), ExchangeError> {
        let (own, source) = (self.identity()?, NodeId::from_bytes(&request.source).map_err(io::Error::other)?);
        let socket = {
            let _port = self.port.lock().await;
            let listener = TcpListener::from_std(listen(own_address.parse().map_err(io::Error::other)?)?)?;
            let port = listener.local_addr()?.port().into();
            let accepting = async {
                client.request_blobs(pb::BlobsRequest { port, ..request }).await?;
                Ok::<_, ExchangeError>(blocking_socket(listener.accept().await?.0, SILENCE_MAX)?)
            };
            timeout(2 * CONNECT_TIME_MAX, accepting).await.map_err(io::Error::from)??
        };
        self.with_store(move |images| read(&images, &mut BlobPeer(secure_as_target(socket, &own, source)?))).await
    }
}
