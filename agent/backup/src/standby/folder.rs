//! Answers the calls of a session, and takes each batch through its journals.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};
use skep_common::disk::{if_exists, remove_tree, replace, sync_parent};

use super::apply::{LOOSE, StepRunner, TREES};
use super::listing::StandbyListing;
use super::wire::{CallId, StandbyMoment, StandbyStep, pack, take_part, unpack};
use crate::error::{RepoError, RepoErrorKind, Result};

const MOMENT: &str = "moment";
/// The journal with the first half of a batch. It counts only beside [`BATCH`].
const REMOVALS: &str = "removals";
/// The journal with the second half, before and after its commit.
const INCOMING: &str = "incoming";
const BATCH: &str = "batch";

/// New files are synced after this many bytes, so that a first copy does not stall the disk for other programs.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;

/// The content of [`MOMENT`].
#[derive(Serialize, Deserialize)]
struct LastCommit {
    call: CallId,
    moment: StandbyMoment,
}

/// The copy of some volumes that their primary keeps up to date. All functions block.
pub struct StandbyFolder {
    path: PathBuf,
    /// Absent after a start, and after an error.
    session: Option<Session>,
}

struct Session {
    /// The last call and its answer, which the primary may not have got.
    call: CallId,
    answer: Vec<u8>,
    listing: Option<StandbyListing>,
    batch: Option<IncomingBatch>,
}

struct IncomingBatch {
    runner: StepRunner,
    /// The entries that this batch has created.
    created: RoaringTreemap,
    removals: BufWriter<File>,
    changes: BufWriter<File>,
    journal_bytes: u64,
    unsynced_bytes: usize,
}

fn remove(path: &Path) -> io::Result<()> {
    if_exists(fs::remove_file(path))?.map_or(Ok(()), |()| sync_parent(path))
}

impl StandbyFolder {
    /// Returns the standby in this folder, which its first call creates.
    pub fn new(path: PathBuf) -> Self {
        Self { path, session: None }
    }

    /// Returns the path of the copy of a volume.
    pub fn tree(&self, name: &str) -> PathBuf {
        self.path.join(TREES).join(name)
    }

    /// Describes the copies, or returns `None` if they are not whole.
    ///
    /// # Errors
    /// If the last batch cannot be finished.
    pub fn moment(&self) -> Result<Option<StandbyMoment>> {
        let commit = self.finish_batch().and_then(|()| self.last_commit()).map_err(|error| self.failure(error))?;
        Ok(commit.map(|commit| commit.moment))
    }

    /// Like [`Self::moment`], but first drops an uncommitted batch. The caller may then move the copies away.
    ///
    /// # Errors
    /// If the last batch cannot be finished.
    pub fn close(&mut self) -> Result<Option<StandbyMoment>> {
        self.session = None;
        self.finish_batch().and_then(|()| self.clear_loose()).map_err(|error| self.failure(error))?;
        self.moment()
    }

    /// Stops counting the copies as whole. The next call must begin a session.
    ///
    /// # Errors
    /// If that cannot be stored.
    pub fn give_up(&mut self) -> Result<()> {
        self.session = None;
        remove(&self.path.join(MOMENT)).map_err(|error| self.failure(error))
    }

    /// Does a call of the primary. `check_room` gets the bytes that it needs, and whether the copies are whole.
    ///
    /// # Errors
    /// With [`RepoErrorKind::HolderFull`], the primary repeats the call. After any other error, it begins a session.
    pub fn answer(&mut self, request: &[u8], check_room: &dyn Fn(u64, bool) -> Result<()>) -> Result<Vec<u8>> {
        let message = unpack(request).map_err(|error| self.failure(error))?;
        let (call, steps) = decode(&message).map_err(|error| self.failure(error))?;
        if steps.iter().any(|step| matches!(step, StandbyStep::Create { .. } | StandbyStep::Write { .. })) {
            let earlier = self.session.as_ref().and_then(|it| it.batch.as_ref()).map_or(0, |it| it.journal_bytes);
            check_room(earlier + 2 * message.len() as u64, self.path.join(MOMENT).exists())?;
        }
        self.take_call(call, &steps).and_then(|answer| pack(&answer)).map_err(|error| self.failure(error))
    }

