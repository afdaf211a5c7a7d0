//! Errors of the image store.

use std::io;
use std::path::{Path, PathBuf};

use skep_image_reference::{ImageReference, InvalidReference};
pub use skep_wire::registry::printable;
use skep_wire::registry::{BadReference, SHOWN_CHARS};

use super::archive::ArchiveRefusal;

/// An operation on images failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// No image has this name or id.
    #[error(
        "find image {reference}: this node has no such image; pull, load or import it here first (skep image pull, load or import)"
    )]
    NotFound {
        /// The requested name or id.
        reference: String,
    },
    /// Several images have an id with this prefix.
    #[error("find image {prefix}: {matches} images have an id with this prefix; add more digits")]
    Ambiguous {
        /// The requested prefix.
        prefix: String,
        /// Number of images with this prefix.
        matches: usize,
    },
    /// The text is not a valid image reference.
    #[error("use {reference:?} as an image: {why}")]
    BadReference {
        /// The invalid text.
        reference: String,
        /// Why the reference is not valid.
        why: &'static str,
    },
    /// A container uses the image.
    #[error("remove image {image}: conflict: container {user} uses it; remove the container first{}", hint(image, id, *is_running))]
    InUse {
        /// What the user tried to remove: an image name, or the short id for the whole image.
        image: String,
        /// Short id of the image.
        id: String,
        /// Id of the container.
        user: String,
        /// Whether the container is running.
        is_running: bool,
    },
    /// The image is the parent of other images on this machine.
    #[error("remove image {image}: conflict: other images were made from it; remove them first")]
    HasChildren {
        /// Short id of the image.
        image: String,
    },
    /// The image has several names, so removing it by id needs `force`.
    #[error(
        "remove image {image}: conflict: it has {references} names; use --force to remove all of them, or remove them one by one"
    )]
    MustForce {
        /// Short id of the image.
        image: String,
        /// Number of names of the image.
        references: usize,
    },
    /// The store does not have the tar archive of a layer.
    #[error("read layer {layer}: an older version has stored it without its archive; load or import the image again")]
    NoArchive {
        /// Digest of the unpacked layer.
        layer: String,
    },
    /// The store does not have a layer of an image.
    #[error("read layer {layer}: this machine no longer has it; pull, load or import the image again")]
    NoLayer {
        /// Digest of the unpacked layer.
        layer: String,
    },
    /// An archive could not be written, because its receiver has failed or disconnected.
    #[error("write the archive")]
    Output {
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A member of an archive was refused.
    #[error("unpack archive member {member:?}: {refusal}")]
    Member {
        /// The member's path, shortened.
        member: String,
        /// Why the member was refused.
        refusal: ArchiveRefusal,
    },
    /// The whole archive was refused for a reason that is not specific to one member.
    #[error("read the archive: {refusal}")]
    Archive {
        /// Why the archive was refused.
        refusal: ArchiveRefusal,
    },
    /// The archive cannot be read or decompressed.
    #[error("read the archive: it is damaged or cannot be read")]
    Input {
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The size of a layer differs from the size in the manifest.
    #[error("verify {what}: it has {found} bytes, not {expected}; the content is damaged or was changed")]
    WrongSize {
        /// Description of the checked content, for example a layer.
        what: String,
        /// The size in the manifest, in bytes.
        expected: u64,
        /// The size of the content, in bytes.
        found: u64,
    },
    /// The content does not match its digest.
    #[error("verify {what}: its digest is {found}, not {expected}; the content is damaged or was changed")]
    WrongDigest {
        /// Description of the checked content, for example a layer.
        what: String,
        /// The expected digest, from the manifest.
        expected: String,
        /// The actual digest of the content.
        found: String,
    },
    /// A JSON document of the archive or image is invalid.
    #[error("read {name}: its JSON is invalid")]
    InvalidJson {
        /// Path of the file in the archive, or digest of the document.
        name: String,
        /// The cause, with the position in the document.
        #[source]
        source: serde_json::Error,
    },
    /// A JSON document does not match the rest of the archive or image.
    #[error("read {name}: {why}")]
    Inconsistent {
        /// Path of the file in the archive, or digest of the document.
        name: String,
        /// Describes the mismatch.
        why: &'static str,
    },
    /// The manifest refers to a file that is missing in the archive.
    #[error("find {name} in the archive: the manifest names it, but it is missing or has the wrong type")]
    MissingMember {
        /// Path of the file in the archive.
        name: String,
    },
    /// The archive has no image for the wanted platform.
    #[error("choose an image for {wanted}: the archive has {present}")]
    NoPlatform {
        /// The wanted platform.
        wanted: String,
        /// The platforms of the images in the archive, for example `only linux/s390x`.
        present: String,
    },
    /// The archive is not a saved image.
    #[error(
        "load the archive: it has neither manifest.json nor index.json, so it is not a saved image; use `skep image import` for a root filesystem"
    )]
    NotAnImage,
    /// The directory of a layer is missing.
    #[error("use image {image}: its layer {path} is missing; remove the image and load it again")]
    MissingLayer {
        /// Name or short id of the image.
        image: String,
        /// Path of the missing directory.
        path: PathBuf,
    },
    /// The disk is full.
    #[error("{operation} {path}: no space left; free some space, for example with skep image rm, and try again")]
    NoSpace {
        /// The operation that failed.
        operation: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
    },
    /// A file operation failed.
    #[error("{operation} {path}")]
    Disk {
        /// The operation that failed.
        operation: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The image index is damaged, or a newer version of Skep wrote it.
    #[error(
        "read the image index {path}: it is damaged or from a newer version; to start with an empty store, move the images directory away"
    )]
    Index {
        /// Path of the index.
        path: PathBuf,
        /// The cause, with the position in the file.
        #[source]
        source: serde_json::Error,
    },
}

