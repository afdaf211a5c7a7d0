//! `service run SERVICE COMMAND`: runs a program once with the settings of a service.

use std::io::{self, IsTerminal};

use anyhow::{Context, anyhow};
use clap::{ArgAction, ArgGroup, Args};
use skep_proto::model::TaskId;
use skep_proto::pb;
use tokio::time::timeout_at;
use tonic::{Code, Status};

use super::create::command::with_context;
use super::create::environment;
use super::run::{check_terminal, start_one_off, with_start_code};
use super::task::missing_service;
use crate::connect::Daemon;
use crate::docker::tunnel::TaskTunnel;
use crate::error::{self, CommandError, timed_out, usage};
use crate::exit::Exit;
use crate::service;
use crate::wait::WaitFlags;

/// The command of `service run`, and its flags. They have the defaults of `docker compose run --rm`.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("program").multiple(true)))]
pub(crate) struct OneOffFlags {
    /// Overwrite the entrypoint of the service for the command
    #[arg(long, value_name = "PROGRAM", group = "program")]
    entrypoint: Option<String>,
    /// Set environment variables for the command
    #[arg(short, long, value_name = "NAME[=VALUE]", requires = "program")]
    env: Vec<String>,
    /// Read in a file of environment variables for the command
    #[arg(long, value_name = "FILE", requires = "program")]
    env_file: Vec<String>,
    /// Pass STDIN to the command
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL", action = ArgAction::Set)]
    interactive: bool,
    /// Allocate a pseudo-TTY (default: if STDIN and STDOUT are terminals)
    #[arg(short, long, requires = "program")]
    tty: bool,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    no_tty: bool,
    /// The container is always removed
    #[arg(long = "rm", hide = true)]
    _rm: bool,
    /// Username or UID for the command (format: <name|uid>[:<group|gid>])
    #[arg(short, long, requires = "program")]
    user: Option<String>,
    /// Working directory of the command
    #[arg(short, long, value_name = "DIR", requires = "program")]
    workdir: Option<String>,
    /// Command to run once in a new container; without it, the job runs
    #[arg(trailing_var_arg = true, value_name = "COMMAND", group = "program")]
    command: Vec<String>,
}

impl OneOffFlags {
    /// Returns whether the user has named a program.
    pub(crate) fn has_program(&self) -> bool {
        !self.command.is_empty() || self.entrypoint.is_some()
    }

    /// Runs the program for `SERVICE`, `SERVICE.SLOT` or `SERVICE.NODE`, and returns its exit code.
    ///
    /// # Errors
    /// If the program cannot start, or is stopped before its end.
    pub(crate) async fn run(&self, daemon: &Daemon, target: &str, wait: &WaitFlags) -> anyhow::Result<Exit> {
        if wait.detach {
            return Err(usage("failed to run the command: it ends with this client; leave out --detach, or use a job"));
        }
        let running = async { run_request(daemon, self.request(daemon, target).await?).await };
        let late = |_| timed_out("failed to finish the command within --timeout, so the program is stopped".to_owned());
        timeout_at(wait.deadline(), Box::pin(running)).await.map_err(late)?.map_err(|error| match error::exit(&error) {
            Exit::Program(_) => error,
            _ => CommandError { exit: Exit::NOT_STARTED, message: error::message(&error) }.into(),
        })
    }

    async fn request(&self, daemon: &Daemon, target: &str) -> anyhow::Result<pb::OneOffRequest> {
        if self.tty && self.interactive {
            check_terminal()?;
        }
        let (name, place) = target.split_once('.').unwrap_or((target, ""));
        let found = match daemon.control().get_service(pb::RefRequest { r#ref: name.to_owned() }).await {
            Err(status) if status.code() == Code::NotFound => {
                return Err(missing_service(daemon, name).await.unwrap_or_else(|| status.into()));
            }
            reply => service::required(reply?.into_inner())?,
        };
        let is_at_terminal = self.interactive && io::stdin().is_terminal() && io::stdout().is_terminal();
        Ok(pb::OneOffRequest {
            service: found.spec.unwrap_or_default().name,
            place: place.to_owned(),
            args: self.command.clone(),
            entrypoint: self.entrypoint.clone(),
            env: with_context(|context| environment(&self.env_file, &self.env, context))?,
            user: self.user.clone().unwrap_or_default(),
            dir: self.workdir.clone().unwrap_or_default(),
            tty: self.tty || (is_at_terminal && !self.no_tty),
            stdin: self.interactive,
        })
    }
}

async fn run_request(daemon: &Daemon, request: pb::OneOffRequest) -> anyhow::Result<Exit> {
    // The container exists only while this stream is open.
    let mut lease = daemon.tunnels().create_one_off(request.clone()).await?.into_inner();
    let target = lease.message().await?.context("run the command: the managers have not answered; try again")?;
    let tunnel = TaskTunnel::new(daemon.tunnels(), TaskId::from_bytes(&target.task)?, "run");
    let client = daemon.docker().through(tunnel.clone());
    let container = tunnel.container();
    tokio::select! {
        // A program can exit with 0 after its stop signal, so the end of the lease comes first.
        biased;
        ended = lease.message() => Err(interruption(ended.err())),
        result = start_one_off(&client, &container, &request) => {
            tunnel.check().map_err(|_| interruption(None))?;
            result.map_err(|error| with_start_code(&error))
        }
    }
}

fn interruption(status: Option<Status>) -> anyhow::Error {
    match status {
        Some(status) if matches!(status.code(), Code::NotFound | Code::Unauthenticated) => status.into(),
        _ => anyhow!(
            "finish the command: the leader changed or a connection broke, so the program is stopped; check what it \
             has done before you run it again"
        ),
    }
}
