//! Reads and writes the credentials in Docker's `config.json`, and runs the credential helpers that
//! are configured there.

use std::env;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use skep_common::disk::FileError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::credentials::{Credentials, DockerConfig, HelperEntry, server_key};
use super::names::printable;

/// Maximum size of a credential helper's output in bytes. Tokens have a few kilobytes.
const ANSWER_BYTES_MAX: u64 = 256 << 10;

/// Maximum time that the daemon waits for a credential helper. After this time, the helper is
/// killed. Commands have no limit, because a helper may ask the user for a passphrase.
const HELPER_TIME_MAX: Duration = Duration::from_secs(60);

/// The home directory of the daemon if `HOME` is not set, as under systemd. A static binary cannot
/// ask the user database of the C library.
const ROOT_HOME: &str = "/root";

/// The user's credentials cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    /// The user has no home directory.
    #[error("find the file with credentials: HOME is not set; set it, or set DOCKER_CONFIG to a directory")]
    NoHome,
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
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
    /// Additional variables for credential helpers.
    environment: Vec<(&'static str, OsString)>,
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
        Ok(Self { path: directory.join("config.json"), environment: Vec::new() })
    }

    /// Returns the store of the daemon: the store of the current user, or that of root.
    #[must_use]
    pub fn of_node() -> Self {
        let path =
            Self::of_user().map_or_else(|_| Path::new(ROOT_HOME).join(".docker/config.json"), |store| store.path);
        // Helpers find their own keys in the home directory, such as `~/.aws`.
        let home = env::var_os("HOME").filter(|home| !home.is_empty()).unwrap_or_else(|| ROOT_HOME.into());
        Self { path, environment: vec![("HOME", home)] }
    }

    /// Returns a store whose file and helpers are in `directory`.
    pub fn in_directory(directory: &Path) -> Self {
        Self { path: directory.join("config.json"), environment: vec![("PATH", directory.into())] }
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
            Some(helper) => self.ask_helper(helper, registry),
            None => Ok(config.credentials(registry)),
        }
    }

    /// Like [`Self::get`], but does not block while a helper runs, and limits the helper's time.
    ///
    /// # Errors
    /// If the file or the helper fails.
    #[expect(clippy::missing_panics_doc, reason = "the command has pipes")]
    pub async fn get_in_background(&self, registry: &str) -> Result<Option<Credentials>, CredentialError> {
        let config = self.read()?;
        let Some(helper) = config.helper(registry) else { return Ok(config.credentials(registry)) };
        let run = async {
            let mut child = tokio::process::Command::from(self.command(helper, "get")).kill_on_drop(true).spawn()?;
            // Ignore an error, for the same reason as `run_helper`.
            let _ = child.stdin.take().expect("it is piped").write_all(server_key(registry).as_bytes()).await;
            let mut output = String::new();
            child.stdout.take().expect("it is piped").take(ANSWER_BYTES_MAX).read_to_string(&mut output).await?;
            Ok((child.wait().await?, output))
        };
        let Ok(ended) = tokio::time::timeout(HELPER_TIME_MAX, run).await else {
            let message = format!("it did not answer within {} s", HELPER_TIME_MAX.as_secs());
            return Err(CredentialError::Helper { program: program(helper), action: "get", message });
        };
        read_entry(helper, helper_output(helper, "get", ended))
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
            self.run_helper(helper, "store", &entry)?;
        }
        config.insert(registry, helper.is_none().then_some(credentials));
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
            && self.ask_helper(&helper, registry)?.is_some()
        {
            self.run_helper(&helper, "erase", server_key(registry))?;
            was_stored = true;
        }
        if config.remove(registry) {
            self.write(&config)?;
            was_stored = true;
        }
        Ok(was_stored)
    }

    /// Asks a helper for credentials. Returns `None` if the helper has no credentials for the
    /// registry.
    fn ask_helper(&self, helper: &str, registry: &str) -> Result<Option<Credentials>, CredentialError> {
        read_entry(helper, self.run_helper(helper, "get", server_key(registry)))
    }

    /// Runs `docker-credential-HELPER ACTION` with this input, and returns its output.
    fn run_helper(&self, helper: &str, action: &'static str, input: &str) -> Result<String, CredentialError> {
        let ended = self.command(helper, action).spawn().and_then(|mut child| {
            // Ignore an error, because a helper may end without reading its input. The exit code
            // shows whether the helper has failed.
            let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
            let mut output = String::new();
            let read = child.stdout.take().expect("it is piped").take(ANSWER_BYTES_MAX).read_to_string(&mut output);
            let status = child.wait()?;
            read.map(|_| (status, output))
        });
        helper_output(helper, action, ended)
    }

    fn command(&self, helper: &str, action: &str) -> Command {
        let mut command = Command::new(program(helper));
        command.arg(action).envs(self.environment.clone()).stdin(Stdio::piped()).stdout(Stdio::piped());
        command
    }

    fn read(&self) -> Result<DockerConfig, CredentialError> {
        let text = match skep_common::text::read(&self.path) {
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
        FileError { action, path: self.path.clone(), source }.into()
    }
}

/// Reads the answer of a helper to `get`. Returns `None` if the helper has no credentials.
fn read_entry(helper: &str, answer: Result<String, CredentialError>) -> Result<Option<Credentials>, CredentialError> {
    let answer = match answer {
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
    entry.map(HelperEntry::into_credentials).map_err(invalid)
}

fn program(helper: &str) -> String {
    format!("docker-credential-{helper}")
}

/// Returns the output of a helper that has succeeded. Helpers also write their error messages to
/// standard output.
fn helper_output(
    helper: &str,
    action: &'static str,
    ended: io::Result<(ExitStatus, String)>,
) -> Result<String, CredentialError> {
    let program = program(helper);
    match ended {
        Ok((status, output)) if status.success() => Ok(output),
        Ok((status, output)) => {
            let message =
                if output.trim().is_empty() { status.to_string() } else { printable(output.trim().as_bytes()) };
            Err(CredentialError::Helper { program, action, message })
        }
        Err(source) => Err(CredentialError::NoHelper { program, source }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn password(text: &str) -> Credentials {
        Credentials::Password { username: "me".to_owned(), password: text.to_owned() }
    }

    #[test]
    fn credentials_file_is_not_readable_by_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let store = CredentialStore::in_directory(&directory.path().join("new"));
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
    fn empty_answer_of_a_helper_is_no_login() {
        for (answer, expected) in [
            (r#"{"ServerURL": "reg.io", "Username": "", "Secret": ""}"#, None),
            (r#"{"Username": "<token>", "Secret": ""}"#, None),
            ("{}", None),
            (r#"{"Username": "me", "Secret": "one"}"#, Some(password("one"))),
        ] {
            assert_eq!(read_entry("pass", Ok(answer.to_owned())).unwrap(), expected, "{answer}");
        }
    }

    #[test]
    fn damaged_credentials_file_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let store = CredentialStore::in_directory(directory.path());
        fs::write(store.path(), "{").unwrap();
        assert_matches!(store.store("reg.io", &password("one")), Err(CredentialError::Invalid { .. }));
        assert_eq!(fs::read_to_string(store.path()).unwrap(), "{");
    }
}
