//! Makes the files of a standby the copies of a restore.

use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use skep_backup::RepoError;
use skep_common::disk::sync_parent;
use skep_proto::pb;
use skep_runtime::files::{TransferMeter, measure_tree, receive_tree, send_tree};

use super::HeldStandbys;
use super::held::describe;
use crate::backups::host_path::{FILE, copy_file};
use crate::backups::install::{CopyStage, RestoredCopy};
use crate::backups::{RepoResult, local, refused};

/// The copy of a tree calls itself for each level of directories.
const STACK_BYTES: usize = 16 << 20;

/// Returns whether a rename can lead from one directory to another.
fn is_same_mount(first: &Path, second: &Path) -> bool {
    let mount = |path| {
        statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)
            .map(|it| (it.stx_mnt_id, it.stx_dev_major, it.stx_dev_minor))
    };
    mount(first).is_ok_and(|own| Ok(own) == mount(second))
}

fn copy_tree(from: &Path, to: &Path) -> RepoResult<()> {
    let failed = |error| RepoError::file("copy", from, error);
    let ((input, output), meter) = (io::pipe().map_err(failed)?, &TransferMeter::default());
    let send = move || {
        let mut output = BufWriter::new(output);
        send_tree(from, &mut output, meter).map_err(local)?;
        output.flush().map_err(failed)
    };
    let receive =
        move || receive_tree(to, &mut BufReader::new(input), meter).and_then(|it| it.verify(meter)).map_err(local);
    thread::scope(|scope| {
        let builder = || thread::Builder::new().stack_size(STACK_BYTES);
        let threads = [
            builder().spawn_scoped(scope, receive).map_err(failed)?,
            builder().spawn_scoped(scope, send).map_err(failed)?,
        ];
        threads.map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).into_iter().collect()
    })
}

impl HeldStandbys {
    /// Closes the standby of a copy, and returns the path of its files with their time.
    fn closed_tree(&self, order: &pb::BackupJobVolume) -> RepoResult<(PathBuf, u64)> {
        let standby = self.get(&order.standby)?;
        let mut folder = standby.folder.lock();
        let (copy, tree) = (describe(folder.close()?), folder.tree(&order.backup));
        if !copy.data_ids.get(&order.backup).is_some_and(|id| order.replaced_ids.contains(id)) {
            return Err(refused(format!("the standby of volume {} has no whole copy", order.volume)));
        }
        Ok((tree, copy.saved_at))
    }

    /// Does the first phase of a restore, which leaves the standby as it is. Returns the time of its files.
    pub(in crate::backups) fn prepare(&self, copy: &RestoredCopy) -> RepoResult<u64> {
        let (tree, saved_at) = self.closed_tree(&copy.order)?;
        fs::symlink_metadata(&tree).map_err(|error| RepoError::file("read", &tree, error))?;
        // A host path may be on another disk.
        if let Some(files) = copy.begin()?.filter(|files| files.parent().is_some_and(|it| !is_same_mount(it, &tree))) {
            let bytes = if tree.is_dir() { measure_tree(&tree, &TransferMeter::default()).map_err(local)? } else { 0 };
            if bytes > copy.room_bytes()? {
                return Err(refused(format!(
                    "the disk of {} lacks room for {} MB; free some space",
                    copy.name(),
                    bytes / 1_000_000
                )));
            }
            if tree.is_dir() { copy_tree(&tree, &files) } else { copy_file(&tree, &files) }?;
            fs::File::open(&files)
                .and_then(|it| Ok(rustix::fs::syncfs(it)?))
                .map_err(|it| RepoError::file("sync", &files, it))?;
            copy.complete()?;
        }
        Ok(saved_at)
    }

    /// Moves the files of a standby to their prepared copy, unless it has them. Every step can be repeated.
    pub(in crate::backups) fn hand_over(&self, copy: &RestoredCopy) -> RepoResult<()> {
        if copy.stage() != CopyStage::Lost {
            return Ok(());
        }
        let ((tree, _), files) = (self.closed_tree(&copy.order)?, copy.files());
        let moved = match fs::symlink_metadata(&tree) {
            Ok(found) if found.is_dir() => fs::rename(&tree, &files),
            Ok(_) => fs::create_dir_all(&files)
                .and_then(|()| fs::rename(&tree, files.join(FILE)))
                .and_then(|()| sync_parent(&files.join(FILE))),
            // An earlier daemon has moved them.
            Err(_) if files.exists() => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => Err(error),
        };
        moved.and_then(|()| sync_parent(&files)).map_err(|error| RepoError::file("move", &tree, error))?;
        copy.complete()
    }
}
