//! Named objects that users store in the cluster: configs, secrets and networks. Objects of every
//! kind have an id, a version, timestamps, a name and labels. So the managers need only one table,
//! one name index and one set of API calls for all kinds.
//!
//! To add a kind, add a variant to [`ObjectKind`] and [`ObjectContent`], its message in
//! `objects.proto`, and its rules in [`ObjectContent::check`].

use std::collections::BTreeMap;
use std::fmt;

use zeroize::Zeroizing;

use super::Meta;
use super::id::ObjectId;
use super::image::ImageContent;
use super::network::{NetworkContent, NetworkProblem};
use super::stack::StackContent;

/// Maximum length of a name in bytes, as in Docker.
pub const OBJECT_NAME_LEN_MAX: usize = 64;

/// Maximum size of a config in bytes, as in Docker.
pub const CONFIG_BYTES_MAX: usize = 1_000 << 10;

/// Size limit for a secret in bytes, as in Docker. A secret must be smaller than this limit.
pub const SECRET_BYTES_MAX: usize = 500 << 10;

/// Maximum size of all labels of an object in bytes. The limit exists because the reply to a list
/// request contains the labels of all objects.
pub(crate) const OBJECT_LABELS_BYTES_MAX: usize = 32 << 10;

/// Name of the only supported template driver, as in Docker. It replaces the placeholders in a
/// config or secret.
pub(crate) const TEMPLATE_DRIVER: &str = "golang";

/// The kind of a named object. Names are unique within each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    /// A file for containers. Its content is not secret.
    Config,
    /// A file for containers. Its content is secret, and only containers can read it.
    Secret,
    /// An overlay network.
    Network,
    /// The history of a stack.
    Stack,
    /// An image that the cluster stores itself.
    Image,
}

impl ObjectKind {
    /// All kinds that the calls for objects accept.
    pub const ALL: [Self; 4] = [Self::Config, Self::Secret, Self::Network, Self::Stack];

    /// All kinds that the managers store.
    pub const STORED: [Self; 5] = [Self::Config, Self::Secret, Self::Network, Self::Stack, Self::Image];

    /// Returns the name of the kind, as used in commands and messages.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Secret => "secret",
            Self::Network => "network",
            Self::Stack => "stack",
            Self::Image => "image",
        }
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

/// A stored object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Id of the object, unique among all kinds.
    pub id: ObjectId,
    /// Version, time of creation, and time of the last change.
    pub meta: Meta,
    /// The name, the labels and the content, which the user has chosen.
    pub spec: ObjectSpec,
    /// The versions of a secret or config. The newest one is in `spec`.
    pub versions: ContentVersions,
}

/// The content versions of a secret or config. Version numbers start at 1.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ContentVersions {
    /// Number of content updates since the object was created.
    pub updates: u32,
    /// The data of the older versions that are still kept.
    pub older: BTreeMap<u32, Zeroizing<Vec<u8>>>,
}

impl ContentVersions {
    /// Returns the number of the newest version.
    #[must_use]
    pub fn newest(&self) -> u32 {
        self.updates.saturating_add(1)
    }
}

impl fmt::Debug for ContentVersions {
    /// Omits the data, because logs must not contain it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.older.keys()).entry(&self.newest()).finish()
    }
}

impl Object {
    /// Returns the data of a version, if this version is still stored. If `version` is `None`,
    /// returns the newest data.
    #[must_use]
    pub fn data_of(&self, version: Option<u32>) -> Option<&[u8]> {
        match version.filter(|version| *version != self.versions.newest()) {
            Some(version) => self.versions.older.get(&version).map(|data| data.as_slice()),
            None => Some(self.spec.content.data()),
        }
    }

    /// Returns the approximate size of the object with all its versions, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.spec.bytes() + self.versions.older.values().map(|data| data.len()).sum::<usize>()
    }

    /// Returns the kind of the object.
    #[must_use]
    pub fn kind(&self) -> ObjectKind {
        self.spec.content.kind()
    }
}

/// The part of an object that the user has chosen. The name cannot be changed later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectSpec {
    /// The name. Two names that differ only in case are the same name.
    pub name: String,
    /// Labels for the user's own purposes.
    pub labels: BTreeMap<String, String>,
    /// The content. It also determines the kind of the object.
    pub content: ObjectContent,
}

