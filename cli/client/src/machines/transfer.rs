//! Copies programs to machines, and the binary of a manager from its machine.

use std::cell::{Cell, RefCell};
use std::io::Read;

use anyhow::{Context, ensure};
use flate2::read::GzDecoder;
use futures_util::{StreamExt, stream};
use tokio::io::AsyncWriteExt;

use super::files::{ProgramFile, ProgramKind};
use super::login::{Login, on_machine};
use super::nodes::KnownNode;
use super::swarm::ReachedSwarm;
use crate::error::{all, message, split_results};
use crate::format::progress::{ProgressOutput, Screen};
use crate::format::units::decimal_size;
use crate::output::{draw_progress, print_to_stderr, progress_output};
use crate::remote::ssh::failure;

/// The number of uploads at one time. Further machines wait.
const UPLOADS_MAX: usize = 8;

const CHUNK_BYTES: usize = 1 << 18;

/// A program that waits on a machine for its installation.
pub(super) struct UploadedProgram {
    pub version: String,
    pub digest: String,
}

/// One line on a terminal, for all uploads together.
struct UploadProgress {
    screen: RefCell<Screen>,
    sent: Cell<usize>,
    total: usize,
}

impl UploadProgress {
    fn begin(uploads: &[(&mut Login, &ProgramFile)]) -> anyhow::Result<Self> {
        let mut total = 0;
        for (login, file) in uploads {
            let size = payload(login, file).0.len();
            login.say(format!("sending {} ({})", file.name, decimal_size(size as u64)))?;
            total += size;
        }
        Ok(Self { screen: RefCell::new(Screen::new(progress_output())), sent: Cell::new(0), total })
    }

    fn add(&self, bytes: usize) -> anyhow::Result<()> {
        self.sent.set(self.sent.get() + bytes);
        if progress_output() == ProgressOutput::Plain {
            return Ok(());
        }
        draw_progress(&mut self.screen.borrow_mut(), &[format!("sent {}%", self.sent.get() * 100 / self.total)])
    }

    fn end(self) -> anyhow::Result<()> {
        draw_progress(&mut self.screen.into_inner(), &[])
    }
}

/// Returns the bytes to send, and the program that turns them into the file. Packages are compressed already.
fn payload<'a>(login: &Login, file: &'a ProgramFile) -> (&'a [u8], &'static str) {
    if file.kind == ProgramKind::Binary && login.facts.has("gzip") {
        (file.compressed(), "gzip -d")
    } else {
        (&file.bytes, "cat")
    }
}

/// Copies a file to a machine, and finds out whether its program runs there.
pub(super) async fn upload(login: &mut Login, file: &ProgramFile) -> anyhow::Result<UploadedProgram> {
    let progress = UploadProgress::begin(&[(&mut *login, file)])?;
    let sent = send(login, file, &progress).await;
    progress.end()?;
    sent
}

/// Does the same as [`upload`] for several machines at once.
pub(super) async fn upload_all(uploads: Vec<(&mut Login, &ProgramFile)>) -> anyhow::Result<()> {
    let progress = UploadProgress::begin(&uploads)?;
    let shared = &progress;
    let sends = uploads.into_iter().map(|(login, file)| async move {
        let sent = send(login, file, shared).await;
        sent.map_err(|error| on_machine(&login.name, &error))
    });
    let results: Vec<_> = stream::iter(sends).buffer_unordered(UPLOADS_MAX).collect().await;
    progress.end()?;
    all(split_results(results).1)
}

async fn send(login: &mut Login, file: &ProgramFile, progress: &UploadProgress) -> anyhow::Result<UploadedProgram> {
    copy(login, file, progress).await.with_context(|| format!("send {}", file.name))?;
    let unpacked = login.run(&format!("unpack {} {}", file.kind.word(), file.digest)).await;
    let text = unpacked.with_context(|| format!("use {}", file.name))?;
    let (version, digest) = text.lines().last().and_then(|line| line.rsplit_once(' ')).unwrap_or_default();
    Ok(UploadedProgram { version: version.to_owned(), digest: digest.to_owned() })
}

async fn copy(login: &mut Login, file: &ProgramFile, progress: &UploadProgress) -> anyhow::Result<()> {
    let dir = login.run("make_room").await?;
    let (bytes, program) = payload(login, file);
    let (child, mut input) = login.start(&format!("{program} >{dir}/{}", file.kind.word())).await?;
    let ended = tokio::spawn(child.wait_with_output());
    for part in bytes.chunks(CHUNK_BYTES) {
        if input.write_all(part).await.is_err() {
            break;
        }
        progress.add(part.len())?;
    }
    drop(input);
    let ended = ended.await??;
    ensure!(ended.status.success(), "{}", failure(&ended));
    Ok(())
}

/// Returns the binary of the first manager that has this processor, and to which the user can log in.
pub(super) async fn copy_from_manager(swarm: &ReachedSwarm, cpu: &str) -> anyhow::Result<Option<ProgramFile>> {
    for node in swarm.nodes.iter().filter(|node| node.manager.is_some() && node.is_up) {
        match download(swarm, node, cpu).await {
            Ok(None) => {}
            Ok(found) => return Ok(found),
            Err(error) => print_to_stderr(&format!("WARNING: {}: {}", node.name, message(&error)))?,
        }
    }
    Ok(None)
}

async fn download(swarm: &ReachedSwarm, node: &KnownNode, cpu: &str) -> anyhow::Result<Option<ProgramFile>> {
    let (mut login, info) = swarm.enter(&swarm.machine_of(node)?).await?;
    if login.facts.get("cpu") != cpu {
        return Ok(None);
    }
    login.say("copying its binary")?;
    let path = login.run(&format!("program_of {}", info.pid)).await.context("find the binary")?;
    // The login scripts of the user can print text before the mark.
    let (child, _input) = login.start(&format!("printf {}; gzip -1 <{path}", login.session)).await?;
    let ended = child.wait_with_output().await?;
    ensure!(ended.status.success(), "copy the binary: {}", failure(&ended));
    let mark = login.session.as_bytes();
    let start = ended.stdout.windows(mark.len()).position(|bytes| bytes == mark).context("copy the binary")?;
    // The checksum of gzip covers the copy.
    let mut bytes = Vec::new();
    GzDecoder::new(&ended.stdout[start + mark.len()..]).read_to_end(&mut bytes).context("copy the binary")?;
    ProgramFile::new(format!("the binary of {}", node.name), bytes).map(Some)
}
