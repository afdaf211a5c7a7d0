//! Reads the output of a program and copies this output to the attached clients.
//!
//! The program does not write to the pipes of its clients directly, because it would then end when
//! a client or the daemon ends.

use std::io;
use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with};

/// Maximum number of bytes per read. This is half the size of a pipe, so that the program can write
/// to the other half at the same time.
pub(super) const READ_MAX: usize = 32 * 1024;

/// Maximum number of clients of one stream. Further clients are refused.
const CLIENTS_MAX: usize = 100;

/// The assumed size of a pipe in bytes, if the kernel does not report the size. *Source:* pipe(7).
const PIPE_BYTES: usize = 64 * 1024;

/// Maximum size of a client's pipe in bytes. After the program has ended, the shim enlarges the
/// pipe to hold the remaining output. If the client does not read, output that does not fit is
/// lost.
const CLIENT_PIPE_MAX: usize = 16 << 20;

/// Maximum number of reads from a terminal after the program has ended. This is enough to empty the
/// terminal: the kernel buffers at most 64 KiB of output, and one read returns up to 4 KiB.
/// *Source:* `tty_buffer_init` and `n_tty.c` in the kernel.
const TERMINAL_READS_MAX: usize = 32;

/// Creates a pipe for the output of a program. Returns the read end for [`ProgramOutput::new`], and
/// the write end for the program.
pub(super) fn output_pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (source, program_end) = pipe_with(PipeFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&source, true)?;
    Ok((source, program_end))
}

/// An event on an output stream, from either the program or the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputEvent {
    /// The program has written something or has closed the stream.
    Source,
    /// A client has read something or has disconnected.
    Clients,
}

/// An output stream of a program.
#[derive(Debug)]
pub(super) struct ProgramOutput {
    /// The shim's end of the pipe, or the terminal. `None` after the stream has ended.
    source: Option<OwnedFd>,
    clients: Vec<OutputClient>,
    /// The last chunk of output. The chunk is kept until all clients have received it. During this
    /// time, the shim reads no more output, so the program waits for the slowest client.
    pending: Vec<u8>,
}

/// A client of an output stream.
#[derive(Debug)]
struct OutputClient {
    pipe: OwnedFd,
    /// Number of bytes of the current chunk that the client has received.
    sent: usize,
}

impl ProgramOutput {
    /// Creates a stream without clients. `source` is `None` if the stream has already ended. The
    /// descriptor must be non-blocking. After the program exits, the shim reads until the stream is
    /// empty, and the last read must not block.
    pub(super) fn new(source: Option<OwnedFd>) -> Self {
        Self { source, clients: Vec::new(), pending: Vec::new() }
    }

    /// Adds a client, which receives all later output. `pipe` is the write end of the client's
    /// pipe.
    pub(super) fn attach(&mut self, pipe: OwnedFd) -> io::Result<()> {
        if self.clients.len() >= CLIENTS_MAX {
            return Err(io::Error::other(format!("it has {CLIENTS_MAX} clients already")));
        }
        rustix::io::ioctl_fionbio(&pipe, true)?;
        if self.source.is_some() {
            self.clients.push(OutputClient { pipe, sent: self.pending.len() });
        }
        Ok(())
    }

    /// Returns the descriptors that the shim must poll. If `is_paused` is set, the program's output
    /// is not polled, which makes the program wait. Clients are always polled, so that the shim
    /// notices when they disconnect.
    pub(super) fn waiting_for(&self, is_paused: bool) -> impl Iterator<Item = (OutputEvent, PollFd<'_>)> {
        let source = self.source.iter().filter(move |_| self.pending.is_empty() && !is_paused);
        let source = source.map(|source| (OutputEvent::Source, PollFd::new(source, PollFlags::IN)));
        source.chain(self.clients.iter().map(|client| {
            let is_behind = client.sent < self.pending.len();
            let flags = if is_behind { PollFlags::OUT } else { PollFlags::empty() };
            (OutputEvent::Clients, PollFd::new(&client.pipe, flags))
        }))
    }

    /// Reads the next chunk of output and sends it to the clients. Returns `None` if there is no
    /// output at this time, or if the stream has ended.
    pub(super) fn read<'a>(&mut self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        let chunk = self.read_source(buffer)?;
        self.clients.retain_mut(|client| client.write(chunk));
        if self.clients.iter().any(|client| client.sent < chunk.len()) {
            self.pending = chunk.to_vec();
        } else {
            self.end_chunk();
        }
        Some(chunk)
    }

    fn read_source<'a>(&mut self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        match rustix::io::read(self.source.as_ref()?, &mut *buffer) {
            Ok(length) if length > 0 => Some(&buffer[..length]),
            Err(Errno::AGAIN | Errno::INTR) => None,
            _ => {
                self.source = None;
                self.clients.clear();
                None
            }
        }
    }

    fn end_chunk(&mut self) {
        self.pending = Vec::new();
        self.clients.iter_mut().for_each(|client| client.sent = 0);
    }

    /// Sends the rest of the current chunk to the clients, and removes disconnected clients.
    pub(super) fn serve_clients(&mut self) {
        let chunk = &self.pending;
        self.clients.retain_mut(|client| client.write(chunk) && !client.has_gone());
        if self.clients.iter().all(|client| client.sent == self.pending.len()) {
            self.end_chunk();
        }
    }

    /// Reads the remaining output of an ended program, and passes the output to the clients and to
    /// `store`. Does not wait for the clients, but enlarges their pipes if necessary. Afterwards,
    /// the clients get EOF.
    pub(super) fn finish(&mut self, buffer: &mut [u8], mut store: impl FnMut(&[u8])) {
        let chunk = std::mem::take(&mut self.pending);
        self.clients.retain_mut(|client| client.write_all(&chunk));
        for _ in 0..self.reads_max() {
            let Some(chunk) = self.read_source(buffer) else { break };
            store(chunk);
            self.clients.retain_mut(|client| {
                client.sent = 0;
                client.write_all(chunk)
            });
        }
        self.clients.clear();
        self.source = None;
    }

    /// Returns the maximum number of reads after the program has ended. Without a limit, the shim
    /// might read forever, because another process may still write to the pipe. The limit is high
    /// enough to empty a full pipe, even if the program has enlarged the pipe.
    fn reads_max(&self) -> usize {
        match self.source.as_ref().map(fcntl_getpipe_size) {
            Some(Ok(size)) => size.max(PIPE_BYTES) / READ_MAX + 2,
            _ => TERMINAL_READS_MAX,
        }
    }
}

