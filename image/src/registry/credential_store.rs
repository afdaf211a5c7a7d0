//! Reads and writes the credentials in Docker's `config.json`, and runs the credential helpers that
//! are configured there.

use std::env;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::registry::credentials::{Credentials, DockerConfig, HelperEntry, server_key};

/// Maximum size of a credential helper's output in bytes. Tokens have a few kilobytes.
const ANSWER_BYTES_MAX: u64 = 256 << 10;

/// The user's credentials cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    /// The user has no home directory.
    #[error("find the file with credentials: HOME is not set; set it, or set DOCKER_CONFIG to a directory")]
    NoHome,
    /// A file operation failed.
    #[error("{action} {path}")]
    File {
        /// The operation that failed.
        action: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is not valid JSON.
    #[error("read {path}: it is not valid JSON; correct it or remove it")]
    Invalid {
        /// Path of the file.
        path: PathBuf,
        /// The cause, with the position in the file.
        #[source]
        source: serde_json::Error,
    },
    /// A credential helper cannot be started.
    #[error(
        "run {program}: the Docker configuration names this credential helper; install it, or remove it from the file"
    )]
    NoHelper {
        /// Name of the program.
        program: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A credential helper failed.
    #[error("run {program} {action}: {message}")]
    Helper {
        /// Name of the program.
        program: String,
        /// Argument of the program, for example `get`.
        action: &'static str,
        /// Output of the program.
        message: String,
    },
}

/// The credentials of a user.
#[derive(Clone, Debug)]
pub struct CredentialStore {
    path: PathBuf,
}

impl CredentialStore {
    /// Returns the store of the current user: `config.json` in `DOCKER_CONFIG` or `~/.docker`.
    ///
    /// # Errors
    /// If neither `DOCKER_CONFIG` nor `HOME` is set.
    pub fn of_user() -> Result<Self, CredentialError> {
        let directory = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = || directory("HOME").map(|home| home.join(".docker"));
        let directory = directory("DOCKER_CONFIG").or_else(home).ok_or(CredentialError::NoHome)?;
        Ok(Self { path: directory.join("config.json") })
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the credentials for a registry, or `None` if the user has not logged in.
    ///
    /// # Errors
    /// If the file cannot be read, or if a credential helper fails.
    pub fn get(&self, registry: &str) -> Result<Option<Credentials>, CredentialError> {
        let config = self.read()?;
        match config.helper(registry) {
            Some(helper) => ask_helper(helper, registry),
            None => Ok(config.credentials(registry)),
        }
    }

    /// Stores credentials. Returns `true` if they were written unencrypted to the file, and `false`
    /// if a credential helper has stored them.
    ///
    /// # Errors
    /// If the file cannot be written, or if a credential helper fails.
    ///
    /// # Panics
    /// Never, because strings can always be serialised as JSON.
    pub fn store(&self, registry: &str, credentials: &Credentials) -> Result<bool, CredentialError> {
        let mut config = self.read()?;
        let helper = config.helper(registry).map(str::to_owned);
        if let Some(helper) = &helper {
            let entry =
                serde_json::to_string(&HelperEntry::new(registry, credentials)).expect("text can be written as JSON");
            run_helper(helper, "store", &entry)?;
        }
        config.insert(registry, Some(credentials).filter(|_| helper.is_none()));
        self.write(&config)?;
        Ok(helper.is_none())
    }

    /// Removes the credentials for a registry. Returns whether there were credentials.
    ///
    /// # Errors
    /// If the file cannot be written, or if a credential helper fails.
    pub fn erase(&self, registry: &str) -> Result<bool, CredentialError> {
        let mut config = self.read()?;
        let helper = config.helper(registry).map(str::to_owned);
        let mut was_stored = false;
        if let Some(helper) = helper
            && ask_helper(&helper, registry)?.is_some()
        {
            run_helper(&helper, "erase", server_key(registry))?;
            was_stored = true;
        }
        if config.remove(registry) {
            self.write(&config)?;
            was_stored = true;
        }
        Ok(was_stored)
    }

    fn read(&self) -> Result<DockerConfig, CredentialError> {
        let text = match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            other => other.map_err(|error| self.failed("read", error)),
        }?;
        DockerConfig::parse(&text).map_err(|source| CredentialError::Invalid { path: self.path.clone(), source })
    }

