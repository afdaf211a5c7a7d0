//! References from a service to secrets and configs. The containers of the service see them as
//! files.

use super::id::ObjectId;
use super::mount::clean_path;
use super::object::ObjectKind;

/// Permissions of a file if the user has chosen none. *Source:* Docker.
pub const FILE_MODE_DEFAULT: u32 = 0o444;

/// A secret or config that appears as a file in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReference {
    /// Id of the object. A request may omit it, and the managers then look up the object by name.
    pub id: Option<ObjectId>,
    /// Name of the object.
    pub name: String,
    /// Path of the file, as the user has written it. See [`FileReference::path`].
    pub target: String,
    /// Owner of the file.
    pub uid: u32,
    /// Group of the file.
    pub gid: u32,
    /// Permissions of the file.
    pub mode: u32,
    /// The version of the content. If `None`, each new task gets the newest version.
    pub version: Option<u32>,
    /// What happens to running tasks when the object gets a new version.
    pub on_change: OnChange,
}

/// What happens to running tasks when their secret or config gets a new version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OnChange {
    /// The tasks keep the content with which they have started.
    #[default]
    Nothing,
    /// Updates the files in the running tasks, and then sends the named signal to each task.
    Signal(String),
    /// A rolling update replaces the tasks. To start the update, the managers set
    /// [`FileReference::version`] in the spec to the newest version. Because the version is part of
    /// the spec, a rollback also restores the earlier file content.
    Roll,
}

impl FileReference {
    /// Returns a reference with Docker's defaults.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self {
            id: None,
            name: name.to_owned(),
            target: name.to_owned(),
            uid: 0,
            gid: 0,
            mode: FILE_MODE_DEFAULT,
            version: None,
            on_change: OnChange::Nothing,
        }
    }

    /// Returns the absolute path of the file in the container. A relative target is resolved
    /// against `/run/secrets` for a secret, and against `/` for a config.
    #[must_use]
    pub fn path(&self, kind: ObjectKind) -> String {
        if kind == ObjectKind::Secret && !self.target.starts_with('/') {
            clean_path(&format!("/run/secrets/{}", self.target))
        } else {
            clean_path(&self.target)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_secret_path_is_resolved_in_the_secrets_directory() {
        let path = |target: &str, kind| FileReference { target: target.into(), ..FileReference::named("a") }.path(kind);
        assert_eq!(path("db/key", ObjectKind::Secret), "/run/secrets/db/key");
        assert_eq!(path("/etc//key", ObjectKind::Secret), "/etc/key");
        assert_eq!(path("site.conf", ObjectKind::Config), "/site.conf");
    }
}
