//! A shell of root on one machine. Uploads and calls to its daemon share the connection of this shell,
//! so the user types a password once, and a firewall that limits logins sees one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::process::{Output, Stdio};

use anyhow::{Context, anyhow, bail, ensure};
use skep_common::terminal::quote;
use skep_proto::pb;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;

use super::sudo::{self, RootAccess};
use crate::connect::Daemon;
use crate::error::{CommandError, exit, message};
use crate::exit::Exit;
use crate::host::{DaemonHost, SshHost, SudoPassword};
use crate::output::{print, print_to_stderr};
use crate::remote::ssh::{self, SSH_FAILED, failure};
use crate::remote::{cleaner, ignore_interrupt};

const STEPS: &str = include_str!("steps.sh");
const DAEMON_UNIT: &str = include_str!("../../../../deploy/systemd/skep.service");
const CONTAINERS_UNIT: &str = include_str!("../../../../deploy/systemd/skep-containers.service");
const NEEDRESTART: &str = include_str!("../../../../deploy/needrestart/skep.conf");

/// Maximum output of one step, in bytes. With more, the step fails.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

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

/// The number of passwords that a user can type for one machine.
const PASSWORDS_MAX: usize = 3;

/// An open shell. When it is dropped, the machine removes the uploaded files.
pub(super) struct Login {
    /// The daemon of the machine. The address has `sudo` if the user is not root.
    pub host: DaemonHost,
    /// The name of the machine in messages.
    pub name: String,
    pub facts: MachineFacts,
    /// A random word, which ends the output of each step.
    pub session: String,
    access: RootAccess,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    process: Option<JoinHandle<io::Result<Output>>>,
}

impl Login {
    /// Logs in to the machine of `host`, which is this machine for a local socket.
    pub(super) async fn open(name: &str, mut host: DaemonHost) -> anyhow::Result<Self> {
        let session = uuid::Uuid::new_v4().simple().to_string();
        if let DaemonHost::Ssh(ssh) = &mut host {
            ssh.shared = Some(cleaner::socket_path(&session[..12]).context("create a directory in /tmp")?);
            (ssh.uses_sudo, ssh.password) = (false, None);
        }
        let (mut child, input) = spawn(&host, &["-oControlMaster=yes", "-oControlPersist=no"], "sh").await?;
        let output = BufReader::new(child.stdout.take().context("read the output of ssh")?);
        let script = format!(
            "session={session}\n{STEPS}\ndaemon_unit() {{\ncat <<'END'\n{DAEMON_UNIT}END\n}}\n\
             containers_unit() {{\ncat <<'END'\n{CONTAINERS_UNIT}END\n}}\n\
             needrestart_rule() {{\ncat <<'END'\n{NEEDRESTART}END\n}}\n"
        );
        let mut login = Self {
            host,
            name: name.to_owned(),
            facts: MachineFacts::default(),
            session,
            access: RootAccess::Direct,
            input,
            output,
            process: Some(tokio::spawn(end_with_command(child))),
        };
        login.become_root(&script).await.context("log in")?;
        login.facts = MachineFacts::parse(&login.run("facts").await.context("use the machine")?);
        Ok(login)
    }

    /// Loads `script` into the shell. Unless the user is root, replaces the shell with one of sudo.
    async fn become_root(&mut self, script: &str) -> anyhow::Result<()> {
        // The login scripts of the user can print text before the answer.
        self.access = match self.send(&format!("{script}step access\n")).await? {
            text if text.ends_with("root") => return Ok(()),
            text if text.ends_with("sudo") => RootAccess::Sudo,
            _ => RootAccess::Password(self.find_password().await?),
        };
        // A shell reads ahead. So each reader must announce itself before it gets its input.
        let ready = format!("echo {} 0", self.session);
        self.send(&format!("{ready}; exec {}sh -c '{ready}; exec sh'\n", self.access.prefix())).await?;
        self.send(&self.access.first_input()).await?;
        if let DaemonHost::Ssh(ssh) = &mut self.host {
            ssh.uses_sudo = true;
            ssh.password = self.access.password().cloned();
        }
        self.send(&format!("{script}{ready}\n")).await.map(drop)
    }

    async fn find_password(&mut self) -> anyhow::Result<SudoPassword> {
        let machine = if self.address().is_empty() { self.name.clone() } else { self.address() };
        let (mut known, mut typed) = (sudo::known_password(&machine), 0);
        let mut why = "sudo needs a password".to_owned();
        loop {
            let password = match known.take() {
                Some(password) => password,
                None if !sudo::can_ask() => bail!("{why}; run this in a terminal, or set {}", sudo::VARIABLE),
                None if typed == PASSWORDS_MAX => bail!("{why}"),
                None => {
                    typed += 1;
                    sudo::ask(&machine, typed > 1).await?
                }
            };
            match self.exchange(&format!("step try_password {}\n", quote(&password.0))).await? {
                Ok(_) => return Ok(sudo::remember(&machine, password)),
                Err(text) => why = format!("sudo has refused the password ({text})"),
            }
        }
    }

    /// Runs a function of `steps.sh`, and returns its output. Text of users in `call` must pass [`quote`].
    pub(super) async fn run(&mut self, call: &str) -> anyhow::Result<String> {
        self.send(&format!("step {call}\n")).await
    }

    /// Like [`Self::run`], for a step that may end the connection before its answer.
    pub(super) async fn run_last(&mut self, call: &str) -> anyhow::Result<()> {
        self.exchange(&format!("step {call}\n"))
            .await
            .unwrap_or(Ok(String::new()))
            .map(drop)
            .map_err(anyhow::Error::msg)
    }

