//! Checks out a commit with the `git` program of this machine.
//!
//! Git runs without the settings and keys of the daemon's user, and only with network protocols. So
//! a build can read only the repositories that its client can read.

use std::ffi::OsString;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{fmt, fs, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getegid, geteuid};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use rustix::io::Errno;
use skep_common::terminal::escape_line;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

use super::address::take_login;
use super::login::git_header;
use super::{GitSource, RemoteError, hide_logins, is_web_url, sys};

const ENVIRONMENT: [(&str, &str); 8] = [
    ("GIT_DEFAULT_HASH", "sha1"),
    ("HOME", "/dev/null"),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_ALLOW_PROTOCOL", "http:https:git:ssh"),
    ("GIT_HTTP_LOW_SPEED_LIMIT", "1"),
    ("GIT_HTTP_LOW_SPEED_TIME", "300"),
    // Only the hosts in /etc/ssh/ssh_known_hosts are verified.
    (
        "GIT_SSH_COMMAND",
        "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=none -o UserKnownHostsFile=/dev/null \
         -o StrictHostKeyChecking=accept-new -o LogLevel=ERROR -o ConnectTimeout=30",
    ),
];

/// The variables that name trusted certificates. Only root may be able to reach their files.
const CERTIFICATE_VARIABLES: [&str; 3] = ["SSL_CERT_FILE", "SSL_CERT_DIR", "GIT_SSL_CAINFO"];

/// Further messages of git and its server are discarded.
const MESSAGE_BYTES_MAX: u64 = 2000;

/// A command with so much output fails.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// The credentials of the client for a repository.
#[derive(Clone, Default)]
pub struct GitAccess {
    /// The socket of an SSH agent.
    pub ssh_socket: Option<PathBuf>,
    /// The secret `GIT_AUTH_TOKEN`.
    pub token: Option<String>,
    /// The secret `GIT_AUTH_HEADER`, which is the whole value of `Authorization`.
    pub header: Option<String>,
}

impl fmt::Debug for GitAccess {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("GitAccess").finish_non_exhaustive()
    }
}

/// The files of a commit.
#[derive(Clone, Debug)]
pub struct Checkout {
    /// The folder that the address names.
    pub root: PathBuf,
    /// The id of the commit.
    pub commit: String,
}

/// Checks out a commit and its submodules in the empty folder `dir`.
///
/// # Errors
/// If git is missing or fails, or if the commit is not the expected one or lacks the folder.
pub async fn checkout(source: &GitSource, dir: &Path, access: &GitAccess) -> Result<Checkout, RemoteError> {
    let (url, login) = take_login(&source.url);
    let mut folder = GitFolder::new(dir, &url, access);
    folder.login = login.or(folder.login);
    let result = folder.fill(source).await;
    result.map_err(|source| RemoteError::Checkout { url, source })
}

