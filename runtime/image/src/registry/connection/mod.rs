//! Connections to registries: name lookup, proxies, TLS, and the check whether a connection may be
//! unencrypted.
//!
//! [`connector`] opens the connections. [`lookup`] finds the addresses, and [`sys`] prevents the C
//! library from loading modules for that. [`certificates`] reads the certificates of the operator,
//! [`verifier`] checks those of servers, and [`client_certificates`] answers their requests for
//! one. [`algorithms`] chooses the cryptography.

mod algorithms;
mod certificates;
mod client_certificates;
mod connector;
mod lookup;
mod sys;
mod verifier;

pub(super) use client_certificates::refuses_client_certificate;
pub(super) use connector::{Connector, RegistryConnectError};
pub(super) use lookup::KnownAddresses;
pub use sys::use_builtin_name_lookup;
