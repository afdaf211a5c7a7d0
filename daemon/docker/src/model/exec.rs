//! The JSON formats for `docker exec`, which runs an additional program in a container.

use skep_runtime::container::{ExecSpec, StreamSelection, TerminalSize};
use skep_wire::bodies::{ExecCreate, ExecStart};

/// Returns the program, and the streams to which a client can attach.
pub(crate) fn exec_spec(body: ExecCreate) -> (ExecSpec, StreamSelection) {
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let spec = ExecSpec {
        command: body.cmd.unwrap_or_default(),
        env: body.env.unwrap_or_default(),
        user: non_empty(body.user),
        workdir: non_empty(body.working_dir),
        terminal: body.tty,
        terminal_size: terminal_size(body.console_size),
        privileged: body.privileged,
        detach_keys: body.detach_keys,
    };
    let streams = StreamSelection { stdin: body.attach_stdin, stdout: body.attach_stdout, stderr: body.attach_stderr };
    (spec, streams)
}

fn terminal_size([rows, columns]: [u16; 2]) -> TerminalSize {
    TerminalSize { rows, columns }
}

/// Returns the size of the terminal, or `None` if the client has not sent it.
pub(crate) fn exec_terminal_size(body: &ExecStart) -> Option<TerminalSize> {
    Some(terminal_size(body.console_size)).filter(|size| *size != TerminalSize::default())
}
