//! Defines the index, the manifest and the platform of an image. These types follow the OCI image
//! specification. Docker's older documents have the same form.

use std::collections::BTreeMap;
use std::fmt;

use crate::layer::compression::Compression;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::config::{OciConfig, machine_architecture, null_is_default};
use super::digest::Digest;
use super::error::{ImageError, printable};

/// Media types of an image configuration. *Source:* the OCI image specification, and Docker's image
/// manifest, version 2.
pub const CONFIG_TYPES: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];
/// Prefixes of the media types of layers.
const LAYER_TYPES: [&str; 2] = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];

/// Docker's media types for the parts of an image.
const DOCKER_MANIFEST: &str = MANIFEST_TYPES[1];
const DOCKER_CONFIG: &str = CONFIG_TYPES[1];
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// Media types of an index. Docker calls an index a "manifest list".
pub const INDEX_TYPES: [&str; 2] =
    ["application/vnd.oci.image.index.v1+json", "application/vnd.docker.distribution.manifest.list.v2+json"];
/// Media types of a manifest.
pub const MANIFEST_TYPES: [&str; 2] =
    ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];

/// An index, which lists the manifests of one image for several platforms. The file `index.json` of
/// an OCI layout has the same form.
#[derive(Clone, Debug, Deserialize)]
pub struct OciIndex {
    /// The listed manifests and indexes.
    pub manifests: Vec<Descriptor>,
}

/// A manifest, which lists the configuration and the layers of an image. Signatures, attestations
/// and other artifacts also have a manifest. Such a manifest may have no configuration or no
/// layers.
#[derive(Clone, Debug, Deserialize)]
pub struct OciManifest {
    /// The image configuration.
    pub config: Option<Descriptor>,
    /// The compressed layers, lowest first.
    #[serde(default, deserialize_with = "null_is_default")]
    pub layers: Vec<Descriptor>,
}

impl OciManifest {
    /// Returns the descriptor of the image configuration, or `None` for a signature or another
    /// artifact.
    #[must_use]
    pub fn image_config(&self) -> Option<&Descriptor> {
        let is_image = self.layers.iter().all(|layer| layer.has_media_type(&LAYER_TYPES));
        self.config.as_ref().filter(|config| is_image && config.has_media_type(&CONFIG_TYPES))
    }
}

/// A manifest that Skep writes. The type `E` describes a blob.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NewManifest<E> {
    pub(crate) schema_version: u32,
    pub(crate) media_type: &'static str,
    pub(crate) config: E,
    pub(crate) layers: Vec<E>,
}

/// The description of a blob, with the fields in Docker's order.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BlobEntry<'a> {
    pub(crate) media_type: &'static str,
    pub(crate) size: u64,
    pub(crate) digest: &'a Digest,
}

/// Creates a manifest. `layers` contains the digest, the size and the compression of each layer, lowest
/// first. Prefers Docker's format, which all registries accept, but which knows only gzip.
pub(crate) fn new_manifest(config: &Document, layers: &[(&Digest, u64, Compression)]) -> Document {
    let is_docker = layers.iter().all(|(.., compression)| *compression == Compression::Gzip);
    let layer_type = |compression| match compression {
        _ if is_docker => DOCKER_LAYER,
        Compression::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
        Compression::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        _ => "application/vnd.oci.image.layer.v1.tar",
    };
    let config_type = if is_docker { DOCKER_CONFIG } else { CONFIG_TYPES[0] };
    let layers = layers.iter().map(|&(digest, size, kind)| BlobEntry { media_type: layer_type(kind), size, digest });
    let manifest = NewManifest {
        schema_version: 2,
        media_type: if is_docker { DOCKER_MANIFEST } else { MANIFEST_TYPES[0] },
        config: BlobEntry { media_type: config_type, size: config.bytes.len() as u64, digest: &config.digest },
        layers: layers.collect(),
    };
    let bytes = serde_json::to_vec(&manifest).expect("text and numbers can be written as JSON");
    Document { digest: Digest::of(&bytes), bytes }
}

