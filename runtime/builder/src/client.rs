//! The things that a build needs from the user's machine. Each protocol implements these traits.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use skep_image::Image;
use skep_image::oci::Platform;
use skep_image::registry::Credentials;
use skep_wire::build::{ClientFolder, FolderQuery};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

/// The program that asked for a build. The builder trusts none of its paths and sizes. Calls can
/// overlap, and their futures can be dropped.
#[async_trait]
pub trait BuildClient: Send + Sync {
    /// Begins the transfer of a folder.
    async fn open_folder(&self, query: FolderQuery) -> io::Result<Box<dyn ClientFolder>>;

    /// Returns the bytes of a [`crate::ContextSource::Upload`]. The builder asks only once.
    async fn open_upload(&self, name: &str) -> io::Result<mpsc::Receiver<io::Result<Bytes>>>;

    /// Returns a secret, or `None` if the user gave none with this id.
    async fn secret(&self, id: &str) -> io::Result<Option<Vec<u8>>>;

    /// Returns whether the user gave an SSH agent with this id.
    async fn has_ssh_agent(&self, id: &str) -> bool;

    /// Copies bytes between `connection` and an SSH agent until one of them closes.
    async fn forward_ssh_agent(&self, id: &str, connection: UnixStream) -> io::Result<()>;

    /// Returns the user's login for a registry, such as `docker.io` or `localhost:5000`.
    async fn credentials(&self, registry: &str) -> Option<Credentials>;

    /// Copies the cluster's image with this name and platform to the machine if the user may read it.
    /// Returns its digest, and what the user should know. Fails with [`io::ErrorKind::TimedOut`] if
    /// the cluster does not answer.
    async fn cluster_base(&self, _name: &str, _: Option<&Platform>, _: ClusterSearch) -> io::Result<ClusterBase> {
        Ok(ClusterBase::default())
    }

    /// Returns the client's name for its project. Only builds with the same name share transferred files.
    fn project(&self) -> &str {
        ""
    }

    /// Returns `None` if the user controls the whole machine.
    fn limits(&self) -> Option<&dyn BuildLimits> {
        None
    }
}

/// The names of a cluster among which a build looks for an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterSearch {
    /// The names that were pushed into the cluster. They hide other registries.
    Pushed,
    /// Also the names on all nodes.
    Nodes,
}

/// What the name of a base image means in a cluster.
#[derive(Debug, Default)]
pub struct ClusterBase {
    /// The digest under which the machine has the cluster's image.
    pub digest: Option<String>,
    /// Whether the name does not mean the image that the machine has under it.
    pub hides_local: bool,
    /// A message for the user, or an empty text.
    pub note: String,
}

/// The limits of a user who shares the machine with others.
pub trait BuildLimits: Send + Sync {
    /// Only builds with the same scope share steps, transferred files and cache mounts.
    fn cache_scope(&self) -> String;

    /// Returns whether the user may reach the machine's network, from which the builder downloads.
    fn allows_host_network(&self) -> bool;

    /// Returns whether the user may read an image of the machine.
    fn allows_image(&self, image: &Image) -> bool;

    /// Returns whether the user may give this name to an image.
    fn owns_name(&self, name: &str) -> bool;

    /// Returns the targets that the steps may reach, if all builds of the user are confined.
    fn confined(&self) -> Option<Vec<skep_common::reach::ReachTarget>> {
        None
    }
}

impl dyn BuildClient + '_ {
    pub(crate) fn cache_scope(&self) -> String {
        self.limits().map(|limits| limits.cache_scope()).unwrap_or_default()
    }
}
