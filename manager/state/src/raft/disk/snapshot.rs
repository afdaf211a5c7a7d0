//! Snapshot files. The Raft log continues to grow while a snapshot is written. The snapshot file
//! gets its final name when it is durable. When a manager starts, it reads the newest snapshot.
//! Other members that need a snapshot receive a copy of the file.
#![expect(clippy::disallowed_methods, reason = "driver: owns the snapshot files")]

use std::fs::{self, File, OpenOptions};
use std::io::{BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::SnapshotMetadata;

use super::super::error::RaftError;
use super::super::record::{self, RecordLookup, frame, framed_len, read_at};
use super::super::seal::{DataKeys, FileKey};
use super::super::snapshot::{Frame, HEADER_LEN, SnapshotHeader, index_of, name};
use super::{RaftDir, list, random, sync_dir};
use crate::store::{SnapshotReader, State, StateBuilder};

/// Size of the write buffer in bytes. A frame has a few hundred kilobytes, so it fits into the
/// buffer.
const BUFFER_BYTES: usize = 512 << 10;

/// The snapshot that was read when the manager started.
#[derive(Debug)]
pub(in super::super) struct LoadedSnapshot {
    pub(in super::super) metadata: SnapshotMetadata,
    pub(in super::super) state: State,
    pub(in super::super) bytes: u64,
}

/// Writes a snapshot, syncs it, and returns its size. After an error, no incomplete file remains.
/// Fails if a snapshot from another manager replaces the state during the write, because the file
/// would contain only a part of the old state.
pub(in super::super) fn write(
    dir: &RaftDir,
    metadata: &SnapshotMetadata,
    reader: SnapshotReader,
) -> Result<u64, RaftError> {
    let temporary = dir.snap().join(name(metadata.index)).with_extension("tmp");
    let rename = || dir.call("rename", &temporary, || fs::rename(&temporary, temporary.with_extension("snap")));
    let written = write_file(dir, &temporary, metadata, reader).and_then(|bytes| rename().map(|()| bytes));
    let bytes = written.inspect_err(|_| drop(dir.delete(&temporary)))?;
    dir.sync(&dir.snap())?;
    Ok(bytes)
}

fn write_file(
    dir: &RaftDir,
    path: &Path,
    metadata: &SnapshotMetadata,
    reader: SnapshotReader,
) -> Result<u64, RaftError> {
    let create = || OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let file = dir.call("create", path, create)?;
    let header = SnapshotHeader { index: metadata.index, salt: random() };
    let key = dir.keys().file_key(&header.salt);
    let chunks = reader.map(|chunk| chunk.map(Frame::Chunk).map_err(RaftError::SnapshotReplaced));
    let frames = std::iter::once(Ok(Frame::Metadata(metadata.clone()))).chain(chunks).chain([Ok(Frame::End)]);
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, &file);
    dir.call("write", path, || out.write_all(&header.encode()))?;
    let mut bytes = HEADER_LEN;
    for (ordinal, content) in (0..).zip(frames) {
        let framed = seal_frame(ordinal, &content?, &key);
        bytes += framed.len();
        dir.call("write", path, || out.write_all(&framed))?;
    }
    dir.call("write", path, || out.flush())?;
    drop(out);
    dir.call("sync", path, || file.sync_all())?;
    Ok(bytes as u64)
}

fn seal_frame(ordinal: u64, content: &Frame, key: &FileKey) -> Vec<u8> {
    let mut body = content.encode();
    key.seal(ordinal, &mut body);
    frame(ordinal, &body)
}

/// Reads the newest snapshot. Returns `None` if there is none yet.
pub(in super::super) fn read_newest(dir: &RaftDir) -> Result<Option<LoadedSnapshot>, RaftError> {
    let newest = list(&dir.snap())?.iter().filter_map(|name| index_of(name)).max();
    newest.map(|index| SnapshotFileReader::open(dir, index)?.read()).transpose()
}

/// Deletes all complete snapshots before this index. Keeps unfinished files, because they may still
/// be in use.
pub(in super::super) fn delete_older(dir: &RaftDir, index: u64) -> Result<(), RaftError> {
    delete(dir, |name| index_of(name).is_some_and(|there| there < index))
}

