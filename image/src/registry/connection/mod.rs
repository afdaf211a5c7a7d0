//! Connections to registries: name lookup, proxies, TLS, and the check whether a connection may be
//! unencrypted.
//!
//! [`connector`] opens the connections, [`certificates`] chooses the trusted root certificates, and
//! [`sys`] prevents the C library from loading modules for the name lookup.

mod certificates;
mod connector;
mod sys;

pub(super) use connector::{Connector, RegistryConnectError};
pub use sys::use_builtin_name_lookup;
