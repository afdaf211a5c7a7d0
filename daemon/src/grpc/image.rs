//! Lists, imports, loads and removes images. Uploaded archives are streamed, so they are never held
//! in memory as a whole.

use std::io;

use bytes::Bytes;
use skep_engine::image::changes;
use skep_image::oci::Platform;
use skep_image::{Image, ImageConfig, ImageError, ImageStore};
use skep_proto::pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{StreamExt, iter};
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::{Status, Streaming};

use super::ReplyStream;
use super::status::{image_status, invalid};

/// Maximum number of upload messages that are received but not yet written to disk. At this limit,
/// the client must wait.
const WAITING_PIECES_MAX: usize = 16;

/// Returns all images.
pub(crate) async fn list(images: &ImageStore) -> Result<ReplyStream<pb::Image>, Status> {
    let images = images.clone();
    let found = blocking(move || Ok(images.list())).await?;
    Ok(Box::pin(iter(found.into_iter().map(|image| Ok(image_message(&image))))))
}

/// Returns one image.
pub(crate) async fn inspect(images: &ImageStore, reference: String) -> Result<pb::Image, Status> {
    let images = images.clone();
    blocking(move || images.get(&reference)).await.map(|image| image_message(&image))
}

/// Removes an image name, or the image itself.
pub(crate) async fn remove(
    images: &ImageStore,
    request: pb::RemoveImageRequest,
) -> Result<pb::RemoveImageReply, Status> {
    let images = images.clone();
    let removed = blocking(move || images.remove(&request.r#ref, request.force)).await?;
    Ok(pb::RemoveImageReply { lines: removed.iter().map(ToString::to_string).collect() })
}

/// Adds a name to an image.
pub(crate) async fn tag(images: &ImageStore, request: pb::TagImageRequest) -> Result<pb::TagImageReply, Status> {
    let images = images.clone();
    blocking(move || images.tag(&request.source, &request.target)).await?;
    Ok(pb::TagImageReply {})
}

/// Imports a root filesystem as an image.
pub(crate) async fn import(
    images: &ImageStore,
    mut upload: Streaming<pb::ImageUpload>,
) -> Result<pb::ImageUploadReply, Status> {
    let header = header(&mut upload).await?;
    let config = changes::apply(ImageConfig::default(), &header.changes).map_err(|e| invalid(&e))?;
    let images = images.clone();
    let pb::ImageUploadHeader { reference, comment, .. } = header;
    let image =
        with_archive(upload, move |mut archive| images.import_with_comment(&mut archive, &reference, config, &comment))
            .await?;
    Ok(pb::ImageUploadReply { images: vec![image_message(&image)], skipped: Vec::new() })
}

/// Loads an archive of images.
pub(crate) async fn load(
    images: &ImageStore,
    mut upload: Streaming<pb::ImageUpload>,
) -> Result<pb::ImageUploadReply, Status> {
    let platform = match header(&mut upload).await?.platform.as_str() {
        "" => Platform::of_this_processor(),
        text => Platform::parse(text).map_err(|error| invalid(&error))?,
    };
    let images = images.clone();
    let loaded = with_archive(upload, move |mut archive| images.load_for(&mut archive, &platform)).await?;
    Ok(pb::ImageUploadReply { images: loaded.images.iter().map(image_message).collect(), skipped: loaded.left_out })
}

async fn header(upload: &mut Streaming<pb::ImageUpload>) -> Result<pb::ImageUploadHeader, Status> {
    match upload.message().await?.and_then(|m| m.part) {
        Some(pb::image_upload::Part::Header(header)) => Ok(header),
        _ => Err(Status::invalid_argument("read the upload: its first message must be the header")),
    }
}

/// Runs an image store operation on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(call).await;
    done.map_err(|_| Status::internal("read the images: the call panicked"))?.map_err(|e| image_status(&e))
}

/// Runs the callback with a blocking reader for the uploaded archive. The caller must already have
/// read the upload header. Data that the callback does not read is ignored.
async fn with_archive<T: Send + 'static>(
    mut upload: Streaming<pb::ImageUpload>,
    call: impl FnOnce(UploadReader) -> Result<T, ImageError> + Send + 'static,
) -> Result<T, Status> {
    let (pieces, archive) = mpsc::channel(WAITING_PIECES_MAX);
    let feed = async move {
        while let Some(piece) = upload.next().await {
            let piece = match piece.map(|piece| piece.part) {
                Ok(Some(pb::image_upload::Part::Data(data))) => Ok(data),
                Ok(_) => Err(io::Error::other("the upload contains a second header")),
                Err(status) => Err(io::Error::other(status.message().to_owned())),
            };
            let broken = piece.is_err();
            if pieces.send(piece).await.is_err() || broken {
                break;
            }
        }
    };
    let work = blocking(move || call(SyncIoBridge::new(StreamReader::new(ReceiverStream::new(archive)))));
    let ((), done) = tokio::join!(feed, work);
    done
}

/// A blocking reader for uploaded data.
type UploadReader = SyncIoBridge<StreamReader<ReceiverStream<io::Result<Bytes>>, Bytes>>;

/// Converts an image to the message that clients of the local socket receive.
pub(super) fn image_message(image: &Image) -> pb::Image {
    let config = image.config.clone();
    pb::Image {
        id: image.id.clone(),
        references: image.references.clone(),
        size_bytes: image.size_bytes,
        created: image.created.clone(),
        architecture: image.architecture.clone(),
        os: image.os.clone(),
        entrypoint: config.entrypoint,
        cmd: config.cmd,
        env: config.env,
        user: config.user.unwrap_or_default(),
        working_dir: config.working_dir.unwrap_or_default(),
        exposed_ports: config.exposed_ports,
        stop_signal: config.stop_signal.unwrap_or_default(),
        labels: config.labels,
        layers: image
            .layers
            .iter()
            .filter_map(|dir| dir.file_name())
            .map(|n| format!("sha256:{}", n.to_string_lossy()))
            .collect(),
        repo_digests: image.repo_digests.clone(),
    }
}