/// Deletes the unfinished files that remain after a crash.
pub(super) fn delete_unfinished(dir: &RaftDir) -> Result<(), RaftError> {
    delete(dir, |name| index_of(name).is_none())
}

fn delete(dir: &RaftDir, is_deleted: impl Fn(&str) -> bool) -> Result<(), RaftError> {
    let snap = dir.snap();
    for name in list(&snap)?.iter().filter(|name| is_deleted(name)) {
        dir.delete(&snap.join(name))?;
    }
    dir.sync(&snap)
}

/// Renames a completely received snapshot file to its final name.
pub(in super::super) fn adopt(dir: &RaftDir, received: &Path, index: u64) -> Result<(), RaftError> {
    let path = dir.snap().join(name(index));
    fs::rename(received, &path).map_err(RaftError::file("rename", received))?;
    sync_dir(&dir.snap())
}

/// Deletes a received snapshot that is not needed. If this fails, the file is deleted when the
/// manager starts again.
pub(in super::super) fn discard(received: &Path) {
    drop(fs::remove_file(received));
}

/// Returns the decrypted frames of a snapshot, which the caller sends to another member. That
/// member encrypts the frames with its own data key.
pub(in super::super) fn frames(
    dir: &RaftDir,
    index: u64,
) -> Result<impl Iterator<Item = Result<Vec<u8>, RaftError>> + use<>, RaftError> {
    let mut reader = Some(SnapshotFileReader::open(dir, index)?);
    Ok(std::iter::from_fn(move || {
        let body = reader.as_mut()?.next_body();
        let ends = body.as_ref().map_or(true, |body| matches!(Frame::decode(body), Some(Frame::End)));
        if ends {
            reader = None;
        }
        Some(body)
    }))
}

/// Receives a snapshot from another member. Encrypts each frame with this member's key, and builds
/// the state from the frames.
#[derive(Debug)]
pub(in super::super) struct SnapshotReceiver {
    path: PathBuf,
    out: BufWriter<File>,
    key: FileKey,
    /// This member's data keys at the start of the transfer.
    keys: Arc<DataKeys>,
    index: u64,
    ordinal: u64,
    bytes: u64,
    builder: StateBuilder,
    is_complete: bool,
}

impl SnapshotReceiver {
    /// Creates the file for a snapshot with this index.
    pub(in super::super) fn begin(dir: &RaftDir, index: u64) -> Result<Self, RaftError> {
        let salt = random();
        let tag = u64::from_le_bytes(salt[..8].try_into().expect("eight of 32 bytes"));
        let path = dir.snap().join(format!("{}.{tag:016x}.recv", name(index)));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(RaftError::file("create", &path))?;
        let header = SnapshotHeader { index, salt };
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
        out.write_all(&header.encode()).map_err(RaftError::file("write", &path))?;
        let (keys, bytes) = (dir.keys(), HEADER_LEN as u64);
        let key = keys.file_key(&header.salt);
        Ok(Self {
            path,
            out,
            key,
            keys,
            index,
            ordinal: 0,
            bytes,
            builder: StateBuilder::default(),
            is_complete: false,
        })
    }

    /// Adds the next frame.
    pub(in super::super) fn add(&mut self, mut body: Vec<u8>) -> Result<(), RaftError> {
        let content = Frame::decode(&body).ok_or_else(|| self.damaged("a frame cannot be read"))?;
        match content {
            Frame::Metadata(metadata) if self.ordinal == 0 && metadata.index == self.index => {}
            Frame::Chunk(chunk) if self.ordinal > 0 && !self.is_complete => {
                self.builder.add(chunk).map_err(|_| self.damaged("its objects are inconsistent"))?;
            }
            Frame::End if self.ordinal > 0 && !self.is_complete => self.is_complete = true,
            _ => return Err(self.damaged("its frames are out of order")),
        }
        self.key.seal(self.ordinal, &mut body);
        let framed = frame(self.ordinal, &body);
        self.out.write_all(&framed).map_err(RaftError::file("write", &self.path))?;
        self.ordinal += 1;
        self.bytes += framed.len() as u64;
        Ok(())
    }

