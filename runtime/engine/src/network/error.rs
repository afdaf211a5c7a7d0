//! Errors of networks.

use ipnet::IpNet;
use skep_network::NetworkError;

/// An error from an operation on networks.
#[derive(Debug, thiserror::Error)]
pub enum NetworksError {
    /// No network has this name or id.
    #[error("find network {reference}: there is none with this name or id")]
    NotFound {
        /// The name or id that the caller gave.
        reference: String,
    },
    /// Several network ids begin with the given prefix.
    #[error("find network {reference}: several ids begin with these characters; give more of them")]
    Ambiguous {
        /// The id prefix that the caller gave.
        reference: String,
    },
    /// Another network already has this name.
    #[error("create network {name}: a network with this name exists")]
    NameInUse {
        /// Name of the network.
        name: String,
    },
    /// The driver does not exist.
    #[error("create a network: there is no driver {driver:?}; use bridge, macvlan or ipvlan")]
    NoDriver {
        /// The requested driver.
        driver: String,
    },
    /// A value of the request is invalid or not supported.
    #[error("create network {name}: {reason}")]
    Invalid {
        /// Name of the network.
        name: String,
        /// What is wrong, and what the user can do.
        reason: String,
    },
    /// The subnet overlaps with another network or with a route.
    #[error("use subnet {subnet}: it overlaps with {other}; choose another subnet")]
    Overlap {
        /// The requested subnet.
        subnet: IpNet,
        /// Describes the other network or the route.
        other: String,
    },
    /// The pool has no free subnet.
    #[error(
        "choose a subnet: all subnets of the pool are in use; remove unused networks, give a subnet, or start the daemon with another --default-address-pool"
    )]
    PoolExhausted,
    /// The network is in use by running containers.
    #[error("remove network {name}: containers run on it ({}); stop or disconnect them first", users.join(", "))]
    InUse {
        /// Name of the network.
        name: String,
        /// Ids of the containers.
        users: Vec<String>,
    },
    /// The container is already connected to the network.
    #[error("connect container {container} to network {name}: it is already connected")]
    Connected {
        /// Name of the container.
        container: String,
        /// Name of the network.
        name: String,
    },
    /// The container is not connected to the network.
    #[error("disconnect container {container} from network {name}: it is not connected")]
    NotConnected {
        /// Id of the container.
        container: String,
        /// Name of the network.
        name: String,
    },
    /// The cluster has refused to connect a container to one of its networks.
    #[error("connect to network {name}: {reason}")]
    Cluster {
        /// Name or id of the network.
        name: String,
        /// What is wrong, and what the user can do.
        reason: String,
    },
    /// The runtime has refused the network.
    #[error(transparent)]
    Runtime(#[from] NetworkError),
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
}
