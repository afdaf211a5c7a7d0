//! Reads and writes the files of a container. The container can be running or stopped.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Read, Write};
use std::thread;

use skep_common::task::{blocking, value_of};
use skep_image::{Image, ImageConfig, ImageStore, LayerFiles, NewLayer};
use skep_runtime::files::{ChangeKind, ContainerFiles, FilesError, PathStat, WriteOptions};

use super::Containers;
use super::access::{FilesAccess, FoundFiles};
use super::transfer::{ClientStream, Interruption};
use crate::container::{ContainerDetails, ContainerError, ContainerState};

/// Size in bytes of the buffer through which a layer is passed to the image store, or an archive
/// to a client.
const BUFFER_BYTES: usize = 256 << 10;

/// Options for [`Containers::write_files`].
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteFilesOptions {
    /// If true, a directory must not replace a file, and a file must not replace a directory.
    pub no_overwrite_dir_non_dir: bool,
    /// If true, new files belong to the user that runs the container's program. If false, they keep
    /// their owner from the archive. Docker's API calls this option `copyUIDGID`.
    pub copy_owner: bool,
}

/// A request to create an image from a container.
#[derive(Clone, Debug, Default)]
pub struct CommitRequest {
    /// Name of the new image. Empty for an image without a name.
    pub name: String,
    /// Author of the new image.
    pub author: String,
    /// Comment in the history of the new image.
    pub comment: String,
    /// The defaults for containers of the new image.
    pub config: ImageConfig,
    /// Whether a running container is paused while the image is created.
    pub pause: bool,
}

impl Containers {
    /// Describes the file or directory at a path. If the last component of the path is a symbolic
    /// link, the link is followed only if the path ends with a slash, as in a shell.
    ///
    /// # Errors
    /// If the container does not exist, or [`FilesError::NotFound`].
    pub async fn stat_path(&self, reference: &str, path: &str) -> Result<PathStat, ContainerError> {
        let path = path.to_owned();
        self.transfer(reference, FilesAccess::ClientReads, move |files, _| files.stat(&path)).await
    }

    /// Writes a file, or a directory with its content, to `output` as a tar archive.
    ///
    /// # Errors
    /// If the container or the path does not exist, or if the writer fails.
    pub async fn read_files(
        &self,
        reference: &str,
        path: &str,
        output: Box<dyn Write + Send>,
    ) -> Result<(), ContainerError> {
        let path = path.to_owned();
        self.send(reference, output, move |files, output| files.read(&path, output)).await?;
        self.publish_event(reference, "archive-path", &[])
    }

    /// Unpacks a tar archive into a directory of the container. The archive can be compressed.
    ///
    /// # Errors
    /// If the directory does not exist or is read-only, or if the archive is refused.
    pub async fn write_files(
        &self,
        reference: &str,
        path: &str,
        archive: Box<dyn Read + Send>,
        options: WriteFilesOptions,
    ) -> Result<(), ContainerError> {
        let owner = if options.copy_owner { self.user_of(reference).await? } else { None };
        let options = WriteOptions { no_overwrite_dir_non_dir: options.no_overwrite_dir_non_dir, owner };
        let path = path.to_owned();
        let write = move |files: &ContainerFiles, interrupted| {
            files.write(&path, &mut ClientStream::new(archive, interrupted), &options)
        };
        self.transfer(reference, FilesAccess::ClientWrites, write).await?;
        self.publish_event(reference, "extract-to-dir", &[])
    }

    /// Returns the differences between the container and its image, sorted by path.
    ///
    /// # Errors
    /// If the container does not exist, or if its files cannot be read.
    pub async fn changes(&self, reference: &str) -> Result<Vec<(String, ChangeKind)>, ContainerError> {
        let changes = self.with_files(reference, ContainerFiles::changes).await?;
        Ok(changes.into_iter().map(|change| (change.path, change.kind)).collect())
    }

    /// Writes the whole root filesystem to `output` as a tar archive. The archive does not include
    /// the files of volumes.
    ///
    /// # Errors
    /// If the container does not exist, or if the writer fails.
    pub async fn export(&self, reference: &str, output: Box<dyn Write + Send>) -> Result<(), ContainerError> {
        self.send(reference, output, ContainerFiles::export).await?;
        self.publish_event(reference, "export", &[])
    }

    /// Creates an image from the container's files. The files of volumes are not included.
    ///
    /// # Errors
    /// If the container does not exist, if the name is invalid, or if a file cannot be part of an
    /// image.
    pub async fn commit(&self, reference: &str, request: CommitRequest) -> Result<Image, ContainerError> {
        let (containers, container) = (self.clone(), self.get(reference)?);
        // A separate task does the work, so that the container is unpaused even if the client
        // disconnects.
        value_of(tokio::spawn(async move { containers.pause_and_commit(container, request).await }).await).await
    }

    async fn pause_and_commit(
        &self,
        container: ContainerDetails,
        request: CommitRequest,
    ) -> Result<Image, ContainerError> {
        let pauses = request.pause && container.state == ContainerState::Running;
        if pauses {
            self.pause(&container.id).await?;
        }
        let image = self.make_image(&container, request).await;
        if pauses
            && let Err(error) = self.unpause(&container.id).await
            // Warn only if the container is still paused. It may have exited in the meantime.
            && self.get(&container.id).is_ok_and(|container| container.state == ContainerState::Paused)
        {
            tracing::warn!(container.id = container.id, %error, "a container is still paused after its commit");
        }
        image
    }

