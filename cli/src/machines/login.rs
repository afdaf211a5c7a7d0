//! A shell of root on one machine. Uploads and calls to its daemon share the connection of this shell,
//! so the user types a password once, and a firewall that limits logins sees one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use anyhow::{Context, anyhow, bail, ensure};
use skep_proto::pb;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;

use super::files::ProgramFile;
use crate::connect::Daemon;
use crate::error::{CommandError, exit, message};
use crate::format::progress::{ProgressOutput, Screen};
use crate::format::units::decimal_size;
use crate::host::{DaemonHost, SshHost};
use crate::output::{draw_progress, print, print_to_stderr, progress_output};
use crate::remote::end_with_parent;
use crate::remote::ssh::failure;

const STEPS: &str = include_str!("steps.sh");
const DAEMON_UNIT: &str = include_str!("../../../deploy/systemd/skep.service");
const CONTAINERS_UNIT: &str = include_str!("../../../deploy/systemd/skep-containers.service");

/// Starts the shell of root. The login shell can be of any kind, so this line has simple quotes.
const ROOT_SHELL: &str = r#"sh -c 'test "$(id -u)" = 0 && exec sh -s no; exec sudo -n sh -s yes'"#;

/// Maximum output of one step, in bytes. With more, the step fails.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// Exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;

/// The values that the step `facts` prints.
#[derive(Debug, Default)]
pub(super) struct MachineFacts(BTreeMap<String, String>);

