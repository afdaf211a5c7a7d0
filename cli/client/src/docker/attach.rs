//! Attaches the user's terminal to a program in a container.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::output::{ProgramStream, print_stream};
pub(crate) use super::signals::Signals;
pub(crate) use super::terminal::size as terminal_size;
use super::terminal::{RawTerminal, size};
use super::{ApiRequest, DockerClient};

/// The default key sequence for detaching from a container.
const DETACH_KEYS: &str = "ctrl-p,ctrl-q";

/// Maximum number of attempts to set the initial size of the container's terminal. An attempt fails
/// if that terminal does not exist yet.
const RESIZE_TRIES_MAX: u32 = 10;
/// Time between two attempts to set the size of the terminal.
const RESIZE_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of input bytes in one read.
const INPUT_BYTES: usize = 16 * 1024;

/// Settings for attaching to a program in a container.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttachSettings {
    /// Whether standard input is sent to the program.
    pub(crate) has_input: bool,
    /// URL path of the API call that resizes the program's terminal. In the path, `{}` is a
    /// placeholder for `id`. The field is `None` if the program has no terminal.
    pub(crate) resize_path: Option<&'static str>,
    /// The id that replaces `{}` in `resize_path`.
    pub(crate) id: String,
    /// The container to which the client forwards signals. If `None`, a signal terminates the
    /// client.
    pub(crate) signal_target: Option<String>,
    /// The key sequence for detaching from the container. An empty string selects the default.
    pub(crate) detach_keys: String,
}

/// The reason why the connection to a program has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttachOutcome {
    /// The program closed its output.
    Closed,
    /// The user pressed the detach keys. The program continues to run.
    Detached,
}

/// Forwards input, output, signals and the terminal size. Returns when the program ends or the user
/// detaches.
///
/// # Errors
/// If the connection breaks, or if a signal ends the client.
pub(crate) async fn attach(
    client: &DockerClient,
    stream: ProgramStream,
    settings: &AttachSettings,
    signals: &mut Signals,
) -> anyhow::Result<AttachOutcome> {
    let has_terminal = settings.resize_path.is_some();
    let _raw = if has_terminal && settings.has_input { RawTerminal::begin()? } else { None };
    let mut typed = LastKeys::new(&settings.detach_keys);
    let (mut reader, writer) = tokio::io::split(stream.connection);
    tokio::select! {
        ended = print_stream(&mut reader, stream.has_frames) => ended?,
        error = signals.forward(client, settings.signal_target.as_deref()) => return Err(error),
        never = forward_input(writer, settings.has_input, &mut typed) => match never {},
        never = follow_size(client, settings) => match never {},
    }
    Ok(if has_terminal && typed.are_detach_keys() { AttachOutcome::Detached } else { AttachOutcome::Closed })
}

/// Sends standard input to the program. At EOF, closes only the write half of the connection,
/// because the program can still send output.
async fn forward_input(mut writer: impl AsyncWrite + Unpin, has_input: bool, typed: &mut LastKeys) -> Infallible {
    if has_input {
        let (mut stdin, mut chunk) = (tokio::io::stdin(), vec![0; INPUT_BYTES]);
        // Stop reading input if a write fails. The program has then ended, and its output will end
        // soon.
        while let Ok(length @ 1..) = stdin.read(&mut chunk).await {
            typed.add(&chunk[..length]);
            if writer.write_all(&chunk[..length]).await.is_err() || writer.flush().await.is_err() {
                break;
            }
        }
        let _ = writer.shutdown().await;
    }
    // Keep the connection open until the output of the program has ended.
    let _writer = writer;
    pending().await
}

/// Keeps the container's terminal at the same size as the user's terminal.
async fn follow_size(client: &DockerClient, settings: &AttachSettings) -> Infallible {
    let changes = signal(SignalKind::window_change());
    let (Some(path), Ok(mut changes)) = (settings.resize_path, changes) else {
        loop {
            pending::<()>().await
        }
    };
    let resize = async || {
        let Some((height, width)) = size() else { return true };
        let request = ApiRequest::post(path, &settings.id);
        client.call(request.with("h", &height.to_string()).with("w", &width.to_string())).await.is_ok()
    };
    for _ in 0..RESIZE_TRIES_MAX {
        if resize().await {
            break;
        }
        sleep(RESIZE_INTERVAL).await;
    }
    loop {
        changes.recv().await;
        // Ignore a failure. The program has probably ended, so its terminal size does not matter.
        resize().await;
    }
}

/// The most recent keys that the user has pressed. The client uses them to find out why the daemon
/// closed the connection: either the user pressed the detach keys, or the program exited.
#[derive(Debug)]
struct LastKeys {
    detach: Vec<u8>,
    last: Vec<u8>,
}

impl LastKeys {
    /// Parses key names such as `ctrl-p,ctrl-q`. The daemon refuses invalid names.
    fn new(names: &str) -> Self {
        let names = if names.is_empty() { DETACH_KEYS } else { names };
        let key = |name: &str| match name.strip_prefix("ctrl-").map(str::as_bytes) {
            // When the user presses Ctrl and a letter, the terminal sends the letter's lowest five
            // bits.
            Some([letter]) => letter & 0x1f,
            _ => name.bytes().next().unwrap_or_default(),
        };
        Self { detach: names.split(',').map(key).collect(), last: Vec::new() }
    }

    fn add(&mut self, keys: &[u8]) {
        self.last.extend_from_slice(keys);
        let surplus = self.last.len().saturating_sub(self.detach.len());
        self.last.drain(..surplus);
    }

    fn are_detach_keys(&self) -> bool {
        self.last == self.detach
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_recognized_at_the_end_of_the_input() {
        let is_detached = |names: &str, inputs: &[&[u8]]| {
            let mut keys = LastKeys::new(names);
            inputs.iter().for_each(|input| keys.add(input));
            keys.are_detach_keys()
        };
        assert!(is_detached("", &[b"ls\r", b"\x10", b"\x11"]));
        assert!(is_detached("ctrl-],x", &[b"abc\x1dx"]));
        assert!(!is_detached("", &[b"\x10\x11 "]) && !is_detached("", &[]) && !is_detached("ctrl-@", &[b"a"]));
    }
}
