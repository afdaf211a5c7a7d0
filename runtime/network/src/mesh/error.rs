//! Defines the errors of the mesh.

use std::error::Error;
use std::io;

use skep_common::kernel::MISSING_MODULE_ADVICE;

use crate::NetworkError;
use crate::netlink_socket::NO_MODULE;

/// An operation of the mesh failed. Error messages show this error after the words "failed to".
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    /// The kernel refused to read or change an nftables table.
    #[error("update the nftables table {table}")]
    Table {
        /// Name of the table.
        table: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The kernel refused to read or change a device, its entries or its routes.
    #[error("set up the network device {name}")]
    Device {
        /// Name of the device.
        name: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The encrypted tunnel cannot be set up.
    #[error("set up the encrypted tunnel {name}, which needs IPv6 and either WireGuard or TUN in the kernel")]
    Tunnel {
        /// Name of the tunnel's device.
        name: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file of the private key cannot be removed.
    #[error("remove the key for encrypted networks")]
    Key(#[source] io::Error),
    /// A device cannot be set up, because it depends on another part that has failed.
    #[error("connect this machine to the others, because {missing} is not in place")]
    Dependency {
        /// Description of the other part.
        missing: &'static str,
    },
    /// A netlink socket cannot be opened, or does not answer.
    #[error("read the state of the network from the kernel")]
    Netlink(#[source] io::Error),
    /// The thread that repairs the mesh cannot be started.
    #[error("start the thread that repairs the network")]
    Thread(#[source] io::Error),
    /// The network namespace of a container cannot be kept open.
    #[error("open the network namespace of the container")]
    Attach(#[source] io::Error),
    /// Test packets cannot be sent.
    #[error("send test packets to the other machines")]
    Probe(#[source] io::Error),
    /// A port on this machine cannot be reserved, or a machine setting cannot be changed.
    #[error(transparent)]
    Machine(#[from] NetworkError),
}

impl MeshError {
    /// Returns the error and its causes as one sentence.
    pub(super) fn sentence(&self) -> String {
        let causes = std::iter::successors(self.source(), |&cause| cause.source());
        let is_unsupported = |cause: &io::Error| cause.raw_os_error().is_some_and(|code| NO_MODULE.contains(&code));
        let lacks_feature = causes.clone().filter_map(|cause| cause.downcast_ref()).any(is_unsupported);
        let advice = if lacks_feature { MISSING_MODULE_ADVICE } else { "" };
        causes.fold(format!("failed to {self}"), |text, cause| format!("{text}: {cause}")) + advice
    }
}