impl MachineFacts {
    /// Reads lines of the form `NAME=VALUE`.
    pub(super) fn parse(text: &str) -> Self {
        Self(text.lines().filter_map(|line| line.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect())
    }

    /// Returns a value, which is empty if the machine has not printed it.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns whether the machine has printed a value.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}

/// A program that waits on a machine for its installation.
pub(super) struct UploadedProgram {
    pub version: String,
    pub digest: String,
}

/// A private directory for the socket of a shared SSH connection.
struct SocketDir(PathBuf);

impl Drop for SocketDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// An open shell. When it is dropped, the machine removes the uploaded files.
pub(super) struct Login {
    /// The daemon of the machine. The address has `sudo` if the user is not root.
    pub host: DaemonHost,
    /// The name of the machine in messages.
    pub name: String,
    pub facts: MachineFacts,
    /// A random word, which ends the output of each step.
    session: String,
    uses_sudo: bool,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    process: Option<JoinHandle<io::Result<Output>>>,
    _dir: SocketDir,
}

impl Login {
    /// Logs in to the machine of `host`, which is this machine for a local socket.
    pub(super) async fn open(name: &str, mut host: DaemonHost) -> anyhow::Result<Self> {
        let session = uuid::Uuid::new_v4().simple().to_string();
        // `TMPDIR` can be too long for the path of a socket.
        let path = PathBuf::from(format!("/tmp/skep-ssh-{session}"));
        DirBuilder::new().mode(0o700).create(&path).context("create a directory in /tmp")?;
        let dir = SocketDir(path);
        if let DaemonHost::Ssh(ssh) = &mut host {
            ssh.shared = Some(dir.0.join("socket"));
        }
        let options = ["-oControlMaster=yes", "-oControlPersist=no", "-oServerAliveInterval=20"];
        let (mut child, input) = spawn(&host, &options, ROOT_SHELL)?;
        let output = BufReader::new(child.stdout.take().context("read the output of ssh")?);
        let script = format!(
            "session={session}\n{STEPS}\ndaemon_unit() {{\ncat <<'END'\n{DAEMON_UNIT}END\n}}\n\
             containers_unit() {{\ncat <<'END'\n{CONTAINERS_UNIT}END\n}}\nstep echo sudo=$1\n"
        );
        let mut login = Self {
            host,
            name: name.to_owned(),
            facts: MachineFacts::default(),
            session,
            uses_sudo: false,
            input,
            output,
            process: Some(tokio::spawn(child.wait_with_output())),
            _dir: dir,
        };
        login.uses_sudo = login.send(&script).await.context("log in")?.ends_with("sudo=yes");
        if let DaemonHost::Ssh(ssh) = &mut login.host {
            ssh.uses_sudo = login.uses_sudo;
        }
        login.facts = MachineFacts::parse(&login.run("facts").await.context("use the machine")?);
        Ok(login)
    }

    /// Runs a function of `steps.sh`, and returns its output. `call` must not contain text of users.
    pub(super) async fn run(&mut self, call: &str) -> anyhow::Result<String> {
        self.send(&format!("step {call}\n")).await
    }

    async fn send(&mut self, script: &str) -> anyhow::Result<String> {
        // If the shell has ended, its own message says more than a broken pipe.
        let _ = self.input.write_all(script.as_bytes()).await;
        let mut output = (&mut self.output).take(OUTPUT_BYTES_MAX);
        let mut lines: Vec<String> = Vec::new();
        let mut bytes = Vec::new();
        while output.read_until(b'\n', &mut bytes).await? > 0 {
            let line = String::from_utf8_lossy(&bytes).trim().to_owned();
            match line.strip_prefix(self.session.as_str()) {
                Some(" 0") => return Ok(lines.join("\n")),
                Some(_) => bail!("{}", lines.join("; ")),
                None if line.is_empty() => {}
                None => lines.push(line),
            }
            bytes.clear();
        }
        ensure!(output.limit() > 0, "the machine prints text without end");
        let ended = self.process.take().context("the connection is closed")?.await??;
        match failure(&ended) {
            why if ended.status.code() == Some(SSH_FAILED) || self.facts.has("cpu") => bail!("{why}"),
            why => bail!("{why}; log in as root, or as a user who can run sudo without a password"),
        }
    }

    /// Copies a file to the machine, and finds out whether its program runs there.
    pub(super) async fn upload(&mut self, file: &ProgramFile) -> anyhow::Result<UploadedProgram> {
        self.say(format!("sending {} ({})", file.name, decimal_size(file.bytes.len() as u64)))?;
        self.copy(file).await.with_context(|| format!("send {}", file.name))?;
        let unpacked = self.run(&format!("unpack {} {}", file.kind.word(), file.digest)).await;
        let text = unpacked.with_context(|| format!("use {}", file.name))?;
        let (version, digest) = text.lines().last().and_then(|line| line.rsplit_once(' ')).unwrap_or_default();
        Ok(UploadedProgram { version: version.to_owned(), digest: digest.to_owned() })
    }

    async fn copy(&mut self, file: &ProgramFile) -> anyhow::Result<()> {
        let dir = self.run("make_room").await?;
        let sudo = if self.uses_sudo { "sudo -n " } else { "" };
        let (child, mut input) = spawn(&self.host, &[], &format!("{sudo}sh -c 'cat >{dir}/{}'", file.kind.word()))?;
        let ended = tokio::spawn(child.wait_with_output());
        let style = progress_output();
        let mut screen = Screen::new(style);
        for (percent, part) in file.bytes.chunks(file.bytes.len() / 100 + 1).enumerate() {
            if style != ProgressOutput::Plain {
                draw_progress(&mut screen, &[format!("{}: {percent}%", self.name)])?;
            }
            if input.write_all(part).await.is_err() {
                break;
            }
        }
        drop(input);
        draw_progress(&mut screen, &[])?;
        let ended = ended.await??;
        ensure!(ended.status.success(), "{}", failure(&ended));
        Ok(())
    }

    /// Runs `skep system check` on the machine, and shows its warnings.
    pub(super) async fn check(&mut self) -> anyhow::Result<()> {
        let warnings = self.run("check").await.context("pass the check")?;
        warnings.lines().try_for_each(|line| print_to_stderr(&format!("WARNING: {}: {line}", self.name)))
    }

    /// Connects to the daemon of the machine, with the rights of root.
    pub(super) async fn daemon(&self) -> anyhow::Result<Daemon> {
        Ok(Daemon::connect_to(self.host.clone()).await?.without_token())
    }

    /// Returns what the daemon of the machine says about itself.
    pub(super) async fn info(&self) -> anyhow::Result<pb::InfoReply> {
        Ok(self.daemon().await?.local().info(pb::InfoRequest {}).await?.into_inner())
    }

    /// Checks that the unit runs this daemon, and not a user or another supervisor.
    pub(super) fn require_unit(&self, info: &pb::InfoReply) -> anyhow::Result<()> {
        ensure!(
            self.facts.get("pid") == info.pid.to_string(),
            "use the machine: its daemon was not started by skep.service; join or upgrade this node by hand"
        );
        Ok(())
    }

    /// Returns the address at which later commands reach the daemon.
    pub(super) fn address(&self) -> String {
        if let DaemonHost::Ssh(ssh) = &self.host { ssh.to_string() } else { String::new() }
    }

    /// Prints a line of progress.
    pub(super) fn say(&self, text: impl Display) -> anyhow::Result<()> {
        print(&format!("{}: {text}\n", self.name))
    }
}

fn spawn(host: &DaemonHost, options: &[&str], line: &str) -> anyhow::Result<(Child, ChildStdin)> {
    let mut command = Command::new(if matches!(host, DaemonHost::Ssh(_)) { "ssh" } else { "sh" });
    match host {
        DaemonHost::Ssh(ssh) => command.args(["-T", "-oConnectTimeout=30"]).args(options).args(ssh.login()),
        _ => command.arg("-c"),
    };
    command.arg(line).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    end_with_parent(&mut command);
    let mut child = command.spawn().context("start ssh; is an OpenSSH client installed?")?;
    let input = child.stdin.take().context("write to ssh")?;
    Ok((child, input))
}

/// Parses the address of a machine. The error omits the text, because it may contain a password.
pub(super) fn parse_machine(text: &str) -> anyhow::Result<SshHost> {
    let text = if text.contains("://") { text.to_owned() } else { format!("ssh://{text}") };
    let error = match DaemonHost::parse(&text) {
        Ok(DaemonHost::Ssh(host)) => return Ok(host),
        Err(error) if text.starts_with("ssh") => error,
        _ => anyhow!("use the address of a machine: write it as ssh://[USER@]HOST[:PORT]"),
    };
    Err(crate::error::usage(message(&error)))
}

/// Puts the name of a machine before an error.
pub(super) fn on_machine(name: &str, error: &anyhow::Error) -> anyhow::Error {
    CommandError { exit: exit(error), message: format!("{name}: {}", message(error)) }.into()
}

/// Adds a line to an error, which says what the command has left behind.
pub(super) fn with_result(error: &anyhow::Error, result: &str) -> anyhow::Error {
    CommandError { exit: exit(error), message: format!("{}\n{result}", message(error)) }.into()
}
