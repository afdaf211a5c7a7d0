//! Removes secrets from the output of programs, before anything stores or shows it.
//!
//! [`values`] decides which texts are secrets, and [`search`] replaces them. The mask finds a secret only as it was
//! given, or as JSON escapes it. It is no guard against a program that encodes one.

mod search;
#[cfg(test)]
mod tests;
mod values;

pub use search::{HIDDEN, MaskedStream, SecretMask, passwords};
pub(crate) use values::is_secret_name;
pub use values::{SECRET_BYTES_MIN, SecretValues};
