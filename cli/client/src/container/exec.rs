//! The `exec` command: runs a program in a running container.

use clap::Args;
use skep_wire::bodies::{ExecCreate, ExecCreated, ExecInspect, ExecStart};

use super::create::command::with_context;
use super::create::environment;
use super::run::check_terminal;
use crate::docker::attach::{AttachOutcome, AttachSettings, Signals, attach, terminal_size};
use crate::docker::{ApiRequest, DockerClient};
use crate::exit::Exit;

/// Flags of `exec`.
#[derive(Args, Clone, Debug)]
#[command(override_usage = "skep exec [OPTIONS] CONTAINER COMMAND [ARG...]")]
pub(crate) struct ExecFlags {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "KEYS", default_value = "", hide_default_value = true)]
    detach_keys: String,
    /// Set environment variables
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    workdir: String,
    /// Name or id of the container, or SERVICE[.SLOT] for a task on any node
    #[arg(value_name = "CONTAINER")]
    pub(super) container: String,
    /// Command to run in the container
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl ExecFlags {
    fn body(&self, env: Vec<String>) -> ExecCreate {
        ExecCreate {
            user: self.user.clone(),
            privileged: self.privileged,
            tty: self.tty,
            attach_stdin: self.interactive && !self.detach,
            attach_stdout: !self.detach,
            attach_stderr: !self.detach,
            detach_keys: self.detach_keys.clone(),
            env: Some(env),
            working_dir: self.workdir.clone(),
            cmd: Some(self.command.clone()),
            ..ExecCreate::default()
        }
    }
}

/// Runs a program in a container. Returns the exit code of the program.
///
/// # Errors
/// If the container is not running, or if the connection breaks.
pub(super) async fn run(client: &DockerClient, flags: &ExecFlags) -> anyhow::Result<Exit> {
    if flags.tty && flags.interactive && !flags.detach {
        check_terminal()?;
    }
    let env = with_context(|context| environment(&flags.env_file, &flags.env, context))?;
    let request = ApiRequest::post("/containers/{}/exec", &flags.container).json(&flags.body(env));
    let ExecCreated { id } = client.json(request).await?;
    let (height, width) = terminal_size().filter(|_| flags.tty).unwrap_or_default();
    let start = ExecStart { detach: flags.detach, tty: flags.tty, console_size: [height, width] };
    let start = ApiRequest::post("/exec/{}/start", &id).json(&start);
    if flags.detach {
        client.call(start).await?;
        return Ok(Exit::Done);
    }
    let mut signals = Signals::register()?;
    let stream = client.attach(start).await?;
    let settings = AttachSettings {
        has_input: flags.interactive,
        resize_path: flags.tty.then_some("/exec/{}/resize"),
        id: id.clone(),
        signal_target: None,
        detach_keys: flags.detach_keys.clone(),
    };
    match attach(client, stream, &settings, &mut signals).await? {
        AttachOutcome::Detached => Ok(Exit::Done),
        AttachOutcome::Closed => exit_code(client, &id, flags.tty).await,
    }
}

/// Returns the program's exit code. Call this after the daemon has closed the connection. Fails if
/// the program is still running and has no terminal. With a terminal, this is not an error, because
/// the user may have detached from the program.
async fn exit_code(client: &DockerClient, id: &str, has_terminal: bool) -> anyhow::Result<Exit> {
    let ended: ExecInspect = client.json(ApiRequest::get("/exec/{}/json", id)).await?;
    if ended.running && !has_terminal {
        anyhow::bail!("wait for the program: the connection ended while it was running, so its output is incomplete");
    }
    Ok(match u8::try_from(ended.exit_code.unwrap_or_default() & 0xff) {
        Ok(0) | Err(_) => Exit::Done,
        Ok(code) => Exit::Program(code),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: ExecFlags,
    }

    #[test]
    fn exec_flags_are_translated_to_api_fields() {
        let line = ["exec", "-it", "-w", "/tmp", "c1", "pwd", "-P"];
        let flags = TestCommand::try_parse_from(line).unwrap().flags;
        let wanted = json!({
            "User": "", "Privileged": false, "Tty": true, "AttachStdin": true, "AttachStderr": true, "AttachStdout": true,
            "DetachKeys": "", "Env": ["X=1"], "WorkingDir": "/tmp", "Cmd": ["pwd", "-P"], "ConsoleSize": [0, 0],
        });
        assert_eq!(serde_json::to_value(flags.body(vec!["X=1".to_owned()])).unwrap(), wanted);
    }
}