/// A reference to a document or a layer.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Type of the content. Archives may omit it.
    #[serde(default, deserialize_with = "null_is_default")]
    pub media_type: String,
    /// Digest of the content.
    pub digest: Digest,
    /// Size of the content in bytes. Some archives omit the size, but registries always send it.
    #[serde(default, deserialize_with = "null_is_default")]
    pub size: u64,
    /// Platform of the image, if the descriptor is an entry of an index.
    pub platform: Option<Platform>,
    /// Further properties, such as the name of an image.
    #[serde(default, deserialize_with = "null_is_default")]
    pub annotations: BTreeMap<String, String>,
}

impl Descriptor {
    /// Returns whether the descriptor refers to an index and not to a manifest.
    #[must_use]
    pub(crate) fn is_index(&self) -> bool {
        INDEX_TYPES.contains(&self.media_type.as_str())
    }

    /// Returns true if the media type is missing, or if it begins with one of `types`.
    fn has_media_type(&self, types: &[&str]) -> bool {
        self.media_type.is_empty() || types.iter().any(|start| self.media_type.starts_with(start))
    }
}

/// A JSON document, such as a manifest, and its digest. The digest matches the bytes.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    digest: Digest,
    bytes: Vec<u8>,
}

impl Document {
    /// Creates a document. If a digest is expected, checks that the bytes match it.
    ///
    /// # Errors
    /// If the bytes do not match the digest.
    pub fn verified(expected: Option<&Digest>, bytes: Vec<u8>) -> Result<Self, ImageError> {
        let digest = expected.map_or_else(|| Digest::of(&bytes), |expected| expected.same_kind_of(&bytes));
        if let Some(expected) = expected {
            expected.verify(&digest, format_args!("document {expected}"))?;
        }
        Ok(Self { digest, bytes })
    }

    /// Returns the digest of the document.
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the unchanged bytes of the document.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the media type of a manifest or an index. OCI manifests may omit the media type, so
    /// a document without a known type is treated as an OCI manifest.
    #[must_use]
    pub fn manifest_type(&self) -> &'static str {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        struct Typed {
            media_type: String,
        }
        let named = self.json::<Typed>().unwrap_or_default().media_type;
        let mut known = MANIFEST_TYPES.into_iter().chain(INDEX_TYPES);
        known.find(|known| *known == named).unwrap_or(MANIFEST_TYPES[0])
    }

    /// Parses the document.
    ///
    /// # Errors
    /// If the JSON is invalid or lacks a required field.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ImageError> {
        let invalid = |source| ImageError::InvalidJson { name: format!("document {}", self.digest), source };
        crate::json::parse(&self.bytes).map_err(invalid)
    }

    /// Reads this document as an image configuration. Returns the image's platform if the image
    /// cannot run on the wanted platform, otherwise `None`.
    ///
    /// # Errors
    /// If the document is not an image configuration.
    pub fn other_platform(&self, wanted: &Platform) -> Result<Option<Platform>, ImageError> {
        Ok(self.json::<OciConfig>()?.other_platform(wanted))
    }
}

/// The platform of an image. The architecture names are those of the Go compiler.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(default)]
pub struct Platform {
    /// Operating system, for example `linux`.
    #[serde(deserialize_with = "null_is_default")]
    pub os: String,
    /// Processor architecture, for example `amd64`.
    #[serde(deserialize_with = "null_is_default")]
    pub architecture: String,
    /// Version of the architecture, for example `v7`. Often empty.
    #[serde(deserialize_with = "null_is_default")]
    pub variant: String,
}

/// The names that may stand alone as a platform.
const SYSTEMS: &str = "linux windows darwin freebsd";
const ARCHITECTURES: &str = "amd64 x86_64 x86-64 386 i386 i686 arm64 aarch64 arm armhf armel ppc64 ppc64le s390x riscv64 \
    loong64 mips mipsle mips64 mips64le wasm";

