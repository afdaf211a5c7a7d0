//! The messages of `skep build`.

use std::collections::HashMap;

use bollard_buildkit_proto::moby::buildkit::v1::StatusResponse;
use serde::{Deserialize, Serialize};

/// An option of a client whose usual machine is gone. Of the images that were built, loaded or tagged on this
/// one, the build may start only from those with these ids, which are separated by spaces.
pub const OWN_BASES: &str = "skep.own-bases";

/// The body of `POST /skep/build`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NativeBuild {
    /// The options of BuildKit's Dockerfile frontend, such as `target` or `build-arg:NAME`.
    pub options: HashMap<String, String>,
    /// The values of `--allow`.
    pub entitlements: Vec<String>,
    /// The Dockerfile, unless it is in an archive or a repository.
    pub dockerfile: Option<ClientDockerfile>,
    /// The places for the result.
    pub outputs: Vec<BuildOutput>,
    /// Whether the daemon only checks the Dockerfile.
    pub only_checks: bool,
}

impl NativeBuild {
    /// Returns the word "image" and the tags, for the audit log.
    pub fn title(&self) -> String {
        self.outputs.iter().flat_map(BuildOutput::tags).fold("image".to_owned(), |text, tag| text + " " + tag)
    }
}

/// A Dockerfile that the client has read.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientDockerfile {
    /// The name for error messages.
    pub name: String,
    /// The content.
    pub text: Vec<u8>,
    /// The content of the ignore file. With `None`, the daemon looks for it in the context.
    pub ignore: Option<Vec<u8>>,
}

/// A place for the result of a build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildOutput {
    /// The image store of the daemon.
    Image {
        /// The names of the image.
        tags: Vec<String>,
        /// Whether the daemon also pushes each name to its registry.
        push: bool,
    },
    /// The client, which gets the files one by one.
    Folder,
    /// The client, which gets the files as a tar archive.
    Archive,
}

impl BuildOutput {
    /// Returns the names that the image gets.
    pub fn tags(&self) -> &[String] {
        if let Self::Image { tags, .. } = self { tags } else { &[] }
    }
}

/// A message to the client. The last one has `image_id` or `error`.
#[derive(prost::Message)]
pub struct BuildReport {
    /// An event.
    #[prost(message, optional, tag = 1)]
    pub progress: Option<StatusResponse>,
    /// The id of the built image. It is empty after a check.
    #[prost(string, optional, tag = 2)]
    pub image_id: Option<String>,
    /// The reason why the build has failed.
    #[prost(string, optional, tag = 3)]
    pub error: Option<String>,
    /// The lines of the Dockerfile that caused the error, with their numbers.
    #[prost(string, tag = 4)]
    pub excerpt: String,
}

/// The answer of `POST /skep/files`, which stores the files of a stack as an image.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredFiles {
    /// The id of the image.
    pub id: String,
    /// A message for the user, or an empty text.
    pub warning: String,
}

/// The start of the transfer by which clients learn the `NAME@DIGEST` of a pushed image.
pub const PUSHED: &str = "pushing manifest for ";

/// The error by which clients recognize a cancelled step.
pub const CANCELLED: &str = "context canceled";
