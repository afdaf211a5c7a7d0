//! The connection to the daemon's gRPC services, and helpers that all swarm endpoints share.

use serde_json::Value;
use skep_api::json::without_nulls;
use skep_proto::chain::chain;
use skep_proto::model::id::SHORT_IDS_HEADER;
use skep_proto::pb::authority_client::AuthorityClient;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::rights_client::RightsClient;
use tokio::net::UnixStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::call::{Call, Reply};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::node::SwarmState;
use crate::{CallMetadata, DaemonChannel};

/// Maximum size of a message from the managers in bytes. A larger message makes the call fail. The
/// largest message is a service with two specs.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Chunk size in bytes for streaming a list.
const LIST_PIECE_BYTES: usize = 64 << 10;

/// Returns whether the client is `docker`, or `skep`, which sends no user agent.
pub(super) fn is_command_line(call: &Call) -> bool {
    let agent = call.header("user-agent");
    agent.is_empty() || agent.starts_with("Docker-Client/")
}

/// A connection to the gRPC services of this daemon.
#[derive(Clone, Debug)]
pub(super) struct DaemonConnection(DaemonChannel);

impl DaemonConnection {
    /// Connects to the daemon.
    ///
    /// # Errors
    /// If the daemon's socket is closed.
    pub(super) async fn open(call: &Call) -> Result<Self, HttpError> {
        Self::with_metadata(call, call.client.metadata.clone()).await
    }

    async fn with_metadata(call: &Call, metadata: CallMetadata) -> Result<Self, HttpError> {
        let named = |channel| Self(metadata.on(channel));
        if let Some(source) = call.client.limited.as_ref().and_then(|limited| limited.source.as_ref()) {
            let unconnected = "failed to ask the managers: this node has no connection to them; try again later";
            return source().map(named).ok_or_else(|| HttpError::unavailable(unconnected));
        }
        Self::connect(call).await.map(named)
    }

    /// Connects without the client's token, to check its rights. The client must not get the answers.
    pub(super) async fn with_all_rights(call: &Call) -> Result<Self, HttpError> {
        Ok(Self(CallMetadata::default().on(Self::connect(call).await?)))
    }

    async fn connect(call: &Call) -> Result<Channel, HttpError> {
        let path = call.api.config.node.control_socket();
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(hyper_util::rt::TokioIo::new) }
        });
        // tonic requires an address, but the connector ignores it.
        let channel = Endpoint::from_static("http://skep").connect_with_connector(connector).await;
        let closed = |error| HttpError::unavailable(format!("failed to reach the daemon's socket: {}", chain(&error)));
        channel.map_err(closed)
    }

    /// Connects to the manager of this node.
    ///
    /// # Errors
    /// If this node is not a manager, or if it is locked.
    pub(super) async fn to_manager(call: &Call) -> Result<Self, HttpError> {
        if is_manager(call) { Self::open(call).await } else { Err(refusal(call)) }
    }

    /// Like [`Self::to_manager`]. Accepts short id prefixes if the client `only_shows` the answer. Other
    /// clients go on to change the object by its id, so a missing name must find nothing.
    pub(super) async fn for_reading(call: &Call, only_shows: bool) -> Result<Self, HttpError> {
        if only_shows && is_manager(call) {
            return Self::with_metadata(call, call.client.metadata.clone().with(SHORT_IDS_HEADER, "true")).await;
        }
        Self::to_manager(call).await
    }

    pub(super) fn control(&self) -> ControlClient<DaemonChannel> {
        ControlClient::new(self.0.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(super) fn authority(&self) -> AuthorityClient<DaemonChannel> {
        AuthorityClient::new(self.0.clone())
    }

    pub(super) fn rights(&self) -> RightsClient<DaemonChannel> {
        RightsClient::new(self.0.clone())
    }

    pub(super) fn images(&self) -> ClusterImagesClient<DaemonChannel> {
        ClusterImagesClient::new(self.0.clone())
    }

    pub(super) fn local(&self) -> LocalClient<DaemonChannel> {
        LocalClient::new(self.0.clone())
    }
}

/// Returns whether this node can serve swarm requests.
pub(super) fn is_manager(call: &Call) -> bool {
    call.client.is_limited() || call.api.config.node.swarm().is_manager
}

/// Returns the HTTP error for a swarm request to a node that is not an active manager.
pub(super) fn refusal(call: &Call) -> HttpError {
    let swarm = call.api.config.node.swarm();
    HttpError::unavailable(match swarm.state {
        SwarmState::Locked => {
            "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it."
        }
        SwarmState::Active => {
            "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
        }
        SwarmState::Error => {
            return HttpError::unavailable(format!("This node is not a swarm manager. {}", swarm.error));
        }
        SwarmState::Inactive | SwarmState::Pending => {
            "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
        }
    })
}

/// Returns the object version on which the client's update is based.
///
/// # Errors
/// If the version is missing or not a number.
pub(super) fn requested_version(call: &Call, kind: &str) -> Result<u64, HttpError> {
    let text = call.query.text("version");
    text.parse().map_err(|_| {
        HttpError::invalid(format!(
            "invalid {kind} version '{text}': strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

/// Reads a stream of entries to its end.
///
/// # Errors
/// If the managers end the stream with an error.
pub(super) async fn collect<T>(entries: Streaming<T>) -> Result<Vec<T>, HttpError> {
    Ok(futures_util::TryStreamExt::try_collect(entries).await?)
}

/// Returns a response whose body is one JSON object.
pub(super) fn object_reply(object: Value) -> Answer {
    Ok(Reply::json(&without_nulls(object)))
}

/// Converts each entry with `convert`, and responds with a JSON array of the results. Skips an
/// entry if the result is `None`. The array is streamed, because the JSON for a million tasks does
/// not fit into memory.
///
/// # Errors
/// If the managers fail before the first chunk is sent. A later error truncates the array.
pub(super) async fn list_reply<T: Send + 'static>(
    call: &Call,
    mut entries: Streaming<T>,
    convert: impl Fn(T) -> Option<Value> + Send + 'static,
) -> Answer {
    call.progress(|sender| async move {
        let (mut piece, mut separator) = ("[".to_owned(), "");
        while let Some(entry) = entries.message().await? {
            let Some(object) = convert(entry) else { continue };
            piece.push_str(std::mem::replace(&mut separator, ","));
            piece.push_str(&without_nulls(object).to_string());
            if piece.len() >= LIST_PIECE_BYTES && sender.send(std::mem::take(&mut piece)).await.is_err() {
                return Ok(());
            }
        }
        // Ignore send errors: they only mean that the client has disconnected.
        let _ = sender.send(piece + "]\n").await;
        Ok(())
    })
    .await
}