/// The distance of a `386` image on `amd64`. It is larger than the distance between any variants.
const DISTANCE_OF_386: u32 = 100;

/// The error for an invalid platform string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "read the platform {text:?}: write ARCHITECTURE, OS/ARCHITECTURE or OS/ARCHITECTURE/VARIANT, for example linux/arm64"
)]
pub struct InvalidPlatform {
    text: String,
}

impl Platform {
    /// Returns the platform of this machine.
    #[must_use]
    pub fn of_this_machine() -> Self {
        Self { os: "linux".to_owned(), architecture: machine_architecture().to_owned(), variant: String::new() }
    }

    /// Returns the platform of this machine with the newest variant that its processor supports,
    /// for example `linux/amd64/v3`. Images are chosen for this platform unless the user names one.
    #[must_use]
    pub fn of_this_processor() -> Self {
        Self { variant: processor_variant().to_owned(), ..Self::of_this_machine() }
    }

    /// Parses `linux/arm64` or `linux/arm/v7`. A single `arm64` or `linux` is completed with the
    /// platform of this machine.
    ///
    /// # Errors
    /// If the text is not a valid platform.
    pub fn parse(text: &str) -> Result<Self, InvalidPlatform> {
        let invalid = || InvalidPlatform { text: text.chars().take(100).collect() };
        let lowercase = text.to_ascii_lowercase();
        let is_in = |names: &str| names.split(' ').any(|name| name == lowercase);
        let parts: Vec<&str> = if is_in(SYSTEMS) {
            vec![&lowercase, machine_architecture()]
        } else if is_in(ARCHITECTURES) {
            vec!["linux", &lowercase]
        } else {
            lowercase.split('/').collect()
        };
        let is_word = |part: &&str| {
            !part.is_empty()
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
        };
        if !(2..=3).contains(&parts.len()) || !parts.iter().all(is_word) {
            return Err(invalid());
        }
        let [os, architecture, variant] =
            [0, 1, 2].map(|index| parts.get(index).copied().unwrap_or_default().to_owned());
        Ok(Self { os, architecture, variant })
    }

    /// Returns how well an image's platform (`offered`) matches this platform. Lower is better, and
    /// 0 is best. Returns `None` if the image cannot run on this platform. An image for an older
    /// variant of the same architecture can run, for example `arm/v6` on `arm/v7`. A `386` image
    /// can run on `amd64`.
    ///
    /// *Source*: the OCI image specification, "Platform Variants".
    #[must_use]
    pub fn distance(&self, offered: &Self) -> Option<u32> {
        let ((architecture, variant), (other, offered_variant)) = (self.normal(), offered.normal());
        if !self.os.eq_ignore_ascii_case(&offered.os) {
            return None;
        }
        if architecture != other {
            return ((architecture, other) == ("amd64", "386")).then_some(DISTANCE_OF_386);
        }
        match (version(variant), version(offered_variant)) {
            (Some(here), Some(there)) => here.checked_sub(there),
            _ => (variant == offered_variant).then_some(0),
        }
    }

    /// Returns the normalized architecture (its Go name) and variant. A missing variant is replaced
    /// with the architecture's default.
    #[must_use]
    pub fn normal(&self) -> (&str, &str) {
        let named = match self.architecture.as_str() {
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            "i386" | "i686" => "386",
            "armhf" => return ("arm", "v7"),
            "armel" => return ("arm", "v6"),
            other => other,
        };
        let implied = match named {
            "amd64" => "v1",
            "arm64" => "v8",
            "arm" => "v7",
            _ => "",
        };
        (named, if self.variant.is_empty() { implied } else { &self.variant })
    }
}

