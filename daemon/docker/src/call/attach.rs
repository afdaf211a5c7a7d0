//! Connects a client with the streams of a program.
//!
//! Input and output are independent, so a client can send all its input before it reads. When the
//! client closes its sending side, the program gets EOF on its input. The program's output is still
//! forwarded.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join, pending};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use skep_runtime::container::ProgramStreams;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::client::ClientConnection;
use crate::model::{FRAME_HEADER_BYTES, OutputStream, frame_header};
use crate::request::DetachKeys;

/// Maximum number of bytes in one read. This is half of the usual capacity of a pipe.
const READ_BYTES_MAX: usize = 32 << 10;

/// Maximum number of bytes in one write to a terminal. A write of this size never blocks, as long
/// as the terminal's buffer is not completely full.
const TERMINAL_WRITE_BYTES_MAX: usize = 512;

/// Polling interval while the input buffer of a terminal is full. The buffer is full only if the
/// program does not read its input.
const TERMINAL_PAUSE: Duration = Duration::from_millis(20);

/// The options for the connection between a client and a program.
#[derive(Clone, Debug)]
pub(crate) struct AttachOptions {
    /// Whether the output is multiplexed: each frame has a header that says whether its data is
    /// stdout or stderr. A program in a terminal has only one output stream, so it needs no frames.
    pub(crate) has_frames: bool,
    /// The keys with which the user can detach. `None` if the program has no terminal.
    pub(crate) detach_keys: Option<DetachKeys>,
}

/// The reason why an attachment has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttachEnd {
    /// The streams have ended normally. Usually this means that the program closed its output. For
    /// an input-only attachment, it means that the client closed the input.
    Finished,
    /// The user has pressed the detach keys.
    Detached,
    /// The client has disconnected.
    Disconnected,
    /// The API is closing.
    Stopped,
}

/// Forwards the input and output until the program closes its output, or until the client detaches
/// or disconnects. Then closes the connection.
///
/// After the program has closed its output, the connection stays open until the future `ended`
/// completes. Some clients ask for the exit code as soon as the connection closes, so the exit code
/// must be known by then.
///
/// # Errors
/// If this process has no free file descriptor, or if an output of the program is not a pipe.
pub(crate) async fn attach(
    mut connection: ClientConnection,
    streams: ProgramStreams,
    options: AttachOptions,
    ended: impl Future<Output = ()>,
    stop: &CancellationToken,
) -> io::Result<AttachEnd> {
    connection.wait_until_read().await;
    let client_closed = pin!(connection.closed()?);
    let mut interrupted = pin!(async {
        tokio::select! {
            () = client_closed => AttachEnd::Disconnected,
            () = stop.cancelled() => AttachEnd::Stopped,
        }
    });
    let has_output = streams.stdout.is_some() || streams.stderr.is_some();
    let stdin = streams.stdin.map(ProgramInput::new).transpose()?;
    let stdout = streams.stdout.map(pipe::Receiver::from_owned_fd).transpose()?;
    let stderr = streams.stderr.map(pipe::Receiver::from_owned_fd).transpose()?;
    let (reader, writer) = tokio::io::split(connection);
    let writer = Mutex::new(writer);
    let kinds = if options.has_frames { [Some(OutputStream::Stdout), Some(OutputStream::Stderr)] } else { [None; 2] };
    let output = join(forward_output(stdout, kinds[0], &writer), forward_output(stderr, kinds[1], &writer));
    let input = async {
        match forward_input(reader, stdin, options.detach_keys).await {
            AttachEnd::Finished if has_output => pending().await,
            end => end,
        }
    };
    let end = tokio::select! {
        _ = output, if has_output => AttachEnd::Finished,
        end = input => end,
        end = &mut interrupted => end,
    };
    if end == AttachEnd::Finished {
        tokio::select! {
            () = ended => {}
            _ = interrupted => {}
        }
    }
    // Ignore errors: they only mean that the client has already disconnected.
    let _ = writer.into_inner().shutdown().await;
    Ok(end)
}