pub(super) struct GitFolder<'a> {
    dir: &'a Path,
    url: &'a str,
    login: Option<String>,
    access: &'a GitAccess,
    /// Variables that replace those of [`ENVIRONMENT`].
    pub(super) variables: Vec<(&'static str, OsString)>,
    /// Whether git runs without rights.
    pub(super) is_followed: bool,
    /// The paths that such a git can use, each by the variable that names it.
    pub(super) paths: Vec<(&'static str, PathBuf)>,
}

impl<'f> GitFolder<'f> {
    pub(super) fn new(dir: &'f Path, url: &'f str, access: &'f GitAccess) -> Self {
        let login = access.header.clone().or(access.token.as_deref().map(git_header)).filter(|_| is_web_url(url));
        Self { dir, url, login, access, variables: Vec::new(), is_followed: false, paths: Vec::new() }
    }

    pub(super) async fn fill(&self, source: &GitSource) -> io::Result<Checkout> {
        tokio::fs::create_dir_all(self.dir).await?;
        self.git(&["init", "-q", "--template="]).await?;
        self.git(&["remote", "add", "--", "origin", self.url]).await?;
        let reference =
            match source.commit.as_deref().filter(|id| id.len() >= 7 && id.bytes().all(|it| it.is_ascii_hexdigit())) {
                Some(commit) if source.fetches_commit => commit,
                None if source.fetches_commit => return Err(io::Error::other("fetch-by-commit needs checksum=COMMIT")),
                _ if source.reference.is_empty() => "HEAD",
                _ => &source.reference,
            };
        let revision = self.fetch(reference).await?;
        self.git(&["checkout", "-q", "--detach", revision, "--"]).await?;
        let commit = self.git(&["rev-parse", "HEAD"]).await?;
        if let Some(expected) = source.commit.as_ref().filter(|it| !commit.starts_with(&it.to_ascii_lowercase())) {
            return Err(io::Error::other(format!("the commit is {commit}, but the checksum is {expected:?}")));
        }
        if source.submodules && self.dir.join(".gitmodules").exists() {
            self.git(&["submodule", "-q", "update", "--init", "--recursive"]).await?;
        }
        let (top, keep_git_dir) = (self.dir.canonicalize()?, source.keep_git_dir);
        let root = top.join(&source.subdir).canonicalize().ok().filter(|it| it.starts_with(&top) && it.is_dir());
        let root = root.ok_or_else(|| io::Error::other(format!("the commit has no folder {:?}", source.subdir)))?;
        let mut time_s = None;
        if source.has_commit_time {
            time_s = Some(self.git(&["log", "-1", "--format=%ct"]).await?.parse().map_err(io::Error::other)?);
        }
        tokio::task::spawn_blocking(move || tidy(top, keep_git_dir, time_s)).await??;
        Ok(Checkout { root, commit })
    }

    /// Fetches as little as the server allows, and returns a local name of the commit.
    async fn fetch<'a>(&self, reference: &'a str) -> io::Result<&'a str> {
        // With a local name, git also fetches the tags of the commit, which `git describe` needs.
        const LOCAL: &str = "refs/build";
        let refspec = format!("{reference}:{LOCAL}");
        let Err(error) = self.git(&["fetch", "-q", "--depth=1", "--", "origin", &refspec]).await else {
            return Ok(LOCAL);
        };
        // A plain web server has no shallow fetch, and no server finds a commit by a short id.
        if reference.len() >= 7 && reference.bytes().all(|it| it.is_ascii_hexdigit()) {
            self.git(&["fetch", "-q", "--tags", "origin"]).await.map(|_| reference)
        } else if is_web_url(self.url) {
            self.git(&["fetch", "-q", "--", "origin", &refspec]).await.map(|_| LOCAL)
        } else {
            Err(error)
        }
    }

    /// Runs a command, and returns its output.
    pub(super) async fn git(&self, args: &[&str]) -> io::Result<String> {
        let mut git = RunningGit(self.command(args[0])?.args(args).spawn().map_err(|error| match error.kind() {
            // A search without rights also fails at the private folders in `PATH`.
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
                if error.raw_os_error() != Some(Errno::PERM.raw_os_error()) =>
            {
                io::Error::other("the program git is missing; install it on the node that builds")
            }
            _ => error,
        })?);
        let (mut output, mut messages) = (Vec::new(), Vec::new());
        if let (Some(stdout), Some(stderr)) = (&mut git.0.stdout, &mut git.0.stderr) {
            (output, messages) = tokio::try_join!(head(stdout, OUTPUT_BYTES_MAX), head(stderr, MESSAGE_BYTES_MAX))?;
        }
        if output.len() as u64 == OUTPUT_BYTES_MAX {
            return Err(io::Error::other(format!("git {} has printed too much", args[0])));
        }
        if git.0.wait().await?.success() {
            return Ok(String::from_utf8_lossy(&output).trim().to_owned());
        }
        let messages = String::from_utf8_lossy(&messages).split_whitespace().collect::<Vec<_>>().join(" ");
        Err(io::Error::other(format!("git {} failed: {}", args[0], escape_line(&hide_logins(&messages)))))
    }

    fn command(&self, subcommand: &str) -> io::Result<Command> {
        let inherited = std::env::vars_os().filter(|(name, _)| {
            let name = name.to_string_lossy().to_ascii_uppercase();
            name == "PATH" || name.ends_with("_PROXY") || name.starts_with("SSL_CERT_") || name == "GIT_SSL_CAINFO"
        });
        let mut command = Command::new("git");
        command.env_clear().envs(inherited).envs(ENVIRONMENT).process_group(0);
        command.envs(self.variables.iter().cloned());
        command.args(["-c", "maintenance.auto=false", "-c", "core.logAllRefUpdates=false"]);
        command.args(["-c", "core.hooksPath=/dev/null"]);
        if self.is_followed {
            let certificates = CERTIFICATE_VARIABLES.map(|name| Some((name, PathBuf::from(std::env::var_os(name)?))));
            let mut paths = self.paths.clone();
            paths.extend(certificates.into_iter().flatten().filter(|(_, path)| path.exists()));
            command.envs(paths.iter().map(|(name, path)| (name, sys::staged(name, path))));
            let own = paths.iter().find(|(_, path)| path == self.dir).map(|(name, path)| sys::staged(name, path));
            sys::drop_rights(&mut command, &paths, own.as_deref().unwrap_or(self.dir))?;
        } else {
            command.current_dir(self.dir);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        if let Some(socket) = &self.access.ssh_socket {
            command.env("SSH_AUTH_SOCK", socket);
        }
        if let Some(login) = &self.login {
            command.envs(login_variables(self.url, login.lines().next().unwrap_or_default(), subcommand));
        }
        Ok(command)
    }
}

