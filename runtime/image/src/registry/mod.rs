//! Pulls images from registries into the image store of this machine, and pushes images.
//!
//! **Owns** the connections to registries, their tokens, and Docker's file with credentials
//! (`~/.docker/config.json`, which commands and the pulls of tasks use). It owns no images: they
//! belong to the [`ImageStore`](crate::ImageStore).
//!
//! **Input**: the name of an image, a platform and perhaps credentials ([`PullRequest`]), and the
//! operator's settings ([`RegistrySettings`]). **Output**: a stored image, and the progress of each
//! layer ([`PullProgress`]). [`Registries`] contains the public calls.
//!
//! **Invariants**
//! - Credentials are sent only to their own registry and to its token service. A token service on
//!   another host gets them only if the registry announced that service over TLS. Credentials are
//!   not sent to another server after a redirect. If that server asks for a login, it gets an
//!   anonymous token.
//! - Connections are encrypted, and certificates are verified. The only exceptions are registries
//!   that the operator lists as insecure, and host names that resolve only to loopback addresses.
//!   To prevent DNS rebinding, the connector resolves a host name only once. It then checks these
//!   addresses and connects to the same addresses.
//! - The image store verifies the digests of all content. So a registry can refuse to send an
//!   image, but cannot replace the image with other content.
//! - A registry cannot cause unlimited work: there are limits for documents, redirects, retries and
//!   connections.
//! - A failed or cancelled pull leaves no files.
//!
//! **Crash**: the store removes unfinished layers at the next start. The next pull downloads the
//! missing layers again.
//!
//! **How a pull works.** The pull asks for the digest that the image name refers to, and downloads
//! this document unless the store has it. If the document is an index, the pull chooses the
//! manifest for the platform. Then it downloads the missing layers in parallel. Each layer is
//! unpacked while it arrives, so the disk does not need additional time after the download. If a
//! connection breaks, the download continues at the same byte. Callers that want the same image at
//! the same time share one pull.
//!
//! **How a push works.** If the image was pulled before, the push sends the original manifest and
//! the original compressed layers, so the digest stays the same. For other images, the image store
//! compresses each layer once. The push first uploads the missing layers in parallel, and then the
//! configuration. The manifest is uploaded last, so that the image name in the registry never
//! refers to an incomplete image.
//!
//! **Why not `oci-client`?** That crate would add 55 dependencies, whereas Skep's own client uses
//! hyper and rustls, which Skep needs anyway. `oci-client` lets `reqwest` resolve host names, so
//! Skep could not check the address before it allows an unencrypted connection. The crate also
//! sends passwords to any token service, and does not retry requests or resume downloads. Finally,
//! it would save little code, because pulls and pushes need only a few kinds of requests.
//!
//! **Why not one HTTP/2 connection?** All downloads from one server would share the connection's
//! flow control. So a layer that is unpacked slowly could delay the other layers. With HTTP/1.1,
//! each layer has its own connection.
//!
//! To learn more, read `pull.rs` and `push.rs` for the order of the steps,
//! `client/session.rs` for requests, and `connection/connector.rs` for connections.

mod challenge;
mod client;
mod connection;
mod credentials;
mod describe;
mod documents;
mod error;
mod node_login;
mod pin;
mod progress;
mod pull;
mod push;
mod registries;
mod retry;
pub(crate) mod search;
mod settings;
#[cfg(test)]
mod tests;
mod token;
mod url;
mod web;
mod web_client;

pub use connection::use_builtin_name_lookup;
pub use describe::RemoteImage;
pub use error::{RegistryError, SearchError};
pub use pin::{PinnedImage, RegistryPin};
pub use progress::{LayerProgress, LayerState, PullProgress};
pub use push::PushedImage;
pub use registries::{PullListener, PullRequest, PulledImage, Registries, RunningPull};
pub use settings::{RegistrySettings, SettingsError};
pub use skep_wire::bodies::FoundRepository;
pub use skep_wire::registry::{CredentialError, CredentialStore, Credentials, split_search_term};
pub use web::{AdmittedTargets, WebAccess, WebFile};
pub use web_client::PooledWebClient;