    async fn send(&mut self, script: &str) -> anyhow::Result<String> {
        self.exchange(script).await?.map_err(anyhow::Error::msg)
    }

    /// Returns the output of a script that has succeeded or failed. The outer error means that the shell is gone.
    async fn exchange(&mut self, script: &str) -> anyhow::Result<Result<String, String>> {
        // If the shell has ended, its own message says more than a broken pipe.
        let _ = self.input.write_all(script.as_bytes()).await;
        let mut output = (&mut self.output).take(OUTPUT_BYTES_MAX);
        let mut lines: Vec<String> = Vec::new();
        let mut bytes = Vec::new();
        while output.read_until(b'\n', &mut bytes).await? > 0 {
            let line = String::from_utf8_lossy(&bytes).trim().to_owned();
            match line.strip_prefix(self.session.as_str()) {
                Some(" 0") => return Ok(Ok(lines.join("\n"))),
                Some(_) => return Ok(Err(lines.join("; "))),
                None if line.is_empty() => {}
                None => lines.push(line),
            }
            bytes.clear();
        }
        ensure!(output.limit() > 0, "the machine prints text without end");
        let ended = self.process.take().context("the connection is closed")?.await??;
        // The images of clouds name the right user in this way.
        match lines.last().filter(|_| ended.status.code() != Some(SSH_FAILED)) {
            Some(line) => bail!("the machine has answered: {line}"),
            None => bail!("{}", failure(&ended)),
        }
    }

    /// Starts a second shell of root with a script, which must contain no single quote.
    pub(super) async fn start(&self, script: &str) -> anyhow::Result<(Child, ChildStdin)> {
        let (child, mut input) = spawn(&self.host, &[], &format!("{}sh -c '{script}'", self.access.prefix())).await?;
        input.write_all(self.access.first_input().as_bytes()).await?;
        Ok((child, input))
    }

    /// Runs `skep system check` with these flags on the machine, and shows its warnings, except for those
    /// of the part `skipped`.
    pub(super) async fn check(&mut self, skipped: &str, flags: &[String]) -> anyhow::Result<()> {
        let words: Vec<String> = flags.iter().map(|flag| quote(flag)).collect();
        let warnings =
            self.run(&format!("check {} {}", quote(skipped), words.join(" "))).await.context("pass the check")?;
        warnings.lines().try_for_each(|line| self.warn(line))
    }

    /// Connects to the daemon of the machine, with the rights of root.
    pub(super) async fn daemon(&self) -> anyhow::Result<Daemon> {
        Ok(Daemon::connect_to(self.host.clone()).await?.without_token())
    }

    /// Returns what the daemon of the machine says about itself.
    pub(super) async fn info(&self) -> anyhow::Result<pb::InfoReply> {
        Ok(self.daemon().await?.local().info(pb::InfoRequest {}).await?.into_inner())
    }

    /// Returns the answer of the daemon, or `None` if the machine is in no swarm and runs no daemon.
    pub(super) async fn own_daemon(&self) -> anyhow::Result<Option<pb::InfoReply>> {
        let info = self.info().await.ok();
        match &info {
            Some(info) => self.require_unit(info)?,
            None => ensure!(
                !self.facts.has("member"),
                "use the machine: /var/lib/skep belongs to a node of a swarm, but no daemon answers; start its daemon first"
            ),
        }
        Ok(info)
    }

    /// Checks that the unit runs this daemon, and not a user or another supervisor.
    pub(super) fn require_unit(&self, info: &pb::InfoReply) -> anyhow::Result<()> {
        ensure!(
            self.facts.get("pid") == info.pid.to_string(),
            "use the machine: its daemon was not started by skep.service; manage this node by hand"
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

    /// Prints a warning about the machine.
    pub(super) fn warn(&self, text: impl Display) -> anyhow::Result<()> {
        print_to_stderr(&format!("WARNING: {}: {text}", self.name))
    }
}

/// Waits for a process, which the end of this command would end too.
async fn end_with_command(child: Child) -> io::Result<Output> {
    let pid = child.id();
    pid.into_iter().for_each(|pid| cleaner::track(pid, true));
    let output = child.wait_with_output().await;
    pid.into_iter().for_each(|pid| cleaner::track(pid, false));
    output
}

async fn spawn(host: &DaemonHost, options: &[&str], line: &str) -> anyhow::Result<(Child, ChildStdin)> {
    let mut command = Command::new(if matches!(host, DaemonHost::Ssh(_)) { "ssh" } else { "sh" });
    match host {
        DaemonHost::Ssh(host) => command.args(options).args(ssh::options(host).await).args(host.login()),
        _ => command.arg("-c"),
    };
    command.arg(line).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    ignore_interrupt(&mut command);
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

/// Ends `work` at Ctrl-C. A question for a password and a drain both take over that signal for good.
pub(crate) async fn until_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            Err(CommandError { exit: Exit::Failed, message: "interrupted; the same command continues".to_owned() }.into())
        }
        done = Box::pin(work) => done,
    }
}

/// Puts the name of a machine before an error.
pub(super) fn on_machine(name: &str, error: &anyhow::Error) -> anyhow::Error {
    CommandError { exit: exit(error), message: format!("{name}: {}", message(error)) }.into()
}

/// Adds a line to an error, which says what the command has left behind.
pub(super) fn with_result(error: &anyhow::Error, result: &str) -> anyhow::Error {
    CommandError { exit: exit(error), message: format!("{}\n{result}", message(error)) }.into()
}