    fn failure(&self, error: io::Error) -> RepoError {
        let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let error = RepoError::file("write", &self.path, error);
        if is_full { RepoError::new(RepoErrorKind::HolderFull, error.to_string()) } else { error }
    }

    fn take_call(&mut self, call: CallId, steps: &[StandbyStep<'_>]) -> io::Result<Vec<u8>> {
        if let Some(StandbyStep::Begin { is_doubtful }) = steps.first() {
            self.begin(call, *is_doubtful)?;
            return Ok(Vec::new());
        }
        let mut session = self.session.take().map_or_else(|| self.resumed_session(), Ok)?;
        if session.call.session == call.session && session.call.number + 1 == call.number {
            session.answer.clear();
            steps.iter().try_for_each(|step| self.take_step(&mut session, step))?;
            session.call = call;
        }
        let session = self.session.insert(session);
        if session.call == call { Ok(session.answer.clone()) } else { Err(lost_track()) }
    }

    fn begin(&mut self, call: CallId, is_doubtful: bool) -> io::Result<()> {
        self.session = None;
        DirBuilder::new().recursive(true).mode(0o700).create(self.path.join(TREES))?;
        sync_parent(&self.path)?;
        // The listing describes any files, also those of half a batch.
        let is_whole = match self.finish_batch() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
            finished => finished.is_ok() && !is_doubtful,
        };
        if !is_whole {
            remove(&self.path.join(MOMENT))?;
            remove(&self.path.join(BATCH))?;
        }
        self.clear_loose()?;
        let listing = Some(StandbyListing::start(self.path.join(TREES), call.session)?);
        self.session = Some(Session { call, answer: Vec::new(), listing, batch: None });
        Ok(())
    }

    fn resumed_session(&self) -> io::Result<Session> {
        self.finish_batch()?;
        let call = self.last_commit()?.ok_or_else(lost_track)?.call;
        self.clear_loose()?;
        Ok(Session { call, answer: Vec::new(), listing: None, batch: None })
    }

    fn take_step(&self, session: &mut Session, step: &StandbyStep<'_>) -> io::Result<()> {
        match step {
            StandbyStep::List => session.answer = session.listing.as_ref().ok_or_else(lost_track)?.next_page()?,
            StandbyStep::Expect { path, row, hashes } => {
                let place = (session.call.session, *row);
                if !StepRunner::open(&self.path)?.has_row(path, place, hashes).unwrap_or(false) {
                    remove(&self.path.join(MOMENT))?;
                    let text = format!("its copy of {} is damaged", path.escape_ascii());
                    return Err(RepoError::new(RepoErrorKind::Damaged, text).into());
                }
            }
            StandbyStep::Commit { call, moment } => match session.batch.take() {
                None => self.store(&LastCommit { call: *call, moment: moment.clone() })?,
                Some(mut batch) => {
                    batch.add(step)?;
                    batch.sync()?;
                    fs::rename(self.path.join(INCOMING), self.path.join(BATCH))?;
                    self.finish_batch()?;
                }
            },
            _ => {
                let batch = session.batch.take().map_or_else(|| IncomingBatch::new(&self.path), Ok)?;
                session.batch.insert(batch).add(step)?;
            }
        }
        Ok(())
    }

    /// Applies the committed batch, if there is one.
    fn finish_batch(&self) -> io::Result<()> {
        let batch = self.path.join(BATCH);
        if !batch.try_exists()? {
            return Ok(());
        }
        sync_parent(&batch)?;
        let mut commit = None;
        for journal in [REMOVALS, BATCH].map(|name| self.path.join(name)) {
            let Some(file) = if_exists(File::open(&journal))? else { continue };
            let mut runner = StepRunner::open(&self.path)?;
            each_step(file, |step| match step {
                StandbyStep::Commit { call, moment } => {
                    commit = Some(LastCommit { call, moment });
                    Ok(())
                }
                step => runner.run(&step),
            })?;
            runner.sync()?;
            if journal == batch {
                self.store(commit.as_ref().ok_or(io::ErrorKind::UnexpectedEof)?)?;
            }
            remove(&journal)?;
        }
        self.clear_loose()
    }

