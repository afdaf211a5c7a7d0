//! Defines what an event contains.

use std::collections::BTreeMap;

/// Maximum number of events that are kept for later subscribers, as in Docker.
pub const KEPT_EVENTS_MAX: usize = 256;

/// The kind of object that has changed. The names are Docker's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    /// A container.
    Container,
    /// An image.
    Image,
    /// A volume.
    Volume,
    /// A network.
    Network,
    /// A service of the swarm.
    Service,
    /// A node of the swarm.
    Node,
    /// A config of the swarm.
    Config,
    /// A secret of the swarm.
    Secret,
    /// A network of the swarm.
    SwarmNetwork,
}

impl EventKind {
    /// Returns the name in Docker's API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Network | Self::SwarmNetwork => "network",
            Self::Service => "service",
            Self::Node => "node",
            Self::Config => "config",
            Self::Secret => "secret",
        }
    }

    /// Returns `swarm` for an object of the swarm, and `local` for an object of this machine.
    #[must_use]
    pub fn scope(self) -> &'static str {
        match self {
            Self::Container | Self::Image | Self::Volume | Self::Network => "local",
            Self::Service | Self::Node | Self::Config | Self::Secret | Self::SwarmNetwork => "swarm",
        }
    }
}

/// A change of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Time in Unix nanoseconds.
    pub at_ns: u64,
    /// Kind of the object.
    pub kind: EventKind,
    /// Docker's name for the change, for example `start` or `health_status: healthy`.
    pub action: String,
    /// Id or name of the object.
    pub id: String,
    /// Details of the event, with Docker's names. For a container, these are its labels, `image`,
    /// `name`, and details of the action, for example `exitCode`.
    pub attributes: BTreeMap<String, String>,
}