/// Forwards one output to the client until the program closes it or the client disconnects.
async fn forward_output(
    output: Option<pipe::Receiver>,
    kind: Option<OutputStream>,
    writer: &Mutex<WriteHalf<ClientConnection>>,
) -> io::Result<()> {
    let Some(mut output) = output else { return Ok(()) };
    let start = if kind.is_some() { FRAME_HEADER_BYTES } else { 0 };
    let mut buffer = vec![0; start + READ_BYTES_MAX];
    loop {
        let count = output.read(&mut buffer[start..]).await?;
        if count == 0 {
            return Ok(());
        }
        if let Some(kind) = kind {
            buffer[..start].copy_from_slice(&frame_header(kind, count));
        }
        writer.lock().await.write_all(&buffer[..start + count]).await?;
    }
}

/// Forwards the client's input until the client closes it or detaches. If the program has closed
/// its standard input, the client's further input is ignored.
async fn forward_input(
    mut reader: impl AsyncRead + Unpin,
    mut stdin: Option<ProgramInput>,
    mut detach_keys: Option<DetachKeys>,
) -> AttachEnd {
    let mut buffer = vec![0; READ_BYTES_MAX];
    loop {
        let count = match reader.read(&mut buffer).await {
            Ok(0) | Err(_) => return AttachEnd::Finished,
            Ok(count) => count,
        };
        let filtered = detach_keys.as_mut().map(|keys| keys.filter(&buffer[..count]));
        let (data, has_detached) = match &filtered {
            Some((data, has_detached)) => (data.as_slice(), *has_detached),
            None => (&buffer[..count], false),
        };
        if let Some(input) = &mut stdin
            && input.write(data).await.is_err()
        {
            stdin = None;
        }
        if has_detached {
            return AttachEnd::Detached;
        }
    }
}

/// The standard input of a program.
enum ProgramInput {
    Pipe(pipe::Sender),
    /// A terminal. It must stay in blocking mode, because the shim shares this open file
    /// description.
    Terminal(OwnedFd),
}

impl ProgramInput {
    fn new(stream: OwnedFd) -> io::Result<Self> {
        let kind = rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(&stream)?.st_mode);
        if kind == rustix::fs::FileType::Fifo {
            pipe::Sender::from_owned_fd(stream).map(Self::Pipe)
        } else {
            Ok(Self::Terminal(stream))
        }
    }

    async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        match self {
            Self::Pipe(pipe) => pipe.write_all(data).await,
            Self::Terminal(terminal) => {
                let mut rest = data;
                while !rest.is_empty() {
                    if !has_room(terminal)? {
                        tokio::time::sleep(TERMINAL_PAUSE).await;
                        continue;
                    }
                    let piece = &rest[..rest.len().min(TERMINAL_WRITE_BYTES_MAX)];
                    rest = &rest[rustix::io::write(&*terminal, piece)?..];
                }
                Ok(())
            }
        }
    }
}

/// Returns whether a write to the terminal would succeed without blocking.
fn has_room(terminal: &OwnedFd) -> io::Result<bool> {
    let mut terminals = [PollFd::new(terminal, PollFlags::OUT)];
    poll(&mut terminals, Some(&Timespec::default()))?;
    if terminals[0].revents().contains(PollFlags::HUP) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(terminals[0].revents().contains(PollFlags::OUT))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use nix::sys::termios::{SetArg, cfmakeraw, tcgetattr, tcsetattr};
    use tokio::time::timeout;

    use super::*;

    /// The test uses a single-threaded runtime, so it would hang if a write blocked the thread.
    #[tokio::test]
    async fn writing_to_a_full_terminal_does_not_block_other_async_tasks() {
        let terminal = nix::pty::openpty(None, None).unwrap();
        let mut mode = tcgetattr(&terminal.slave).unwrap();
        cfmakeraw(&mut mode);
        tcsetattr(&terminal.slave, SetArg::TCSANOW, &mode).unwrap();
        let mut input = ProgramInput::new(terminal.master).unwrap();
        assert!(matches!(input, ProgramInput::Terminal(_)));
        let data = vec![b'x'; 300_000];
        let mut write = Box::pin(input.write(&data));
        assert!(timeout(Duration::from_millis(200), &mut write).await.is_err(), "the terminal is not full");
        let program = std::thread::spawn(move || {
            let mut typed = vec![0; 300_000];
            std::fs::File::from(terminal.slave).read_exact(&mut typed).unwrap();
            typed
        });
        timeout(Duration::from_secs(30), write).await.unwrap().unwrap();
        assert_eq!(program.join().unwrap(), data);
    }
}
