//! Stores the output of the container's program.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::event::PollFd;
use skep_common::mask::{MaskedStream, SecretMask, SecretValues};

use crate::logs::file::LogWriter;
use crate::logs::forward::LogForwarder;
use crate::logs::json::JsonWriter;
use crate::logs::{LineSplitter, LogConfig, Stream};

/// The log of a container.
#[derive(Debug)]
pub(super) struct ContainerLog {
    /// One splitter for each output stream.
    splitters: [LineSplitter; 2],
    masks: Option<[MaskedStream; 2]>,
    /// The secrets at the start.
    first_secrets: SecretValues,
    /// The versions that have replaced them last. The program uses them until it has read the next ones.
    last_secrets: SecretValues,
    files: Option<FileWriter>,
    /// Number of lines that the files have not taken since the last write, and the reason.
    lost: Option<(usize, io::Error)>,
    receiver: Option<Box<LogForwarder>>,
}

#[derive(Debug)]
enum FileWriter {
    Compact(LogWriter),
    Json(JsonWriter),
}

impl ContainerLog {
    pub(super) fn open(config: &LogConfig, dir: &Path) -> Self {
        let forwarder = |to| LogForwarder::new(to, std::process::id(), config.buffer_bytes);
        let mask = config.secrets.as_ref().map(SecretMask::new);
        let mut log = Self {
            splitters: [Stream::Stdout, Stream::Stderr].map(LineSplitter::new),
            masks: mask.clone().map(|mask| [mask.clone(), mask].map(MaskedStream::new)),
            first_secrets: config.secrets.clone().unwrap_or_default(),
            last_secrets: SecretValues::default(),
            files: config.files.map(|limits| match &config.json {
                Some(json) => FileWriter::Json(JsonWriter::open(json.clone(), limits)),
                None => FileWriter::Compact(LogWriter::open(dir, limits)),
            }),
            lost: None,
            receiver: config.receiver.clone().map(|to| Box::new(forwarder(to))),
        };
        mask.iter().for_each(|mask| log.warn_of_limit(mask));
        log
    }

    /// Also hides new versions of the secrets.
    pub(super) fn hide(&mut self, secrets: SecretValues) {
        let mut all = std::mem::replace(&mut self.last_secrets, secrets);
        all.add_all(&self.first_secrets);
        all.add_all(&self.last_secrets);
        let mask = SecretMask::new(&all);
        self.masks.iter_mut().flatten().for_each(|stream| stream.set_mask(mask.clone()));
        self.warn_of_limit(&mask);
    }

    fn warn_of_limit(&mut self, mask: &SecretMask) {
        let Some(warning) = mask.warning() else { return };
        let mut records = Vec::new();
        LineSplitter::new(Stream::Stderr).push(format!("skep: {warning}\n").as_bytes(), now_ns(), &mut records);
        self.store(&records, &[]);
    }

    /// Stores a chunk of output. `stream` is 0 for standard output and 1 for standard error.
    pub(super) fn write(&mut self, stream: usize, chunk: &[u8]) {
        if self.files.is_none() && self.receiver.is_none() {
            return;
        }
        let mut records = Vec::new();
        let masked = self.masks.as_mut().map(|masks| masks[stream].pass(chunk));
        self.splitters[stream].push(masked.as_deref().unwrap_or(chunk), now_ns(), &mut records);
        self.store(&records, chunk);
    }

    /// Stores the last line of each stream, even if the line has no final newline. Then waits a
    /// short time for the log receiver to accept the remaining lines.
    pub(super) fn finish(&mut self) {
        let mut records = Vec::new();
        for (mask, splitter) in self.masks.iter_mut().flatten().zip(&mut self.splitters) {
            splitter.push(&mask.pass(&[]), now_ns(), &mut records);
        }
        self.splitters.iter_mut().for_each(|splitter| splitter.finish(now_ns(), &mut records));
        self.store(&records, &[]);
        if let Some(receiver) = &mut self.receiver {
            receiver.finish();
        }
    }

    /// Writes the records of a chunk. If the disk is full, they are lost, and a later line says so.
    fn store(&mut self, records: &[u8], chunk: &[u8]) {
        if let Some(files) = self.files.as_mut().filter(|_| !records.is_empty() || self.lost.is_some()) {
            let mut noted = Vec::new();
            if let Some((count, error)) = &self.lost {
                let text =
                    format!("skep: {count} lines are missing here, because the log could not be written: {error}\n");
                LineSplitter::new(Stream::Stderr).push(text.as_bytes(), now_ns(), &mut noted);
                noted.extend(records);
            }
            let all = if noted.is_empty() { records } else { &noted };
            let written = match files {
                FileWriter::Compact(writer) => writer.append(all),
                FileWriter::Json(writer) => writer.append(all),
            };
            let before = self.lost.take().map_or(0, |(count, _)| count);
            self.lost =
                written.err().map(|error| (before + chunk.iter().filter(|byte| **byte == b'\n').count(), error));
        }
        if let Some(receiver) = &mut self.receiver {
            receiver.push(records);
        }
    }

    /// Returns whether the program must wait, because the log receiver has not accepted all lines
    /// yet.
    pub(super) fn is_busy(&self) -> bool {
        self.receiver.as_ref().is_some_and(|receiver| receiver.is_busy())
    }

    /// Returns the socket of the log receiver if some lines could not be sent yet. The shim must
    /// call [`Self::serve_receiver`] when this socket is writable again.
    pub(super) fn waiting_for(&self) -> Option<PollFd<'_>> {
        self.receiver.as_ref()?.waiting_for()
    }

    /// Returns the time until the shim must call [`Self::serve_receiver`], even if the socket is
    /// not ready by then.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.receiver.as_ref()?.time_left()
    }

    /// Sends queued lines to the log receiver.
    pub(super) fn serve_receiver(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            receiver.flush();
        }
    }
}

fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::codec;

    #[test]
    fn lines_that_cannot_be_written_are_counted_in_the_log() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("logs");
        let files = Some(codec::FileLimits { file_bytes: 1 << 20, files: 1 });
        let mut log = ContainerLog::open(&LogConfig { files, ..LogConfig::default() }, &dir);
        [&b"a\nb\n"[..], b"c\n"].iter().for_each(|chunk| log.write(0, chunk));
        std::fs::create_dir(&dir).unwrap();
        [b"d\n", b"e\n"].iter().for_each(|chunk| log.write(0, *chunk));
        let stored = String::from_utf8_lossy(&std::fs::read(dir.join(codec::file_name(1))).unwrap()).into_owned();
        assert!(
            stored.contains("skep: 3 lines are missing here") && stored.matches("skep:").count() == 1,
            "{stored:?}"
        );
    }
}