impl OutputClient {
    /// Writes as many of the remaining bytes as fit into the pipe. Returns `false` if the client
    /// has disconnected.
    fn write(&mut self, chunk: &[u8]) -> bool {
        while self.sent < chunk.len() {
            match rustix::io::write(&self.pipe, &chunk[self.sent..]) {
                Ok(length) => self.sent += length,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return true,
                Err(_) => return false,
            }
        }
        true
    }

    /// Writes the rest of the chunk. If the pipe is full, makes the pipe larger. Returns `false` if
    /// the client has disconnected, or if its pipe already has the maximum size.
    fn write_all(&mut self, chunk: &[u8]) -> bool {
        loop {
            if !self.write(chunk) || self.sent == chunk.len() {
                return self.sent == chunk.len();
            }
            let size = fcntl_getpipe_size(&self.pipe).unwrap_or(CLIENT_PIPE_MAX) * 2;
            if size > CLIENT_PIPE_MAX || fcntl_setpipe_size(&self.pipe, size).is_err() {
                return false;
            }
        }
    }

    fn has_gone(&self) -> bool {
        let mut pipe = [PollFd::new(&self.pipe, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut pipe, Some(&now)).is_ok_and(|ready| ready > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};

    use rustix::pipe::pipe;

    use super::*;

    /// Creates a stream with one client. Returns the stream, the program's write end, and the
    /// client's read end.
    fn stream() -> (ProgramOutput, File, File) {
        let ((source, program), (client, client_end)) = (output_pipe().unwrap(), pipe().unwrap());
        let mut stream = ProgramOutput::new(Some(source));
        stream.attach(client_end).unwrap();
        (stream, program.into(), client.into())
    }

    fn read(stream: &mut ProgramOutput) -> usize {
        stream.read(&mut [0; READ_MAX]).map_or(0, <[u8]>::len)
    }

    fn is_read(stream: &ProgramOutput) -> bool {
        stream.waiting_for(false).any(|(event, _)| event == OutputEvent::Source)
    }

    #[test]
    fn slow_client_applies_backpressure_to_the_program() {
        let (mut stream, mut program, mut client) = stream();
        let mut written = 0;
        while is_read(&stream) {
            program.write_all(&[7; 10_000]).unwrap();
            written += read(&mut stream);
        }
        assert!(written > PIPE_BYTES && !stream.pending.is_empty());
        while !is_read(&stream) {
            client.read_exact(&mut [0; 4096]).unwrap();
            written -= 4096;
            stream.serve_clients();
        }
        client.read_exact(&mut vec![0; written]).unwrap();
    }

    #[test]
    fn disconnected_client_is_removed() {
        let (mut stream, mut program, client) = stream();
        stream.serve_clients();
        assert_eq!(stream.clients.len(), 1);
        drop(client);
        stream.serve_clients();
        assert!(stream.clients.is_empty());
        program.write_all(b"x").unwrap();
        assert_eq!((read(&mut stream), is_read(&stream)), (1, true));
    }

    #[test]
    fn slow_client_gets_all_output_after_the_program_exits() {
        let (mut stream, mut program, mut client) = stream();
        let mut written = 0;
        while is_read(&stream) {
            program.write_all(&[7; 10_000]).unwrap();
            written += read(&mut stream);
        }
        program.write_all(&[7; PIPE_BYTES]).unwrap();
        drop(program);
        let mut stored = 0;
        stream.finish(&mut [0; READ_MAX], |chunk| stored += chunk.len());
        assert_eq!(stored, PIPE_BYTES);
        assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), written + PIPE_BYTES);
    }

    #[test]
    fn client_gets_eof_when_a_stream_is_closed() {
        let (mut stream, program, mut client) = stream();
        drop(program);
        assert_eq!(read(&mut stream), 0);
        assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), 0);
        let (mut late, late_end) = pipe().map(|(reader, writer)| (File::from(reader), writer)).unwrap();
        stream.attach(late_end).unwrap();
        assert_eq!(late.read_to_end(&mut Vec::new()).unwrap(), 0);
    }
}
