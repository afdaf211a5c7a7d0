//! Finds, starts and calls the pairs of watcher and proxy in a run directory.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::wire::{EdgeCommand, WireMessage};

/// A call fails after this time. The watcher replaces a proxy that hangs before that.
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// A command is sent so often if the proxy ends before its reply. All commands can be repeated.
const ATTEMPTS_MAX: usize = 4;

/// The socket of one watcher and its proxy.
#[derive(Clone)]
pub(super) struct EdgeGeneration {
    dir: Arc<File>,
    pub(super) number: u64,
}

impl EdgeGeneration {
    /// Returns all generations, the newest first. Some may have ended.
    pub(super) fn list(path: &Path) -> io::Result<Vec<Self>> {
        let dir = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            result => Arc::new(result?),
        };
        let names = fs::read_dir(path)?.flatten().map(|entry| entry.file_name());
        let mut numbers: Vec<u64> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers.into_iter().rev().map(|number| Self { dir: Arc::clone(&dir), number }).collect())
    }

    /// Starts a watcher, with its listening socket as the standard input.
    pub(super) fn start(path: &Path, command: &[OsString]) -> io::Result<Self> {
        let (program, arguments) = command.split_first().ok_or(ErrorKind::InvalidInput)?;
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let number = Self::list(path)?.first().map_or(1, |newest| newest.number + 1);
        let generation = Self { dir: Arc::new(File::open(path)?), number };
        let mut child = Command::new(program)
            .arg0("skep")
            .args(arguments)
            .env_clear()
            .current_dir(path)
            .stdin(OwnedFd::from(UnixListener::bind(generation.socket())?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        std::thread::Builder::new().spawn(move || child.wait())?;
        Ok(generation)
    }

    /// The normal path could be too long for a socket address.
    fn socket(&self) -> String {
        format!("/proc/self/fd/{}/{}", self.dir.as_raw_fd(), self.number)
    }

    /// Removes the socket of a generation that has ended.
    pub(super) fn forget(&self) {
        let _ = fs::remove_file(self.socket());
    }

    /// Returns the reply to a command, or `None` if the generation has ended.
    pub(super) fn ask<T: DeserializeOwned>(&self, command: &EdgeCommand) -> io::Result<Option<T>> {
        self.call(&WireMessage::new(command, Vec::new())?)?.map(|reply| reply.value()).transpose()
    }

    /// The same for messages with sockets.
    pub(super) fn call(&self, command: &WireMessage) -> io::Result<Option<WireMessage>> {
        for _ in 0..ATTEMPTS_MAX {
            let reply = UnixStream::connect(self.socket()).and_then(|stream| {
                stream.set_read_timeout(Some(REPLY_TIME_MAX))?;
                command.send(&stream, 0)?;
                WireMessage::receive(&stream)
            });
            match reply.as_ref().map_err(io::Error::kind) {
                Err(ErrorKind::ConnectionRefused | ErrorKind::NotFound) => return Ok(None),
                Err(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {}
                Err(ErrorKind::WouldBlock) => break,
                _ => return reply.map(|(_, reply)| Some(reply)),
            }
        }
        Err(io::Error::other("its process does not answer"))
    }
}