/// Returns the variables that give a subcommand of git the header `Authorization`, only for the server of `url`.
///
/// Git LFS would add a fixed header to the one that the server has chosen for a download, and many servers refuse two.
fn login_variables(url: &str, header: &str, subcommand: &str) -> Vec<(&'static str, String)> {
    let server = url.split('/').take(3).collect::<Vec<_>>().join("/");
    let basic = header.strip_prefix("Basic ").and_then(|it| String::from_utf8(BASE64_STANDARD.decode(it).ok()?).ok());
    let mut variables = vec![("GIT_CONFIG_COUNT", "1".to_owned())];
    let (key, value) = match (subcommand, basic.as_ref().and_then(|login| login.split_once(':'))) {
        ("lfs", Some((user, password))) => {
            variables.push(("SKEP_GIT_LOGIN", format!("username={user}\npassword={password}")));
            (format!("credential.{server}.helper"), r#"!f() { printf '%s\n' "$SKEP_GIT_LOGIN"; }; f"#.to_owned())
        }
        ("lfs", None) => {
            let repository = url.trim_end_matches('/').trim_end_matches(".git");
            (format!("http.{repository}.git/info/lfs/objects/batch.extraHeader"), format!("Authorization: {header}"))
        }
        _ => (format!("http.{server}/.extraHeader"), format!("Authorization: {header}")),
    };
    variables.extend([("GIT_CONFIG_KEY_0", key), ("GIT_CONFIG_VALUE_0", value)]);
    variables
}

/// Reads a stream to its end, and returns its first bytes.
async fn head(stream: &mut (impl AsyncRead + Unpin), bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    (&mut *stream).take(bytes_max).read_to_end(&mut bytes).await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await?;
    Ok(bytes)
}

/// Kills git and its helper programs if the checkout is cancelled.
struct RunningGit(Child);

impl Drop for RunningGit {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Removes the data of git, takes the files from it, makes the modes independent of the daemon's umask, and sets the times.
pub(super) fn tidy(top: PathBuf, keep_git_dir: bool, time_s: Option<i64>) -> io::Result<()> {
    let mut paths = vec![top];
    while let Some(path) = paths.pop() {
        let metadata = path.symlink_metadata()?;
        lchown(&path, Some(geteuid().as_raw()), Some(getegid().as_raw()))?;
        if !metadata.is_symlink() {
            let mode = if metadata.permissions().mode() & 0o100 == 0 { 0o644 } else { 0o755 };
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                if keep_git_dir || entry.file_name() != ".git" {
                    paths.push(entry.path());
                } else if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
        }
        if let Some(time) = time_s.map(|tv_sec| Timespec { tv_sec, tv_nsec: 0 }) {
            utimensat(
                CWD,
                &path,
                &Timestamps { last_access: time, last_modification: time },
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script with the variables of a subcommand.
    fn output(header: &str, subcommand: &str, script: &str) -> String {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", script]).current_dir("/").envs(ENVIRONMENT).env_remove("GIT_ASKPASS");
        let output = shell.envs(login_variables("https://git.test/a/shop", header, subcommand)).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn download_of_git_lfs_gets_no_second_login() {
        let (token, lfs) = (git_header("pa$$ 'word"), "https://git.test/a/shop.git/info/lfs/objects");
        for (header, subcommand, path, is_sent) in [
            (token.as_str(), "fetch", "1234", true),
            (token.as_str(), "lfs", "1234", false),
            ("Bearer x", "lfs", "1234", false),
            ("Bearer x", "lfs", "batch", true),
        ] {
            let found = output(header, subcommand, &format!("git config --get-urlmatch http.extraHeader {lfs}/{path}"));
            assert_eq!(found.contains(header), is_sent, "{header} {subcommand} {path}");
        }
        for (host, is_sent) in [("git.test", true), ("other.test", false)] {
            let found = output(&token, "lfs", &format!("echo url=https://{host}/a | git credential fill"));
            assert_eq!(found.contains("username=x-access-token\npassword=pa$$ 'word\n"), is_sent, "{host}");
        }
    }
}
