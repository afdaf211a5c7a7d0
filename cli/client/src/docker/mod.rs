//! The client of the daemon's Docker API. All commands for containers, volumes and disk space use
//! it.
//!
//! *Files*: [`request`] builds a call, and [`client`] sends it. [`error`] turns the errors of the
//! API into sentences. [`lines`] reads streams of JSON objects, and [`progress`] shows the progress
//! of a pull or push. [`output`] separates the two output streams of a program. [`attach`] connects
//! the terminal with a program in a container, with the help of [`terminal`] and [`signals`].
//! [`transfer`] streams archives.
//!
//! *Invariants*: Each call has its own connection, because some calls upgrade the connection to a
//! raw stream. A command always restores the terminal settings when it ends, unless it is killed
//! with SIGKILL.
//!
//! *Types*: The bodies of requests and responses are those of the daemon, [`skep_wire::bodies`].
//!
//! *Where to read next*: [`client`], then [`container`](super::container).

pub(crate) mod attach;
pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod lines;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod request;
mod signals;
pub(crate) mod spellings;
mod terminal;
pub(crate) mod transfer;
pub(crate) mod tunnel;

pub(crate) use client::DockerClient;
pub(crate) use request::ApiRequest;