impl ObjectSpec {
    /// Returns the approximate size of the object in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let content = match &self.content {
            ObjectContent::Config(file) | ObjectContent::Secret(file) => file.data.len(),
            ObjectContent::Network(network) => network.bytes(),
            ObjectContent::Stack(stack) => stack.bytes(),
            ObjectContent::Image(image) => prost::Message::encoded_len(&image.0),
        };
        self.name.len() + labels_bytes(&self.labels) + content
    }

    /// Checks the name, the labels and the content.
    ///
    /// # Errors
    /// Returns the first problem found in the name, the labels or the content.
    pub fn check(&self) -> Result<(), ObjectError> {
        let kind = self.content.kind();
        if !is_name(&self.name) {
            return Err(ObjectError::Name { kind, name: self.name.clone() });
        }
        check_labels(kind, &self.labels)?;
        self.content.check(&self.name)
    }
}

/// Checks the labels of an object.
///
/// # Errors
/// If a key is empty or the labels are too large.
pub fn check_labels(kind: ObjectKind, labels: &BTreeMap<String, String>) -> Result<(), ObjectError> {
    if labels.keys().any(String::is_empty) {
        return Err(ObjectError::LabelKey { kind });
    }
    let bytes = labels_bytes(labels);
    if bytes > OBJECT_LABELS_BYTES_MAX { Err(ObjectError::Labels { kind, bytes }) } else { Ok(()) }
}

fn labels_bytes(labels: &BTreeMap<String, String>) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Returns whether the text is a valid name. A name consists of letters, digits, `-`, `_` and `.`,
/// and begins and ends with a letter or digit.
fn is_name(text: &str) -> bool {
    let bytes = text.as_bytes();
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let is_inner = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    bytes.len() <= OBJECT_NAME_LEN_MAX && is_end(bytes.first()) && is_end(bytes.last()) && bytes.iter().all(is_inner)
}

/// The content of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectContent {
    /// Content of a config.
    Config(FileContent),
    /// Content of a secret.
    Secret(FileContent),
    /// Settings of an overlay network.
    Network(NetworkContent),
    /// The history of a stack, and the state of its newest deploy.
    Stack(StackContent),
    /// The tags, the blobs and the holders of an image.
    Image(ImageContent),
}

/// A file for containers.
#[derive(Clone, PartialEq, Eq)]
pub struct FileContent {
    /// The bytes of the file. When this value is dropped, its memory is overwritten.
    pub data: Zeroizing<Vec<u8>>,
    /// Whether the data is a template with placeholders.
    pub is_template: bool,
}

impl fmt::Debug for FileContent {
    /// Omits the data, because logs must not contain it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { data, is_template } = self;
        f.debug_struct("FileContent").field("bytes", &data.len()).field("is_template", is_template).finish()
    }
}

impl ObjectContent {
    /// Returns the kind to which the content belongs.
    #[must_use]
    pub fn kind(&self) -> ObjectKind {
        match self {
            Self::Config(_) => ObjectKind::Config,
            Self::Secret(_) => ObjectKind::Secret,
            Self::Network(_) => ObjectKind::Network,
            Self::Stack(_) => ObjectKind::Stack,
            Self::Image(_) => ObjectKind::Image,
        }
    }

    /// Returns the bytes of a config or secret. The result is empty for other kinds of objects.
    #[must_use]
    pub fn data(&self) -> &[u8] {
        match self {
            Self::Config(file) | Self::Secret(file) => &file.data,
            Self::Network(_) | Self::Stack(_) | Self::Image(_) => &[],
        }
    }

    /// Returns the settings of a network, or `None` for other kinds.
    #[must_use]
    pub fn network(&self) -> Option<&NetworkContent> {
        if let Self::Network(network) = self { Some(network) } else { None }
    }

    /// Returns the description of an image, or `None` for other kinds.
    #[must_use]
    pub fn image(&self) -> Option<&crate::pb::ImageContent> {
        if let Self::Image(image) = self { Some(&image.0) } else { None }
    }

