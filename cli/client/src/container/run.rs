//! The commands that attach the terminal to the program in a container: `run`, `attach` and `start
//! --attach`. They exit with the exit code of the program.

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use skep_proto::pb::OneOffRequest;
use skep_wire::bodies::{ContainerInspect, InspectedState, Waited};
use tokio::time::timeout;

use super::create::{CreateFlags, StreamName, command as create};
use crate::docker::attach::{AttachOutcome, AttachSettings, Signals, attach as connect};
use crate::docker::error::DockerError;
use crate::docker::lines::JsonLines;
use crate::docker::{ApiRequest, DockerClient};
use crate::error;
use crate::error::{CommandError, usage};
use crate::exit::Exit;
use crate::output::print;

/// API path for resizing a container's terminal.
const RESIZE: &str = "/containers/{}/resize";

/// Time limit for the daemon to remove a container that could not be started.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(10);

/// Flags of `run`.
#[derive(Args, Clone, Debug)]
#[command(override_usage = "skep run [OPTIONS] IMAGE [COMMAND] [ARG...]")]
pub(crate) struct RunFlags {
    /// Run container in background and print container ID
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    session: SessionFlags,
    #[command(flatten)]
    create: CreateFlags,
}

/// Flags of all commands that attach the terminal to a container.
#[derive(Args, Clone, Debug)]
pub(super) struct SessionFlags {
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "KEYS", default_value = "", hide_default_value = true)]
    pub(super) detach_keys: String,
    /// Proxy received signals to the process
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL", action = clap::ArgAction::Set)]
    sig_proxy: bool,
}

/// Flags of `attach`.
#[derive(Args, Clone, Debug)]
pub(crate) struct AttachCommandFlags {
    /// Do not attach STDIN
    #[arg(long)]
    no_stdin: bool,
    #[command(flatten)]
    session: SessionFlags,
    /// Name or id of the container, or SERVICE.SLOT for a task on any node
    #[arg(value_name = "CONTAINER")]
    pub(super) container: String,
}

/// Flags of `start`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StartFlags {
    /// Attach STDOUT/STDERR and forward signals
    #[arg(short, long)]
    attach: bool,
    /// Attach container's STDIN
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    session: SessionFlags,
    /// Names or ids of containers
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// Settings of the connection between the terminal and the program in a container.
struct TerminalSession<'a> {
    client: &'a DockerClient,
    id: &'a str,
    flags: &'a SessionFlags,
    has_terminal: bool,
    /// Whether standard input, standard output and standard error are connected.
    streams: [bool; 3],
}

impl<'a> TerminalSession<'a> {
    /// Creates a session for an existing container. Standard output and standard error are always
    /// connected. Standard input is connected only if the user asks for it and the container
    /// accepts input.
    ///
    /// # Errors
    /// If input goes to a container with a TTY, but the user's standard input is not a terminal.
    fn with_output(
        client: &'a DockerClient,
        container: &'a ContainerInspect,
        flags: &'a SessionFlags,
        wants_input: bool,
    ) -> anyhow::Result<Self> {
        let has_input = wants_input && container.config.open_stdin;
        if has_input && container.config.tty {
            check_terminal()?;
        }
        let has_terminal = container.config.tty;
        Ok(Self { client, id: &container.id, flags, has_terminal, streams: [has_input, true, true] })
    }
}

/// Creates and starts a container. Then waits until the container ends, unless `--detach` is set.
///
/// # Errors
/// If the container cannot be started. The exit code is then 125, 126 or 127.
pub(super) async fn run(client: &DockerClient, flags: &RunFlags) -> anyhow::Result<Exit> {
    run_container(client, flags).await.map_err(|error| with_start_code(&error))
}

/// Gives an error one of the exit codes 125 to 127, unless it has the code of a signal.
pub(super) fn with_start_code(error: &anyhow::Error) -> anyhow::Error {
    let message = error::message(error);
    let exit = match error::exit(error) {
        code @ Exit::Program(_) => code,
        _ => exit_code(&message),
    };
    CommandError { exit, message }.into()
}

