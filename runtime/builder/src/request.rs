//! The description of a build.

use skep_common::mask::SecretValues;
use std::collections::{BTreeMap, BTreeSet};

use skep_common::reach::ReachTarget;
use skep_image::oci::Platform;
use skep_runtime::Resources;
use skep_runtime::container::Ulimit;

use crate::BuiltImage;

/// Describes a build. The default builds the file `Dockerfile` of the client's folder `context`.
#[derive(Clone, Debug, Default)]
pub struct BuildRequest {
    /// The files that `COPY` and `ADD` read.
    pub context: ContextSource,
    /// Further contexts. Each one replaces the stage or the image of its name.
    pub named_contexts: BTreeMap<String, ContextSource>,
    /// The place of the Dockerfile.
    pub dockerfile: DockerfileSource,
    /// The stage to build. The default is the last one.
    pub target: Option<String>,
    /// The values of `--build-arg`.
    pub arguments: BTreeMap<String, String>,
    /// Labels that override the labels of the Dockerfile.
    pub labels: BTreeMap<String, String>,
    /// The platform of the image. The default is the platform of this machine.
    pub platform: Option<Platform>,
    /// The stages that must not use the cache.
    pub no_cache: NoCache,
    /// Whether the registries are asked for base images that this machine already has.
    pub pull: bool,
    /// The settings of the containers of `RUN`.
    pub sandbox: Sandbox,
    /// Whether instructions that change no files, such as `ENV`, are also reported as steps.
    pub reports_all_instructions: bool,
    /// The command with which the user runs containers, such as `docker`. The default is `skep`.
    pub client_command: Option<String>,
}

impl BuildRequest {
    /// Returns the secrets among the arguments.
    pub(crate) fn secret_arguments(&self) -> SecretValues {
        let mut secrets = SecretValues::default();
        self.arguments.iter().for_each(|(name, value)| secrets.add_variable(name, value));
        secrets
    }
}

/// The origin of a context.
#[derive(Clone, Debug)]
pub enum ContextSource {
    /// The folder of this name in [`crate::BuildClient::open_folder`].
    Folder(String),
    /// The stream of this name in [`crate::BuildClient::open_upload`]: a tar archive, which may be
    /// compressed, or a Dockerfile.
    Upload(String),
    /// The URL of a git repository, an archive or a Dockerfile.
    Url(String),
    /// The name of an image.
    Image(String),
    /// The result of another build.
    Built(BuiltImage),
    /// No files.
    Empty,
}

impl Default for ContextSource {
    fn default() -> Self {
        Self::Folder("context".to_owned())
    }
}

/// The place of a Dockerfile.
#[derive(Clone, Debug)]
pub enum DockerfileSource {
    /// A path in the context.
    InContext(String),
    /// A file in a folder of the client.
    InFolder {
        /// The name of the folder in [`crate::BuildClient::open_folder`].
        folder: String,
        /// The path in the folder.
        path: String,
    },
    /// A Dockerfile that the client has read.
    Text {
        /// The name for error messages.
        name: String,
        /// The content.
        text: Vec<u8>,
        /// The ignore patterns of the context. With `None`, the builder reads `.dockerignore`.
        ignore: Option<Vec<u8>>,
    },
}

impl Default for DockerfileSource {
    fn default() -> Self {
        Self::InContext("Dockerfile".to_owned())
    }
}

/// The stages whose steps run even if the cache has their results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NoCache {
    /// No stage.
    #[default]
    None,
    /// All stages.
    All,
    /// The stages with these names.
    Stages(BTreeSet<String>),
}

/// The settings of the containers of `RUN`.
#[derive(Clone, Debug, Default)]
pub struct Sandbox {
    /// The network of steps without `--network`.
    pub network: BuildNetwork,
    /// Whether the Dockerfile may ask for `RUN --network=host`.
    pub allows_host_network: bool,
    /// Additional lines for `/etc/hosts`, each `IP name`.
    pub hosts: Vec<String>,
    /// The hostname. The default is `buildkitsandbox`, as in Docker.
    pub hostname: Option<String>,
    /// The size of `/dev/shm`. 0 means the default of containers.
    pub shm_bytes: u64,
    /// The limits of each process.
    pub ulimits: Vec<Ulimit>,
    /// The limits of each step.
    pub resources: Resources,
    /// Set if the steps are confined, with the targets that they may reach.
    pub confined: Option<Vec<ReachTarget>>,
}

/// The network of a build.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub enum BuildNetwork {
    /// The default bridge.
    #[default]
    Default,
    /// Only a loopback interface.
    None,
    /// The network of the machine.
    Host,
    /// The network with this name or id.
    Named(String),
}