/// Returns the microarchitecture level of the processor. *Source:* the x86-64 psABI.
#[cfg(target_arch = "x86_64")]
fn processor_variant() -> &'static str {
    macro_rules! has {
        ($($feature:tt)*) => { $(is_x86_feature_detected!($feature))&&* };
    }
    let v2 = has!("cmpxchg16b" "popcnt" "sse3" "ssse3" "sse4.1" "sse4.2");
    let v3 = has!("avx" "avx2" "bmi1" "bmi2" "f16c" "fma" "lzcnt" "movbe" "xsave");
    let v4 = has!("avx512f" "avx512bw" "avx512cd" "avx512dq" "avx512vl");
    match (v2, v3, v4) {
        (false, ..) => "",
        (true, false, _) => "v2",
        (true, true, false) => "v3",
        (true, true, true) => "v4",
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn processor_variant() -> &'static str {
    ""
}

/// Returns the number of a variant such as `v7` or `7`.
fn version(variant: &str) -> Option<u32> {
    variant.strip_prefix('v').unwrap_or(variant).parse().ok()
}

/// Truncates the text and replaces control characters, because the platform can come from an
/// untrusted image.
impl fmt::Display for Platform {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [&self.os, &self.architecture, &self.variant].map(String::as_str);
        let text = parts[..if self.variant.is_empty() { 2 } else { 3 }].join("/");
        out.write_str(&printable(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        Platform::parse(text).unwrap()
    }

    #[test]
    fn newest_supported_platform_variant_is_preferred() {
        let table = [
            ("linux/amd64", "linux/amd64", Some(0)),
            ("linux/amd64", "linux/amd64/v3", None),
            ("linux/amd64/v3", "linux/amd64", Some(2)),
            ("linux/amd64/v3", "linux/386", Some(DISTANCE_OF_386)),
            ("linux/386", "linux/amd64", None),
            ("linux/amd64", "linux/arm64", None),
            ("linux/amd64", "windows/amd64", None),
            ("linux/arm64", "linux/arm64/v8", Some(0)),
            ("linux/arm/v7", "linux/arm/v6", Some(1)),
            ("linux/arm", "linux/arm/v5", Some(2)),
            ("linux/arm/v6", "linux/arm/v7", None),
            ("linux/s390x", "linux/s390x", Some(0)),
            ("linux/mips64le", "linux/mips64le/hardfloat", None),
        ];
        for (wanted, offered, distance) in table {
            assert_eq!(platform(wanted).distance(&platform(offered)), distance, "{wanted} {offered}");
        }
    }

    #[test]
    fn alternative_names_of_an_architecture_are_accepted() {
        for (wanted, offered) in
            [("linux/x86_64", "linux/amd64"), ("Linux/aarch64", "linux/arm64"), ("linux/armhf", "linux/arm/v7")]
        {
            assert_eq!(platform(wanted).distance(&platform(offered)), Some(0), "{wanted}");
        }
    }

    #[test]
    fn single_name_is_completed_to_a_platform() {
        assert_eq!(platform("ARM64").to_string(), "linux/arm64");
        assert_eq!(platform("linux"), Platform::of_this_machine());
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn processor_runs_the_variants_whose_instructions_the_kernel_lists() {
        let text = std::fs::read_to_string("/proc/cpuinfo").unwrap();
        for (variant, flags) in [("v2", "sse4_2 popcnt"), ("v3", "avx2 bmi2 fma"), ("v4", "avx512bw avx512vl")] {
            let is_listed = flags.split(' ').all(|flag| text.split_whitespace().any(|word| word == flag));
            let distance = Platform::of_this_processor().distance(&platform(&format!("linux/amd64/{variant}")));
            assert_eq!(distance.is_some(), is_listed, "{variant}");
        }
    }

    #[test]
    fn malformed_platforms_are_refused() {
        assert_eq!(platform("linux/arm/v6").to_string(), "linux/arm/v6");
        for text in ["", "amd", "linux/", "linux/a/b/c", "/amd64", "linux/a b"] {
            assert!(Platform::parse(text).is_err(), "{text:?}");
        }
    }
}
