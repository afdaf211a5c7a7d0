//! The JSON formats for `docker exec`, which runs an additional program in a container.

use serde::{Deserialize, Serialize};
use skep_engine::container::ExecDetails;
use skep_runtime::container::{ExecSpec, StreamSelection, TerminalSize};

use super::container::words;

/// The body of `POST /containers/{id}/exec`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecCreate {
    pub user: String,
    pub privileged: bool,
    pub tty: bool,
    pub console_size: [u16; 2],
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub detach_keys: String,
    pub env: Option<Vec<String>>,
    pub working_dir: String,
    #[serde(deserialize_with = "words")]
    pub cmd: Option<Vec<String>>,
}

impl ExecCreate {
    /// Returns the program, and the streams to which a client can attach.
    pub(crate) fn into_spec(self) -> (ExecSpec, StreamSelection) {
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let spec = ExecSpec {
            command: self.cmd.unwrap_or_default(),
            env: self.env.unwrap_or_default(),
            user: non_empty(self.user),
            workdir: non_empty(self.working_dir),
            terminal: self.tty,
            terminal_size: terminal_size(self.console_size),
            privileged: self.privileged,
            detach_keys: self.detach_keys,
        };
        let streams =
            StreamSelection { stdin: self.attach_stdin, stdout: self.attach_stdout, stderr: self.attach_stderr };
        (spec, streams)
    }
}

fn terminal_size([rows, columns]: [u16; 2]) -> TerminalSize {
    TerminalSize { rows, columns }
}

/// The response body of `POST /containers/{id}/exec`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ExecCreated {
    pub id: String,
}

/// The body of `POST /exec/{id}/start`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecStart {
    pub detach: bool,
    /// Whether the client expects raw terminal output instead of multiplexed frames.
    pub tty: bool,
    pub console_size: [u16; 2],
}

impl ExecStart {
    /// Returns the size of the terminal, or `None` if the client has not sent it.
    pub(crate) fn terminal_size(&self) -> Option<TerminalSize> {
        Some(terminal_size(self.console_size)).filter(|size| *size != TerminalSize::default())
    }
}

/// The response body of `GET /exec/{id}/json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecInspect {
    #[serde(rename = "ID")]
    id: String,
    pub running: bool,
    pub exit_code: Option<i32>,
    process_config: ProcessConfig,
    open_stdin: bool,
    open_stderr: bool,
    open_stdout: bool,
    can_remove: bool,
    #[serde(rename = "ContainerID")]
    container_id: String,
    detach_keys: String,
    pid: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ProcessConfig {
    tty: bool,
    entrypoint: String,
    arguments: Vec<String>,
    privileged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
}

impl From<ExecDetails> for ExecInspect {
    fn from(exec: ExecDetails) -> Self {
        let [open_stdin, open_stdout, open_stderr] = exec.attached;
        Self {
            id: exec.id,
            running: exec.is_running,
            exit_code: exec.exit_code,
            process_config: ProcessConfig {
                tty: exec.spec.terminal,
                entrypoint: exec.spec.command.first().cloned().unwrap_or_default(),
                arguments: exec.spec.command.iter().skip(1).cloned().collect(),
                privileged: exec.spec.privileged,
                user: exec.spec.user,
            },
            open_stdin,
            open_stderr,
            open_stdout,
            can_remove: false,
            container_id: exec.container,
            detach_keys: exec.spec.detach_keys,
            pid: exec.pid,
        }
    }
}
