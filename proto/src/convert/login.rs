//! Converts the confidential parts of services and objects. Only Raft log entries and snapshots
//! contain these parts. The API messages for services and objects have no field for them.

use zeroize::Zeroizing;

use crate::model::{Object, RegistryLogin};
use crate::pb;

impl From<pb::StoredLogin> for RegistryLogin {
    fn from(stored: pb::StoredLogin) -> Self {
        let pb::RegistryLogin { username, password, identity_token } = stored.login.unwrap_or_default();
        Self { registry: stored.registry, username, password: password.into(), identity_token: identity_token.into() }
    }
}

impl From<&RegistryLogin> for pb::RegistryLogin {
    fn from(login: &RegistryLogin) -> Self {
        Self {
            username: login.username.clone(),
            password: login.password.to_string(),
            identity_token: login.identity_token.to_string(),
        }
    }
}

impl RegistryLogin {
    /// Converts the login into a message for storage. `service` is the id of the service.
    #[must_use]
    pub fn stored(&self, service: Vec<u8>) -> pb::StoredLogin {
        pb::StoredLogin { service, registry: self.registry.clone(), login: Some(self.into()) }
    }
}

impl Object {
    /// Converts the older versions of the content into messages for storage.
    pub fn stored_versions(&self) -> impl Iterator<Item = pb::ObjectVersion> {
        let stored = |(version, data): (&u32, &Zeroizing<Vec<u8>>)| pb::ObjectVersion {
            id: self.id.to_bytes(),
            version: *version,
            data: data.to_vec(),
        };
        self.versions.older.iter().map(stored)
    }
}
