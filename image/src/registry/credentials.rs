//! Adds to the credentials for registries what only the image store needs.

use skep_wire::registry::Credentials;

use crate::{Digest, ImageError};

/// Returns a hash that identifies the credentials without revealing them.
pub(super) fn fingerprint(credentials: &Credentials) -> Digest {
    match credentials {
        Credentials::Password { username, password } => Digest::of(format!("p{username}:{password}").as_bytes()),
        Credentials::IdentityToken(token) => Digest::of(format!("t{token}").as_bytes()),
    }
}

/// Converts a server name or URL from the user to a registry name. An empty string means Docker
/// Hub.
///
/// # Errors
/// If the name is not valid as the registry in an image name.
pub fn registry_name(server: &str) -> Result<String, ImageError> {
    Ok(skep_wire::registry::registry_name(server)?)
}