    /// Replaces the file. Other users cannot read the new file. If the path is a symbolic link,
    /// replaces the link's target and keeps the link.
    fn write(&self, config: &DockerConfig) -> Result<(), CredentialError> {
        let target = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let temporary = target.with_extension(format!("json.{}", std::process::id()));
        let written = fs::create_dir_all(target.parent().unwrap_or(Path::new("/"))).and_then(|()| {
            let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(&config.to_text())?;
            file.sync_all()?;
            fs::rename(&temporary, &target)
        });
        written.map_err(|error| {
            // Ignore a cleanup error, so that the original error is reported.
            let _ = fs::remove_file(&temporary);
            self.failed("write", error)
        })
    }

    fn failed(&self, action: &'static str, source: io::Error) -> CredentialError {
        CredentialError::File { action, path: self.path.clone(), source }
    }
}

/// Asks a helper for credentials. Returns `None` if the helper has no credentials for the registry.
fn ask_helper(helper: &str, registry: &str) -> Result<Option<Credentials>, CredentialError> {
    let answer = match run_helper(helper, "get", server_key(registry)) {
        // *Source*: all helpers of Docker send this message if they have no credentials for the
        // registry.
        Err(CredentialError::Helper { message, .. }) if message.contains("credentials not found") => return Ok(None),
        other => other?,
    };
    let entry = serde_json::from_str::<HelperEntry>(&answer);
    let invalid = |_| CredentialError::Helper {
        program: program(helper),
        action: "get",
        message: "its answer is not valid JSON".to_owned(),
    };
    entry.map(|entry| Some(entry.into_credentials())).map_err(invalid)
}

fn program(helper: &str) -> String {
    format!("docker-credential-{helper}")
}

/// Runs `docker-credential-HELPER ACTION` with this input, and returns its output. Helpers also
/// write their error messages to standard output.
fn run_helper(helper: &str, action: &'static str, input: &str) -> Result<String, CredentialError> {
    let program = program(helper);
    let failed = |source| CredentialError::NoHelper { program: program.clone(), source };
    let mut command = Command::new(&program);
    let mut child = command.arg(action).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?;
    // Ignore an error, because a helper may end without reading its input. The exit code shows
    // whether the helper has failed.
    let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
    let mut output = String::new();
    let read = child.stdout.take().expect("it is piped").take(ANSWER_BYTES_MAX).read_to_string(&mut output);
    let status = child.wait().map_err(failed)?;
    read.map_err(failed)?;
    if status.success() {
        return Ok(output);
    }
    Err(CredentialError::Helper { program, action, message: output.trim().to_owned() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn password(text: &str) -> Credentials {
        Credentials::Password { username: "me".to_owned(), password: text.to_owned() }
    }

    #[test]
    fn credentials_file_is_not_readable_by_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let store = CredentialStore { path: directory.path().join("new/config.json") };
        assert_eq!(store.get("reg.io").unwrap(), None);
        assert!(store.store("reg.io", &password("one")).unwrap());
        assert!(store.store("docker.io", &password("two")).unwrap());
        assert_eq!(store.get("reg.io").unwrap(), Some(password("one")));
        assert_eq!(fs::metadata(store.path()).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(store.erase("reg.io").unwrap() && !store.erase("reg.io").unwrap());
        assert_eq!((store.get("reg.io").unwrap(), store.get("docker.io").unwrap()), (None, Some(password("two"))));
        assert_eq!(fs::read_dir(directory.path().join("new")).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn damaged_credentials_file_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let store = CredentialStore { path: directory.path().join("config.json") };
        fs::write(store.path(), "{").unwrap();
        assert!(matches!(store.store("reg.io", &password("one")), Err(CredentialError::Invalid { .. })));
        assert_eq!(fs::read_to_string(store.path()).unwrap(), "{");
    }
}
