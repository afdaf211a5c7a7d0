//! Creates an image from a parent image and one more layer. For example, this layer contains the
//! files that a container has changed.

use std::io::{self, BufWriter, Read};
use std::path::Path;
use std::{fmt, thread};

use super::ImageStore;
use super::commit::{NewImage, StagedLayer};
use super::image_store::{ContentLease, new_name, now_rfc3339, now_s};
use crate::archive::{ArchiveRefusal, Budget};
use crate::config::{Image, ImageConfig};
use crate::digest::Digest;
use crate::document::{HistoryEntry, ImageDocument};
use crate::error::ImageError;
use crate::layer::pack::pack;
use crate::layer::unpack::BUFFER_BYTES;

/// SHA-256 of an empty tar archive. A layer with this digest changes nothing.
pub(super) const EMPTY_TAR: &str = "5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef";

/// The files of a new layer.
pub enum LayerFiles<'a> {
    /// A directory in the format of overlayfs, such as the writable layer of a container. The
    /// directory is not changed.
    Directory(&'a Path),
    /// A tar archive, which may be compressed. An entry `.wh.NAME` (a whiteout) hides the file NAME
    /// of the parent image.
    Archive(&'a mut dyn Read),
}

impl fmt::Debug for LayerFiles<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(out, "Directory({path:?})"),
            Self::Archive(_) => out.write_str("Archive(…)"),
        }
    }
}

/// A new image that consists of a parent image and one more layer.
#[derive(Clone, Debug, Default)]
pub struct NewLayer {
    /// Name or id of the parent image. Empty for an image without a parent.
    pub parent: String,
    /// Name of the new image, or empty.
    pub name: String,
    /// The defaults for containers of the new image. Nothing is inherited from the parent.
    pub config: ImageConfig,
    /// The command that created the layer. It is shown in the image history.
    pub created_by: String,
    /// Author of the image, or empty.
    pub author: String,
    /// Comment for the image and its history, or empty.
    pub comment: String,
}

/// The parent of a new image. The leases prevent the removal of the parent's layers.
pub(super) struct Parent {
    pub(super) id: Digest,
    document: ImageDocument,
    pub(super) leases: Vec<ContentLease>,
}

impl ImageStore {
    /// Adds an image that has the layers of a parent image and one more layer. If the new layer is
    /// empty, the image has only the layers of its parent. The call blocks while the files are
    /// copied.
    ///
    /// # Errors
    /// If the parent does not exist, if the name is invalid, or if the files are refused or cannot
    /// be read. The store is then unchanged.
    ///
    /// # Panics
    /// Never. Adding one image to the store always returns exactly one image.
    pub fn commit_layer(&self, files: LayerFiles<'_>, new: NewLayer) -> Result<Image, ImageError> {
        let name = if new.name.is_empty() { None } else { Some(new_name(&new.name)?) };
        let parent = if new.parent.is_empty() { None } else { Some(self.parent(&new.parent)?) };
        let staged = self.stage_files(files)?;
        let NewLayer { name: text, config, created_by, author, comment, .. } = new;
        let is_empty = staged.diff_id.hex() == EMPTY_TAR && parent.is_some();
        let step = HistoryEntry { created: now_rfc3339(), created_by, author, comment, empty_layer: is_empty };
        let layer = (!is_empty).then(|| staged.diff_id.clone());
        let (parent_id, document) = match &parent {
            Some(parent) => (Some(parent.id.clone()), parent.document.clone().child(config, layer, step)),
            None => (None, ImageDocument::new(config, staged.diff_id.clone(), step)),
        };
        let layers_max = self.inner.limits.layers;
        if document.base.rootfs.diff_ids.len() > layers_max {
            return Err(ImageError::Archive { refusal: ArchiveRefusal::TooManyLayers(layers_max) });
        }
        let mut new_image = NewImage::new(&document, name);
        new_image.record.parent = parent_id;
        new_image.record.tagged_s = if text.is_empty() { 0 } else { now_s() };
        let staged: Vec<StagedLayer> = [staged].into_iter().filter(|_| !is_empty).collect();
        self.inner.dir.sync_files()?;
        let mut added = self.add_images(&staged.into(), vec![new_image], |_| ())?;
        Ok(added.pop().expect("one image was added"))
    }

    pub(super) fn parent(&self, reference: &str) -> Result<Parent, ImageError> {
        self.refresh_builtin(reference)?;
        let id = self.catalogue().resolve_for_container(reference)?;
        let document: ImageDocument = self.inner.dir.read_config(&id)?.json()?;
        let lease = |layer: &Digest| {
            let path = || self.inner.dir.layers().join(layer.hex());
            self.lease(layer).ok_or_else(|| ImageError::MissingLayer { image: id.short().to_owned(), path: path() })
        };
        let leases = document.base.rootfs.diff_ids.iter().map(lease).collect::<Result<_, _>>()?;
        Ok(Parent { id, document, leases })
    }

    /// Unpacks a layer into a temporary directory. Refuses an archive that may be truncated,
    /// because no digest vouches for it.
    pub(super) fn stage_whole(&self, archive: impl Read) -> Result<StagedLayer, ImageError> {
        let (staged, unpacked) = self.stage(archive, &mut Budget::new(&self.inner.limits))?;
        if unpacked.is_complete { Ok(staged) } else { Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }) }
    }

    /// Copies files into a new layer. The files of a directory are packed into a tar archive and
    /// unpacked again, because the digest of this archive identifies the layer.
    pub(super) fn stage_files(&self, files: LayerFiles<'_>) -> Result<StagedLayer, ImageError> {
        match files {
            LayerFiles::Directory(directory) => self.stage_packed(directory, |archive| self.stage_whole(archive)),
            LayerFiles::Archive(archive) => self.stage_whole(archive),
        }
    }

    /// Calls `stage` with the archive of a directory.
    pub(super) fn stage_packed(
        &self,
        directory: &Path,
        stage: impl FnOnce(io::PipeReader) -> Result<StagedLayer, ImageError>,
    ) -> Result<StagedLayer, ImageError> {
        let (reader, writer) = io::pipe().map_err(|error| ImageError::disk("pack the files in", directory, error))?;
        // A larger pipe only saves switches between the threads.
        let _ = rustix::pipe::fcntl_setpipe_size(&writer, 1 << 20);
        let limits = &self.inner.limits;
        thread::scope(|scope| {
            let packer = scope.spawn(move || pack(directory, BufWriter::with_capacity(BUFFER_BYTES, writer), limits));
            let staged = stage(reader);
            match packer.join().expect("the packer does not panic") {
                // A broken pipe means that `stage` failed first and stopped reading. Return
                // its error, which is the real cause.
                Err(ImageError::Disk { source, .. }) if source.kind() == io::ErrorKind::BrokenPipe => staged,
                Err(error) => Err(error),
                Ok(()) => staged,
            }
        })
    }
}