    /// Drops all that is left of a batch. None may be committed and unfinished.
    fn clear_loose(&self) -> io::Result<()> {
        [INCOMING, REMOVALS].iter().try_for_each(|name| if_exists(fs::remove_file(self.path.join(name))).map(drop))?;
        let loose = self.path.join(LOOSE);
        DirBuilder::new().recursive(true).mode(0o700).create(&loose)?;
        fs::read_dir(loose)?.try_for_each(|entry| remove_tree(&entry?.path()))
    }

    fn store(&self, commit: &LastCommit) -> io::Result<()> {
        replace(&self.path.join(MOMENT), &serde_json::to_vec(commit)?, 0o600, true)
    }

    fn last_commit(&self) -> io::Result<Option<LastCommit>> {
        Ok(if_exists(fs::read(self.path.join(MOMENT)))?.and_then(|json| serde_json::from_slice(&json).ok()))
    }
}

impl std::fmt::Debug for StandbyFolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StandbyFolder").field("path", &self.path).finish_non_exhaustive()
    }
}

fn lost_track() -> io::Error {
    RepoError::new(RepoErrorKind::Refused, "it has lost a part of the changes, so all files are compared").into()
}

fn decode(mut message: &[u8]) -> io::Result<(CallId, Vec<StandbyStep<'_>>)> {
    let (call, mut steps) = (take_part(&mut message)?, Vec::new());
    while !message.is_empty() {
        steps.push(take_part(&mut message)?);
    }
    Ok((call, steps))
}

/// Reads a journal, in which each step follows its length.
fn each_step(journal: File, mut visit: impl FnMut(StandbyStep<'_>) -> io::Result<()>) -> io::Result<()> {
    let (mut input, mut length, mut bytes) = (BufReader::new(journal), [0; 8], Vec::new());
    while !input.fill_buf()?.is_empty() {
        input.read_exact(&mut length)?;
        bytes.clear();
        input.by_ref().take(u64::from_le_bytes(length)).read_to_end(&mut bytes)?;
        visit(take_part(&mut &bytes[..])?)?;
    }
    Ok(())
}

impl IncomingBatch {
    fn new(folder: &Path) -> io::Result<Self> {
        let journal = |name| File::create(folder.join(name)).map(|file| BufWriter::with_capacity(256 << 10, file));
        let (removals, changes) = (journal(REMOVALS)?, journal(INCOMING)?);
        sync_parent(&folder.join(REMOVALS))?;
        let (runner, created) = (StepRunner::open(folder)?, RoaringTreemap::new());
        Ok(Self { runner, created, removals, changes, journal_bytes: 0, unsynced_bytes: 0 })
    }

    fn add(&mut self, step: &StandbyStep<'_>) -> io::Result<()> {
        let journal = match step {
            StandbyStep::Create { entry, .. } => {
                self.created.insert(*entry);
                return self.runner.run(step);
            }
            StandbyStep::Write { entry, bytes, .. } if self.created.contains(*entry) => {
                self.unsynced_bytes += bytes.len();
                if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
                    self.sync()?;
                }
                return self.runner.run(step);
            }
            StandbyStep::Clear { entry, .. } | StandbyStep::Describe { entry, .. } if self.created.contains(*entry) => {
                return self.runner.run(step);
            }
            StandbyStep::Loosen { .. } | StandbyStep::Unlink { .. } => &mut self.removals,
            _ => &mut self.changes,
        };
        let bytes = postcard::to_vec(step).map_err(|_| io::ErrorKind::InvalidData)?;
        self.journal_bytes += bytes.len() as u64;
        journal.write_all(&(bytes.len() as u64).to_le_bytes())?;
        journal.write_all(&bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        for journal in [&mut self.removals, &mut self.changes] {
            journal.flush()?;
            journal.get_ref().sync_all()?;
        }
        self.runner.sync()
    }
}