    async fn make_image(&self, container: &ContainerDetails, request: CommitRequest) -> Result<Image, ContainerError> {
        let CommitRequest { name, author, comment, config, .. } = request;
        let (parent, created_by) = (container.image_id.clone(), container.command.join(" "));
        let new = NewLayer { parent, name: name.clone(), config, created_by, author, comment: comment.clone() };
        let images = self.runtime().images().clone();
        let image = self.with_files(&container.id, move |files| Ok(add_layer(files, &images, new))).await??;
        let publish = |action, name| self.engine.events.publish_image(action, &image.id, name, &BTreeMap::new());
        publish("create", &image.id);
        if !name.is_empty() {
            publish("tag", &name);
        }
        let attributes = [("comment", comment), ("imageID", image.id.clone()), ("imageRef", name)];
        self.publish_event(&container.id, "commit", &attributes)?;
        Ok(image)
    }

    /// Returns the size in bytes of the writable layer, and of the whole root filesystem.
    ///
    /// # Errors
    /// If the container does not exist, or if its files cannot be read.
    pub async fn size_bytes(&self, reference: &str) -> Result<(u64, u64), ContainerError> {
        let (home, images, image_id) = {
            let container = self.get(reference)?;
            (container.home, self.runtime().images().clone(), container.image_id)
        };
        // This needs no lock, because it only reads the writable layer.
        let files = ContainerFiles { home, ..ContainerFiles::default() };
        blocking(move || {
            let own = files.size_bytes()?;
            Ok((own, own + images.get(&image_id)?.size_bytes))
        })
        .await
    }

    /// Calls the blocking function `work` with the files of a container. A stopped container cannot
    /// start until `work` has ended.
    async fn with_files<T: Send + 'static>(
        &self,
        reference: &str,
        work: impl FnOnce(&ContainerFiles) -> Result<T, FilesError> + Send + 'static,
    ) -> Result<T, ContainerError> {
        let found = self.find_files(reference, FilesAccess::Own).await?;
        let base = self.runtime().base_layer();
        Ok(blocking(move || work(&container_files(&found, base))).await?)
    }

    /// Like [`Self::with_files`], but for a client. A start or a removal of the container cancels the
    /// token that `work` gets, and the transfer then fails.
    async fn transfer<T: Send + 'static>(
        &self,
        reference: &str,
        access: FilesAccess,
        work: impl FnOnce(&ContainerFiles, Interruption) -> Result<T, FilesError> + Send + 'static,
    ) -> Result<T, ContainerError> {
        let found = self.find_files(reference, access).await?;
        let (base, interrupted) = (self.runtime().base_layer(), found.interruption().token);
        let working = blocking(move || work(&container_files(&found, base), found.interruption()));
        match interrupted.run_until_cancelled(working).await {
            Some(result) if !interrupted.is_cancelled() => Ok(result?),
            _ => Err(ContainerError::Interrupted {
                action: "copy the files of",
                id: reference.to_owned(),
                cause: "it was started, removed or needed by another client before the copy was complete; copy the \
                        files again",
            }),
        }
    }

    /// Sends the archive that `write` produces to a client.
    async fn send(
        &self,
        reference: &str,
        output: Box<dyn Write + Send>,
        write: impl FnOnce(&ContainerFiles, &mut dyn Write) -> Result<(), FilesError> + Send + 'static,
    ) -> Result<(), ContainerError> {
        let work = move |files: &ContainerFiles, interrupted| {
            let mut output = BufWriter::with_capacity(BUFFER_BYTES, ClientStream::new(output, interrupted));
            write(files, &mut output)?;
            output.flush().map_err(|source| FilesError::Output { source })
        };
        self.transfer(reference, FilesAccess::ClientReads, work).await
    }

    /// Returns the user of a container's program, or `None` if neither the container nor its image
    /// defines a user.
    async fn user_of(&self, reference: &str) -> Result<Option<String>, ContainerError> {
        let (container, images) = (self.get(reference)?, self.runtime().images().clone());
        match &container.config.spec.user {
            Some(user) => Ok(Some(user.clone())),
            None => Ok(blocking(move || images.get(&container.image_id)).await?.config.user),
        }
    }
}

fn container_files(found: &FoundFiles, base: std::path::PathBuf) -> ContainerFiles {
    ContainerFiles { base, ..found.files.clone() }
}

/// Creates an image from a container. The container's writable layer becomes the image's top layer.
/// A second thread reads the container's files, while the calling thread stores the layer.
fn add_layer(files: &ContainerFiles, images: &ImageStore, new: NewLayer) -> Result<Image, ContainerError> {
    let (mut reader, writer) = io::pipe().map_err(|source| FilesError::Output { source })?;
    thread::scope(|scope| {
        let writing = scope.spawn(move || files.write_layer(&mut BufWriter::with_capacity(BUFFER_BYTES, writer)));
        let image = images.commit_layer(LayerFiles::Archive(&mut reader), new);
        // Close the pipe, so that the writer does not block forever if the image store has failed.
        drop(reader);
        let written = writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match written {
            // If the image store fails early, the writer thread fails too. Return the image store's
            // error, because it is the root cause.
            Err(FilesError::Output { .. }) if image.is_err() => Ok(image?),
            written => written.map_err(ContainerError::from).and_then(|()| Ok(image?)),
        }
    })
}