/// Returns a hint about `--force` for the error "image is in use". The hint is empty if `--force`
/// does not help.
fn hint(image: &str, id: &str, is_running: bool) -> &'static str {
    match (image == id, is_running) {
        (false, _) => ", or use --force to remove only the name",
        (true, false) => ", or use --force",
        (true, true) => "",
    }
}

/// Parses an image reference. The error contains the invalid text.
///
/// # Errors
/// If the text is not a valid image reference.
pub fn parse_reference(text: &str) -> Result<ImageReference, ImageError> {
    ImageReference::parse(text).map_err(|why| ImageError::reference(text, why))
}

impl From<BadReference> for ImageError {
    fn from(BadReference { reference, why }: BadReference) -> Self {
        Self::BadReference { reference, why }
    }
}

impl ImageError {
    /// Creates the error for a failed file operation. A full disk or an exceeded quota gives
    /// [`Self::NoSpace`], because the user must then free some space.
    pub(crate) fn disk(operation: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        let (path, source) = (path.to_owned(), source.into());
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace { operation, path },
            _ => Self::Disk { operation, path, source },
        }
    }

    /// Converts an I/O error from reading an archive to an [`ImageError`]. If `source` wraps an
    /// [`ArchiveRefusal`], such as an exceeded limit, the result reports that refusal.
    pub fn input(source: io::Error) -> Self {
        if let Some(refusal) = source.get_ref().and_then(|inner| inner.downcast_ref::<ArchiveRefusal>()) {
            return Self::Archive { refusal: refusal.clone() };
        }
        match source.kind() {
            io::ErrorKind::UnexpectedEof => Self::Archive { refusal: ArchiveRefusal::Truncated },
            _ => Self::Input { source },
        }
    }

    /// Creates the error for an image reference that is invalid or not allowed in this operation.
    pub(crate) fn reference(text: &str, InvalidReference(why): InvalidReference) -> Self {
        Self::BadReference { reference: text.chars().take(SHOWN_CHARS).collect(), why }
    }

    /// Creates the error for a refused member of an archive.
    pub fn member(name: &[u8], refusal: ArchiveRefusal) -> Self {
        let member = String::from_utf8_lossy(name).chars().take(SHOWN_CHARS).collect();
        Self::Member { member, refusal }
    }

    /// Returns whether this is a local disk error rather than a problem in the archive. After a
    /// disk error, there is no point in unpacking the rest of the archive.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Disk { .. } | Self::NoSpace { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced_in_error_messages() {
        assert_eq!(printable(b"a\x1b[2J\nb"), "a\u{fffd}[2J\u{fffd}b");
        assert_eq!(printable(&[b'x'; 1_000]).len(), SHOWN_CHARS);
    }
}