    /// Makes the complete snapshot durable, but keeps its temporary name. Returns the path, the
    /// state, the size and the data keys.
    pub(in super::super) fn finish(mut self) -> Result<(PathBuf, State, u64, Arc<DataKeys>), RaftError> {
        if !self.is_complete {
            return Err(self.damaged("it is incomplete"));
        }
        let synced = self.out.flush().and_then(|()| self.out.get_ref().sync_all());
        synced.map_err(RaftError::file("write", &self.path))?;
        let state = std::mem::take(&mut self.builder).finish(self.index);
        Ok((std::mem::take(&mut self.path), state, self.bytes, Arc::clone(&self.keys)))
    }

    fn damaged(&self, why: &'static str) -> RaftError {
        RaftError::Snapshot { path: self.path.clone(), offset: self.bytes, why }
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty() {
            discard(&self.path);
        }
    }
}

struct SnapshotFileReader {
    path: PathBuf,
    file: BufReader<File>,
    /// Candidate file keys, one per data key. Decrypting the first frame shows which one is
    /// correct.
    keys: Vec<FileKey>,
    index: u64,
    offset: u64,
    ordinal: u64,
}

impl SnapshotFileReader {
    fn open(dir: &RaftDir, index: u64) -> Result<Self, RaftError> {
        let path = dir.snap().join(name(index));
        let mut file =
            BufReader::with_capacity(BUFFER_BYTES, File::open(&path).map_err(RaftError::file("open", &path))?);
        let mut bytes = [0; HEADER_LEN];
        let read = file.read_exact(&mut bytes).ok();
        let header = read.and_then(|()| SnapshotHeader::decode(&bytes)).filter(|header| header.index == index);
        let damaged = || RaftError::Snapshot { path: path.clone(), offset: 0, why: "its header cannot be read" };
        let keys = dir.keys().candidates(&header.ok_or_else(damaged)?.salt);
        Ok(Self { path, file, keys, index, offset: HEADER_LEN as u64, ordinal: 0 })
    }

    fn read(mut self) -> Result<LoadedSnapshot, RaftError> {
        let Frame::Metadata(metadata) = self.next_frame()? else {
            return Err(self.damaged("it does not begin with its metadata"));
        };
        let mut builder = StateBuilder::default();
        loop {
            match self.next_frame()? {
                Frame::Chunk(chunk) => builder.add(chunk).map_err(|_| self.damaged("its objects are inconsistent"))?,
                Frame::End => break,
                Frame::Metadata(_) => return Err(self.damaged("its metadata occurs twice")),
            }
        }
        Ok(LoadedSnapshot { metadata, state: builder.finish(self.index), bytes: self.offset })
    }

    fn next_frame(&mut self) -> Result<Frame, RaftError> {
        let body = self.next_body()?;
        Frame::decode(&body).ok_or_else(|| self.damaged("a frame cannot be read"))
    }

    /// Reads and decrypts the next frame.
    fn next_body(&mut self) -> Result<Vec<u8>, RaftError> {
        let mut bytes = self.next_record().ok_or_else(|| self.damaged("a frame cannot be read"))?;
        let RecordLookup::Record { body, next } = read_at(&bytes, 0, self.ordinal) else {
            return Err(self.damaged("a frame cannot be read"));
        };
        if self.keys.len() > 1 {
            let ordinal = self.ordinal;
            self.keys.retain(|key| key.open(ordinal, &mut bytes[body.clone()].to_vec()).is_some());
        }
        let key = self.keys.first();
        let opened = key.and_then(|key| key.open(self.ordinal, &mut bytes[body]).map(<[u8]>::to_vec));
        let opened = opened.ok_or_else(|| self.damaged("a frame was not written with this manager's key"))?;
        self.offset += next as u64;
        self.ordinal += 1;
        Ok(opened)
    }

    fn next_record(&mut self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; record::HEADER_LEN];
        self.file.read_exact(&mut bytes).ok()?;
        let (len, _) = record::read_len_and_ordinal(&bytes)?;
        bytes.resize(framed_len(len), 0);
        self.file.read_exact(&mut bytes[record::HEADER_LEN..]).ok()?;
        Some(bytes)
    }

    fn damaged(&self, why: &'static str) -> RaftError {
        RaftError::Snapshot { path: self.path.clone(), offset: self.offset, why }
    }
}
