//! Opens connections to the daemon of another machine with the program `ssh`.
//!
//! The first connection to a machine logs in, and its process is the master for all later ones. A
//! master stays while a client is connected to its control socket. So this process keeps one
//! connection to that socket, and the machine runs no further program.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, copy_buf};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio_util::sync::CancellationToken;

use super::cleaner;
use super::dial_stdio::{DaemonApi, GREETING};
use super::sys::ignore_interrupt;
use crate::host::{SUDO_PATH, SUDO_PATH_WITH_OPT, SshHost};

/// Options of each login. A machine that is silent for 20 seconds loses its connections.
const OPTIONS: [&str; 6] = [
    "-T",
    "-x",
    "-oServerAliveInterval=5",
    "-oServerAliveCountMax=3",
    "-oClearAllForwardings=yes",
    "-oPermitLocalCommand=no",
];

/// The time for the connection and the server's greeting, unless the user has configured one.
const CONNECT_TIMEOUT: &str = "-oConnectTimeout=15";

/// `ssh` prints the cause of its failure, and a cure, within this many last lines.
const CAUSE_LINES: usize = 4;

/// Exit code of `ssh` for its own errors.
pub(crate) const SSH_FAILED: i32 = 255;

/// Options that an older `ssh` refuses. Each is given only if `ssh -G` prints its name.
const NEWER_OPTIONS: [(&str, &str); 4] =
    [("remotecommand", "none"), ("sessiontype", "default"), ("stdinnull", "no"), ("forkafterauthentication", "no")];

/// Limits the connections to one machine that begin at once; further ones wait. Without a shared
/// login, each is a login, and `sshd` drops those beyond ten.
const STARTS_MAX: usize = 4;

/// Maximum output of the node's login scripts, in bytes. With more, the connection fails.
const NOISE_BYTES_MAX: usize = 1 << 20;

/// Size of the buffer for each direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;

/// Exit code of a shell that has not found a program.
const NOT_FOUND: i32 = 127;

/// The machines of this command, by the arguments of their logins.
static MACHINES: parking_lot::Mutex<BTreeMap<Vec<String>, Arc<SshMachine>>> = parking_lot::Mutex::new(BTreeMap::new());

/// Whether `ssh` may ask the user for a password, or about a host key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prompts {
    Allowed,
    Refused,
}

/// The machine has not found `skep`. The text is its answer.
#[derive(Debug, thiserror::Error)]
#[error("{0}; install skep on this node, in a directory of its PATH")]
struct MissingProgram(String);

/// What the connections to one machine share.
struct SshMachine {
    number: usize,
    /// The output of `ssh -G`: the user's configuration for this machine.
    settings: OnceCell<String>,
    /// The connection to the control socket. The lock is held during the login.
    master: Mutex<Option<UnixStream>>,
    starts: Semaphore,
}

impl SshMachine {
    fn of(host: &SshHost) -> Arc<Self> {
        let mut machines = MACHINES.lock();
        let (number, starts) = (machines.len(), Semaphore::new(STARTS_MAX));
        let new = Self { number, settings: OnceCell::new(), master: Mutex::new(None), starts };
        Arc::clone(machines.entry(host.login()).or_insert_with(|| Arc::new(new)))
    }

    async fn settings(&self, host: &SshHost) -> &str {
        let read = || async {
            // The login reports a missing `ssh` or a wrong configuration.
            let output = Command::new("ssh").arg("-G").args(host.login()).stdin(Stdio::null()).output().await;
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        self.settings.get_or_init(read).await
    }

    /// Returns the path of this command's control socket. A user's own one stays in use, because it
    /// can spare a password or a second factor.
    async fn socket(&self, host: &SshHost) -> Option<PathBuf> {
        let is_shared = host.shared.is_some() || has_setting(self.settings(host).await, "controlpath");
        cleaner::socket_path(&self.number.to_string()).filter(|_| !is_shared)
    }
}

fn has_setting(settings: &str, name: &str) -> bool {
    settings.lines().any(|line| line.split(' ').next() == Some(name))
}

fn setting<'a>(settings: &'a str, name: &str) -> Option<&'a str> {
    settings.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
}

/// Returns the options with which `ssh` runs one command, whatever the user's configuration forwards or runs.
pub(crate) async fn options(host: &SshHost) -> Vec<String> {
    options_for(SshMachine::of(host).settings(host).await)
}

fn options_for(settings: &str) -> Vec<String> {
    let timeout = setting(settings, "connecttimeout").is_none_or(|value| value == "none").then_some(CONNECT_TIMEOUT);
    let known = NEWER_OPTIONS.iter().filter(|(name, _)| has_setting(settings, name));
    let fixed = OPTIONS.into_iter().chain(timeout).map(str::to_owned);
    fixed.chain(known.map(|(name, value)| format!("-o{name}={value}"))).collect()
}

/// Returns the name or the address that `ssh` connects to, which the user's configuration can replace.
pub(crate) async fn real_name(host: &SshHost) -> String {
    setting(SshMachine::of(host).settings(host).await, "hostname").unwrap_or(host.name()).to_owned()
}

