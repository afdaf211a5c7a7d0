//! Adds to the credentials for registries what only the image store needs.

use skep_wire::registry::Credentials;

use crate::Digest;

/// Returns a hash that identifies the credentials without revealing them.
pub(super) fn fingerprint(credentials: &Credentials) -> Digest {
    match credentials {
        Credentials::Password { username, password } => Digest::of(format!("p{username}:{password}").as_bytes()),
        Credentials::IdentityToken(token) => Digest::of(format!("t{token}").as_bytes()),
    }
}
