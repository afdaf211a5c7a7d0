//! The JSON bodies of Docker's API that the `skep` command sends or reads. Docker's API reference
//! describes the fields. `skep_docker::model` fills the bodies.
//!
//! The structs serialise exactly as in Docker 28.5. The command may talk to an older daemon, so a
//! field that is added to a response needs a default.

mod archive;
mod container;
mod exec;
mod host_config;
mod image;
mod inspect;
mod network;
mod progress;
mod stats;
mod summary;
mod system;
mod values;
mod volume;

pub use self::archive::*;
pub use self::container::*;
pub use self::exec::*;
pub use self::host_config::*;
pub use self::image::*;
pub use self::inspect::*;
pub use self::network::*;
pub use self::progress::*;
pub use self::stats::*;
pub use self::summary::*;
pub use self::system::*;
use self::values::{is_zero, null_as_default, words};
pub use self::values::{rfc3339_ns, rfc3339_s};
pub use self::volume::*;
