//! Finds the images in an archive of saved images. The archive describes its images in Docker's
//! `manifest.json`, or as an OCI layout.

use serde::Deserialize;

use super::archive::{ArchiveRefusal, MemberPath, components};
use super::digest::Digest;
use super::error::{ImageError, parse_reference};
use super::oci::{Descriptor, OciManifest};

/// The annotation in which containerd and Docker store the full image name.
pub(crate) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// Annotation for the image name. Some tools write only the tag into this annotation. *Source:* the
/// OCI image layout specification.
pub(crate) const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// The description of one image in an archive of saved images.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ManifestEntry {
    pub(crate) config: Blob,
    /// Layers, lowest first.
    pub(crate) layers: Vec<Blob>,
    /// Names in short form, for example `web:latest`.
    pub(crate) names: Vec<String>,
    /// Digest of the OCI manifest, or `None` if the image is described in `manifest.json`.
    pub(crate) manifest: Option<Digest>,
}

/// A reference from a manifest to a file of the archive. `digest` is the expected digest of the
/// file, or `None` if the digest is unknown.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Blob {
    pub(crate) path: MemberPath,
    pub(crate) digest: Option<Digest>,
}

/// An entry of Docker's `manifest.json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SavedImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

impl Blob {
    /// Returns a reference to the file that has `digest` in an OCI layout.
    pub(crate) fn with_digest(digest: &Digest) -> Self {
        let path = MemberPath::from_components(&[b"blobs", digest.algorithm().as_bytes(), digest.hex().as_bytes()]);
        Self { path, digest: Some(digest.clone()) }
    }

    /// Creates a [`Blob`] for a path from `manifest.json`. For an image configuration or an OCI
    /// layout blob, the expected digest is taken from the file name.
    fn from_path(path: &str, is_config: bool) -> Result<Self, ImageError> {
        let refused = |refusal: ArchiveRefusal| ImageError::member(path.as_bytes(), refusal);
        let path = MemberPath::parse(path.as_bytes()).map_err(refused)?;
        let name =
            path.parent_and_name().map(|(_, name)| String::from_utf8_lossy(name).into_owned()).unwrap_or_default();
        let hex = if is_config { name.strip_suffix(".json").unwrap_or(&name) } else { &name };
        let digest = Digest::from_hex(hex).ok().filter(|_| is_config || is_blob(&path));
        Ok(Self { path, digest })
    }
}

/// Returns whether the path belongs to a blob of an OCI layout. The file name of such a blob is its
/// digest.
pub(crate) fn is_blob(path: &MemberPath) -> bool {
    path.parent_and_name().is_some_and(|(parents, _)| parents == b"blobs/sha256")
}

impl Descriptor {
    /// Reads the image name from the descriptor's annotations, and returns it in short form. A
    /// single word such as `web` could be either an image name or a tag. It is treated as an image
    /// name, because that is how most tools use the annotation.
    ///
    /// # Errors
    /// If the name is invalid.
    pub(crate) fn name(&self) -> Result<Option<String>, ImageError> {
        let annotation = self.annotations.get(NAME_ANNOTATION).or_else(|| self.annotations.get(REF_NAME_ANNOTATION));
        annotation.map_or(Ok(None), |text| familiar_tag(text))
    }
}

/// Returns the short form of an image name. Returns `None` if the name contains a digest, because
/// such a name cannot be a tag.
fn familiar_tag(text: &str) -> Result<Option<String>, ImageError> {
    let reference = parse_reference(text)?;
    Ok(reference.digest().is_none().then(|| reference.familiar()))
}

impl SavedImage {
    /// Converts the entry to a [`ManifestEntry`].
    ///
    /// # Errors
    /// If the entry contains an invalid path or name.
    pub(crate) fn into_entry(self) -> Result<ManifestEntry, ImageError> {
        let layers = self.layers.unwrap_or_default();
        let names = self.repo_tags.unwrap_or_default();
        Ok(ManifestEntry {
            config: Blob::from_path(&self.config, true)?,
            layers: layers.iter().map(|path| Blob::from_path(path, false)).collect::<Result<_, _>>()?,
            names: names.iter().filter_map(|name| familiar_tag(name).transpose()).collect::<Result<_, _>>()?,
            manifest: None,
        })
    }
}

impl OciManifest {
    /// Converts the manifest to a [`ManifestEntry`].
    pub(crate) fn into_entry(self, config: Blob, digest: Digest, name: Option<String>) -> ManifestEntry {
        ManifestEntry {
            config,
            layers: self.layers.iter().map(|layer| Blob::with_digest(&layer.digest)).collect(),
            names: name.into_iter().collect(),
            manifest: Some(digest),
        }
    }
}

/// Resolves a symbolic link inside an image archive, and returns the target's path in the archive.
/// `target` is relative to the link's directory. A target outside the archive is refused.
pub(crate) fn link_target(link: &MemberPath, target: &[u8]) -> Result<MemberPath, ArchiveRefusal> {
    let mut names: Vec<&[u8]> =
        link.parent_and_name().map(|(parents, _)| components(parents).collect()).unwrap_or_default();
    if target.first() == Some(&b'/') {
        return Err(ArchiveRefusal::LinkOutOfRoot);
    }
    for name in target.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => drop(names.pop().ok_or(ArchiveRefusal::LinkOutOfRoot)?),
            _ => names.push(name),
        }
    }
    Ok(MemberPath::from_components(&names))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn digest_is_parsed_from_the_blob_file_name() {
        let digest = |path: &str, is_config| Blob::from_path(path, is_config).unwrap().digest.is_some();
        assert!(digest(&format!("{HEX}.json"), true) && digest(&format!("blobs/sha256/{HEX}"), true));
        assert!(digest(&format!("blobs/sha256/{HEX}"), false));
        assert!(!digest(&format!("{HEX}/layer.tar"), false) && !digest("config.json", true));
        assert!(Blob::from_path("../x", false).is_err());
    }

    #[test]
    fn image_name_is_read_from_annotations() {
        let name = |annotations: &str| {
            let text = format!(r#"{{"digest":"sha256:{HEX}","annotations":{annotations}}}"#);
            serde_json::from_str::<Descriptor>(&text).unwrap().name()
        };
        let both = r#"{"io.containerd.image.name":"docker.io/library/web:1","org.opencontainers.image.ref.name":"1"}"#;
        assert_eq!(name(both).unwrap().unwrap(), "web:1");
        assert_eq!(name(r#"{"org.opencontainers.image.ref.name":"team/web"}"#).unwrap().unwrap(), "team/web:latest");
        assert_eq!(name(&format!(r#"{{"io.containerd.image.name":"web@sha256:{HEX}"}}"#)).unwrap(), None);
        assert_eq!(name("{}").unwrap(), None);
        assert!(name(r#"{"io.containerd.image.name":"../x"}"#).is_err());
    }

    #[test]
    fn link_to_a_path_outside_the_archive_is_refused() {
        let link = MemberPath::parse(b"a/layer.tar").unwrap();
        assert_eq!(link_target(&link, b"../b/layer.tar").unwrap().as_bytes(), b"b/layer.tar");
        assert_eq!(link_target(&link, b"../../b").unwrap_err(), ArchiveRefusal::LinkOutOfRoot);
        assert_eq!(link_target(&link, b"/b").unwrap_err(), ArchiveRefusal::LinkOutOfRoot);
    }
}