/// Starts a one-off container, and stays attached until it is removed.
pub(super) async fn start_one_off(client: &DockerClient, id: &str, request: &OneOffRequest) -> anyhow::Result<Exit> {
    let flags = SessionFlags { detach_keys: String::new(), sig_proxy: true };
    let streams = [request.stdin, true, true];
    let session = TerminalSession { client, id, flags: &flags, has_terminal: request.tty, streams };
    session.start("removed").await?.context("finish the command: you have detached, so the program is stopped")
}

async fn run_container(client: &DockerClient, flags: &RunFlags) -> anyhow::Result<Exit> {
    let (create_flags, attach) = (&flags.create, &flags.create.attach);
    if attach.tty && attach.interactive && !flags.detach {
        check_terminal()?;
    }
    let body = create::body(create_flags, flags.detach)?;
    let id = create::create(client, create_flags, &body).await?;
    if flags.detach {
        client.call(ApiRequest::post("/containers/{}/start", &id)).await?;
        print(&format!("{id}\n"))?;
        return Ok(Exit::Done);
    }
    let streams = [StreamName::Stdin, StreamName::Stdout, StreamName::Stderr].map(|stream| attach.has(stream));
    let session = TerminalSession { client, id: &id, flags: &flags.session, has_terminal: attach.tty, streams };
    Ok(session.start(if create_flags.rm { "removed" } else { "next-exit" }).await?.unwrap_or(Exit::Done))
}

/// Returns the exit code for a container that could not be started. Like Docker, derives the code
/// from the error message.
fn exit_code(message: &str) -> Exit {
    let has = |parts: &[&str]| parts.iter().any(|part| message.to_lowercase().contains(part));
    if has(&["executable file not found", "no such file or directory"]) {
        Exit::NO_SUCH_PROGRAM
    } else if has(&["permission denied", "is a directory"]) {
        Exit::NOT_EXECUTABLE
    } else {
        Exit::NOT_STARTED
    }
}

/// Checks that standard input is a terminal. This is required for a container with a TTY.
pub(super) fn check_terminal() -> anyhow::Result<()> {
    if io::stdin().is_terminal() {
        return Ok(());
    }
    Err(anyhow!("standard input is no terminal; leave out --tty (-t)")).context("connect the terminal")
}

impl TerminalSession<'_> {
    /// Attaches to the container, starts it, and waits for its exit code. `condition` is the event
    /// to wait for, as named in the Docker API: `next-exit` or `removed`. Returns `None` if the
    /// user detaches.
    async fn start(&self, condition: &str) -> anyhow::Result<Option<Exit>> {
        // Register the signal handlers first. A signal that arrives before the container starts
        // must also be forwarded to the container.
        let mut signals = Signals::register()?;
        let stream = self.client.attach(self.attach_request()).await?;
        let wait = ApiRequest::post("/containers/{}/wait", self.id).with("condition", condition);
        let ended = self.client.lines(wait).await?;
        if let Err(error) = self.client.call(ApiRequest::post("/containers/{}/start", self.id)).await {
            if condition == "removed" {
                // With `--rm`, the daemon also removes a container that failed to start. Wait for
                // the removal, so that the container's name is free when this command ends.
                let _ = timeout(REMOVAL_TIME_MAX, exit_of(ended)).await;
            }
            return Err(error);
        }
        match connect(self.client, stream, &self.settings(), &mut signals).await? {
            AttachOutcome::Detached => Ok(None),
            AttachOutcome::Closed => exit_of(ended).await.map(Some),
        }
    }

    fn attach_request(&self) -> ApiRequest {
        let [stdin, stdout, stderr] = self.streams;
        let request = ApiRequest::post("/containers/{}/attach", self.id).with("stream", "1");
        let request = request.with_flag("stdin", stdin).with_flag("stdout", stdout).with_flag("stderr", stderr);
        request.with_non_empty("detachKeys", &self.flags.detach_keys)
    }

    fn settings(&self) -> AttachSettings {
        AttachSettings {
            has_input: self.streams[0],
            resize_path: self.has_terminal.then_some(RESIZE),
            id: self.id.to_owned(),
            signal_target: self.flags.sig_proxy.then(|| self.id.to_owned()),
            detach_keys: self.flags.detach_keys.clone(),
        }
    }
}

