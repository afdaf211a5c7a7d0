//! The registry logins that nodes use to pull the images of a service.

use std::fmt;

use zeroize::Zeroizing;

/// Maximum number of registry logins that a service keeps. Older logins are needed only for a
/// rollback to an image from another registry.
const REGISTRIES_MAX: usize = 4;

/// A user name with a password, or an identity token.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    /// The registry, as in an image reference. Nodes send the login only to this registry.
    pub registry: String,
    /// The user name.
    pub username: String,
    /// The password.
    pub password: Zeroizing<String>,
    /// A token that replaces the user name and the password.
    pub identity_token: Zeroizing<String>,
}

impl fmt::Debug for RegistryLogin {
    /// Omits the password and the token, because logs must not contain them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegistryLogin({:?} at {})", self.username, self.registry)
    }
}

/// The registry logins of one service, newest first. They are not part of the spec. So changing a
/// login does not replace tasks, and API replies never contain a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryLogins(pub Vec<RegistryLogin>);

impl RegistryLogins {
    /// Returns the login for a registry.
    #[must_use]
    pub fn get(&self, registry: &str) -> Option<&RegistryLogin> {
        self.0.iter().find(|login| login.registry == registry)
    }

    /// Adds a login. It replaces an older login for the same registry.
    pub fn set(&mut self, login: RegistryLogin) {
        self.0.retain(|other| other.registry != login.registry);
        self.0.insert(0, login);
        self.0.truncate(REGISTRIES_MAX);
    }
}
