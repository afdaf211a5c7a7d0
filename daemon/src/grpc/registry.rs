//! Pulls images and verifies registry credentials.

use std::time::Duration;

use skep_image::oci::Platform;
use skep_image::parse_reference;
use skep_image::registry::{
    Credentials, LayerProgress, LayerState, PullProgress, PullRequest, PulledImage, Registries, RunningPull,
};
use skep_proto::pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::ReplyStream;
use super::image::image_message;
use super::status::{image_status, invalid, registry_status};

/// Minimum time between two progress messages. Users could not read faster updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of progress messages in the queue for a slow client. Each message contains the
/// complete progress, so one is enough.
const WAITING_MESSAGES_MAX: usize = 1;

/// Pulls an image and reports the progress.
pub(crate) fn pull(
    registries: &Registries,
    request: pb::PullImageRequest,
) -> Result<ReplyStream<pb::PullImageReply>, Status> {
    let name = parse_reference(&request.reference).map_err(|error| invalid(&error))?;
    let platform = Some(request.platform).filter(|text| !text.is_empty()).map(|text| Platform::parse(&text));
    let platform = platform.transpose().map_err(|error| invalid(&error))?;
    let credentials = request.credentials.map(credentials);
    let pull = registries.pull(PullRequest { name, platform, credentials });
    let (replies, stream) = mpsc::channel(WAITING_MESSAGES_MAX);
    tokio::spawn(async move {
        tokio::select! {
            () = replies.closed() => {}
            () = report(pull, &replies) => {}
        }
    });
    Ok(Box::pin(ReceiverStream::new(stream)))
}

/// Sends progress messages during a pull, and the result at the end. Ignores `send` errors, because
/// the pull is cancelled anyway when the client closes the channel.
async fn report(pull: RunningPull, replies: &mpsc::Sender<Result<pb::PullImageReply, Status>>) {
    let mut progress = pull.progress();
    let last = progress.clone();
    let updates = async {
        while progress.changed().await.is_ok() {
            let message = progress_message(&progress.borrow_and_update());
            let _ = replies.send(Ok(message)).await;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    };
    let result = tokio::select! {
        result = pull.finish() => result,
        () = updates => return,
    };
    let message = result
        .map(|pulled| pb::PullImageReply { pulled: Some(pulled_message(&pulled)), ..progress_message(&last.borrow()) });
    let _ = replies.send(message.map_err(|error| registry_status(&error))).await;
}

/// Resolves an image name to its current digest or id.
pub(crate) async fn resolve(registries: &Registries, request: pb::ResolveImageRequest) -> pb::ResolveImageReply {
    let credentials = request.credentials.map(credentials);
    let pinned = registries.pin(&request.reference, credentials.as_ref(), !request.local_only).await;
    pb::ResolveImageReply { content: pinned.content, warning: pinned.warning.unwrap_or_default(), ..Default::default() }
}

/// Checks whether a registry accepts the credentials.
pub(crate) async fn check_login(
    registries: &Registries,
    request: pb::CheckRegistryLoginRequest,
) -> Result<pb::CheckRegistryLoginReply, Status> {
    // The registry name must be valid as part of an image name. Otherwise, the credentials could
    // never be used.
    let name = parse_reference(&format!("{}/x", request.registry)).map_err(|error| image_status(&error))?;
    let credentials = credentials(request.credentials.unwrap_or_default());
    let checked = registries.log_in(name.registry(), &credentials).await;
    checked.map_err(|error| registry_status(&error))?;
    Ok(pb::CheckRegistryLoginReply {})
}

/// Converts the credentials of a request.
pub(crate) fn credentials(message: pb::RegistryCredentials) -> Credentials {
    match message {
        pb::RegistryCredentials { identity_token, .. } if !identity_token.is_empty() => {
            Credentials::IdentityToken(identity_token)
        }
        pb::RegistryCredentials { username, password, .. } => Credentials::Password { username, password },
    }
}

fn progress_message(progress: &PullProgress) -> pb::PullImageReply {
    pb::PullImageReply { layers: progress.layers.iter().map(layer_message).collect(), pulled: None }
}

fn layer_message(layer: &LayerProgress) -> pb::LayerProgress {
    let (state, downloaded_bytes) = match layer.state {
        LayerState::Waiting => (pb::LayerState::Waiting, 0),
        LayerState::Downloading(bytes) => (pb::LayerState::Downloading, bytes),
        LayerState::Unpacking => (pb::LayerState::Unpacking, layer.size_bytes),
        LayerState::Done => (pb::LayerState::Done, layer.size_bytes),
        LayerState::Exists => (pb::LayerState::Exists, 0),
        // These states occur only during a push.
        LayerState::Preparing | LayerState::Pushing(_) | LayerState::Pushed | LayerState::Mounted => {
            (pb::LayerState::Waiting, 0)
        }
    };
    let (digest, size_bytes) = (layer.digest.to_string(), layer.size_bytes);
    pb::LayerProgress { digest, size_bytes, downloaded_bytes, state: state.into() }
}

fn pulled_message(pulled: &PulledImage) -> pb::PulledImage {
    pb::PulledImage {
        image: Some(image_message(&pulled.image)),
        digest: pulled.digest.to_string(),
        is_new: pulled.is_new,
    }
}