/// Waits until a container ends, and returns its exit code.
async fn exit_of(mut ended: JsonLines) -> anyhow::Result<Exit> {
    let ended: Waited = ended.next().await?.context("wait for the container: the daemon stopped answering")?;
    if let Some(problem) = ended.error.filter(|problem| !problem.message.is_empty()) {
        return Err(DockerError::new(hyper::StatusCode::INTERNAL_SERVER_ERROR, problem.message.as_bytes()).into());
    }
    Ok(match u8::try_from(ended.status_code & 0xff) {
        Ok(0) | Err(_) => Exit::Done,
        Ok(code) => Exit::Program(code),
    })
}

async fn inspect(client: &DockerClient, name: &str) -> anyhow::Result<ContainerInspect> {
    client.json(ApiRequest::get("/containers/{}/json", name)).await
}

/// Attaches the terminal to a running container, and waits until the container exits.
///
/// # Errors
/// If the container is not running.
pub(super) async fn attach(client: &DockerClient, flags: &AttachCommandFlags) -> anyhow::Result<Exit> {
    let name = &flags.container;
    let container = inspect(client, name).await?;
    let InspectedState { running, paused, restarting, .. } = container.state;
    let problem = match (running, paused, restarting) {
        (false, ..) => "it does not run; start it first, or use `skep start --attach`",
        (_, true, _) => "it is paused; use `skep unpause` first",
        (.., true) => "it is restarting; wait until it runs",
        _ => "",
    };
    if !problem.is_empty() {
        return Err(CommandError {
            exit: Exit::Failed,
            message: format!("failed to attach to container {name}: {problem}"),
        }
        .into());
    }
    let session = TerminalSession::with_output(client, &container, &flags.session, !flags.no_stdin)?;
    let mut signals = Signals::register()?;
    let ended = client.lines(ApiRequest::post("/containers/{}/wait", &container.id)).await?;
    let stream = client.attach(session.attach_request()).await?;
    match connect(client, stream, &session.settings(), &mut signals).await? {
        AttachOutcome::Detached => Ok(Exit::Done),
        AttachOutcome::Closed => exit_of(ended).await,
    }
}

/// Starts containers. With `--attach` or `--interactive`, starts only one container and attaches
/// the terminal to it.
///
/// # Errors
/// If a container cannot be started.
pub(super) async fn start(client: &DockerClient, flags: &StartFlags) -> anyhow::Result<Exit> {
    if !flags.attach && !flags.interactive {
        super::life::for_each(client, &flags.containers, |name| ApiRequest::post("/containers/{}/start", name)).await?;
        return Ok(Exit::Done);
    }
    let [name] = &flags.containers[..] else {
        return Err(usage(
            "failed to start the containers: --attach and --interactive work with one container at a time",
        ));
    };
    let container = inspect(client, name).await?;
    let session = TerminalSession::with_output(client, &container, &flags.session, flags.interactive)?;
    Ok(session.start("next-exit").await?.unwrap_or(Exit::Done))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_shows_why_the_container_did_not_start() {
        let cases = [
            (r#"exec: "nosuch": executable file not found in $PATH"#, 127),
            ("exec: /x: no such file or directory", 127),
            ("exec: /etc: permission denied", 126),
            ("conflict; the container name is already in use", 125),
        ];
        for (message, code) in cases {
            assert_eq!(exit_code(message).number(), code, "{message}");
        }
    }
}