/// Returns a connection to one API of the daemon.
///
/// # Errors
/// If the login fails, if the node has no `skep`, or if its daemon does not answer.
pub(crate) async fn connect(host: &SshHost, api: DaemonApi, prompts: Prompts) -> anyhow::Result<UnixStream> {
    let (machine, mut options) = (SshMachine::of(host), options(host).await);
    let _start = machine.starts.acquire().await?;
    if prompts == Prompts::Refused {
        options.push("-oBatchMode=yes".to_owned());
    }
    let Some(socket) = machine.socket(host).await else { return open(host, api, &options).await };
    options.push(format!("-S{}", socket.display()));
    let mut master = machine.master.lock().await;
    if UnixStream::connect(&socket).await.is_ok() {
        drop(master);
        options.push("-oControlMaster=no".to_owned());
        return open(host, api, &options).await;
    }
    // A master that was killed has left its socket.
    let _ = std::fs::remove_file(&socket);
    options.extend(["-oControlMaster=yes", "-oControlPersist=no"].map(str::to_owned));
    let stream = open(host, api, &options).await?;
    *master = UnixStream::connect(&socket).await.ok();
    Ok(stream)
}

async fn open(host: &SshHost, api: DaemonApi, options: &[String]) -> anyhow::Result<UnixStream> {
    match start(host, api, options, SUDO_PATH).await {
        Err(error) if host.uses_sudo && error.is::<MissingProgram>() => {
            start(host, api, options, SUDO_PATH_WITH_OPT).await
        }
        opened => opened,
    }
}

/// Starts `ssh`, and waits for the greeting. If the caller gives up before that, `ssh` ends.
async fn start(host: &SshHost, api: DaemonApi, options: &[String], path: &str) -> anyhow::Result<UnixStream> {
    let remote = match api {
        DaemonApi::Docker => "system dial-stdio --api docker",
        DaemonApi::Grpc => "system dial-stdio --api grpc",
    };
    let mut command = Command::new("ssh");
    command.args(options).args(host.arguments(remote, path));
    // One socket for both directions would not close with the connection, because a master keeps its input.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    ignore_interrupt(&mut command);
    let mut child = command.spawn().context("start ssh; is an OpenSSH client installed?")?;
    let (mut input, output) = child.stdin.take().zip(child.stdout.take()).context("open the pipes to ssh")?;
    let (pid, abandoned) = (child.id().context("start ssh")?, CancellationToken::new());
    cleaner::track(pid, true);
    let ended = tokio::spawn(supervise(child, pid, abandoned.clone()));
    let guard = abandoned.drop_guard();
    if let Some(password) = &host.password {
        // If `ssh` has ended, its own message says more than a broken pipe.
        let _ = input.write_all(password.line().as_bytes()).await;
    }
    let (mut output, mut seen) = (BufReader::with_capacity(BUFFER_BYTES, output), Vec::new());
    while !seen.ends_with(GREETING) {
        let reason = match output.read_u8().await {
            Ok(byte) if seen.len() < NOISE_BYTES_MAX => {
                seen.push(byte);
                continue;
            }
            Ok(_) => anyhow!("the login prints text without end"),
            Err(_) => failure_with_advice(&ended.await??),
        };
        return Err(reason).with_context(|| format!("reach the skep daemon at {host}"));
    }
    let (near, far) = UnixStream::pair().context("create a socket")?;
    let (requests, mut answers) = far.into_split();
    tokio::spawn(async move { copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, requests), &mut input).await });
    tokio::spawn(async move { copy_buf(&mut output, &mut answers).await });
    guard.disarm();
    Ok(near)
}

async fn supervise(child: Child, pid: u32, abandoned: CancellationToken) -> io::Result<Output> {
    let mut ended = std::pin::pin!(child.wait_with_output());
    let output = match abandoned.run_until_cancelled(&mut ended).await {
        Some(output) => output,
        None => {
            // After SIGKILL, a prompt for a password would leave the terminal without its echo.
            let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM);
            ended.await
        }
    };
    cleaner::track(pid, false);
    output
}

/// Returns whether a login without prompts has failed with this message for the lack of one.
pub(crate) fn needs_prompt(message: &str) -> bool {
    ["Permission denied (", "Host key verification failed"].iter().any(|text| message.contains(text))
}

/// Returns the reason why `ssh` has ended, as one line without control characters.
pub(crate) fn failure(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let is_noise = |line: &str| line.is_empty() || line.starts_with("Warning: Permanently added");
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !is_noise(line)).collect();
    let count = if output.status.code() == Some(SSH_FAILED) { CAUSE_LINES } else { 1 };
    match &lines[lines.len().saturating_sub(count)..] {
        [] => format!("ssh has ended with {}", output.status),
        last => last.join("; ").replace(":; ", ": ").replace(".; ", "; ").replace(char::is_control, " "),
    }
}

fn failure_with_advice(output: &Output) -> anyhow::Error {
    let reason = failure(output);
    match output.status.code() {
        Some(NOT_FOUND) => MissingProgram(reason).into(),
        _ => anyhow!(reason),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn error_of_ssh_keeps_its_cause() {
        let reinstalled = "Offending key in known_hosts:1\r\n  remove with:\r\n  ssh-keygen -R \"a\"\r\n\
                           Host key for a has changed.\r\nHost key verification failed.\r\n";
        for (code, text, wanted) in [
            (255, "Too many authentication failures\nDisconnected\n", "Too many authentication failures; Disconnected"),
            (
                255,
                reinstalled,
                "remove with: ssh-keygen -R \"a\"; Host key for a has changed; Host key verification failed.",
            ),
            (1, "Welcome\nsudo: a password is required\n", "sudo: a password is required"),
        ] {
            let output = Output { status: ExitStatus::from_raw(code << 8), stdout: Vec::new(), stderr: text.into() };
            assert_eq!(failure(&output), wanted);
        }
    }

    #[test]
    fn configured_timeout_stays() {
        let is_replaced = |settings| options_for(settings).iter().any(|option| option == CONNECT_TIMEOUT);
        assert_eq!(["connecttimeout 120\n", "connecttimeout none\n", ""].map(is_replaced), [false, true, true]);
    }
}