    fn check(&self, name: &str) -> Result<(), ObjectError> {
        let (kind, bytes) = (self.kind(), self.data().len());
        let max = match self {
            Self::Config(_) => CONFIG_BYTES_MAX,
            Self::Secret(_) => SECRET_BYTES_MAX - 1,
            Self::Stack(_) => return Err(ObjectError::Stack),
            Self::Image(_) => return Err(ObjectError::Image),
            Self::Network(network) => {
                return network.check(name).map_err(|problem| ObjectError::Network { name: name.to_owned(), problem });
            }
        };
        match bytes {
            0 => Err(ObjectError::Empty { kind }),
            _ if bytes > max => Err(ObjectError::TooLarge { kind, max }),
            _ => Ok(()),
        }
    }
}

/// The reason why an object is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// The name is not valid.
    #[error(
        "use {name:?} as the name of a {kind}: a name has 1 to {OBJECT_NAME_LEN_MAX} letters, digits, '-', '_' or '.', \
         and begins and ends with a letter or digit"
    )]
    Name {
        /// The kind of object.
        kind: ObjectKind,
        /// The invalid name.
        name: String,
    },
    /// A label has no key.
    #[error("label the {kind}: the key of a label is empty")]
    LabelKey {
        /// The kind of object.
        kind: ObjectKind,
    },
    /// The labels are too large.
    #[error("label the {kind}: its labels have {bytes} bytes, and at most {OBJECT_LABELS_BYTES_MAX} are possible")]
    Labels {
        /// The kind of object.
        kind: ObjectKind,
        /// Size of the labels in bytes.
        bytes: usize,
    },
    /// There is no content.
    #[error("store the {kind}: its content is empty")]
    Empty {
        /// The kind of object.
        kind: ObjectKind,
    },
    /// The content is too large.
    #[error("store the {kind}: its content is too large; at most {max} bytes are possible")]
    TooLarge {
        /// The kind of object.
        kind: ObjectKind,
        /// Maximum size in bytes.
        max: usize,
    },
    /// A request contains a stack object, but only the managers may write stack objects.
    #[error("create the object of a stack: only a deploy can create it; use `skep stack deploy`")]
    Stack,
    /// A request contains an image object, but only the managers may write image objects.
    #[error("create the object of an image: only a push or a deploy can create it")]
    Image,
    /// The settings of a network are not valid.
    #[error("create network {name}: {problem}")]
    Network {
        /// Name of the network.
        name: String,
        /// What is wrong with the settings.
        problem: NetworkProblem,
    },
    /// The template driver does not exist.
    #[error("store the {kind}: there is no template driver {driver:?}; the only one is {TEMPLATE_DRIVER:?}")]
    Template {
        /// The kind of object.
        kind: ObjectKind,
        /// The unknown driver.
        driver: String,
    },
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn spec(name: &str, content: ObjectContent) -> ObjectSpec {
        ObjectSpec { name: name.to_owned(), labels: BTreeMap::new(), content }
    }

    fn file(bytes: usize) -> FileContent {
        FileContent { data: Zeroizing::new(vec![7; bytes]), is_template: false }
    }

    #[test]
    fn config_and_secret_names_follow_docker_rules() {
        for good in ["a", "db-password", "site.conf", "A_1", &"x".repeat(64)] {
            assert_eq!(spec(good, ObjectContent::Config(file(1))).check(), Ok(()), "{good}");
        }
        for bad in ["", ".a", "a-", "a b", "a/b", "ä", &"x".repeat(65)] {
            let error = spec(bad, ObjectContent::Config(file(1))).check().unwrap_err();
            assert!(matches!(error, ObjectError::Name { .. }), "{bad}: {error}");
        }
    }

    #[test]
    fn size_limits_for_configs_and_secrets_are_the_same_as_in_docker() {
        let config = |bytes| spec("a", ObjectContent::Config(file(bytes))).check();
        let secret = |bytes| spec("a", ObjectContent::Secret(file(bytes))).check();
        assert!(config(1_024_000).is_ok() && secret(511_999).is_ok());
        assert_matches!(config(1_024_001), Err(ObjectError::TooLarge { max: 1_024_000, .. }));
        assert_matches!(secret(512_000), Err(ObjectError::TooLarge { max: 511_999, .. }));
        assert_matches!(secret(0), Err(ObjectError::Empty { .. }));
    }

    #[test]
    fn debug_output_contains_no_secret_data() {
        let secret = FileContent { data: Zeroizing::new(b"hunter2".to_vec()), is_template: false };
        assert_eq!(format!("{secret:?}"), "FileContent { bytes: 7, is_template: false }");
    }
}
