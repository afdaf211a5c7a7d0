//! Brings the changes of a project's files into a volume that they have filled earlier.
//!
//! A list in the volume has the hash of each file that was sent last. A file is removed only if it
//! still has that content. If both a task and the project have changed it, it gets another name. So nothing
//! that a task has written is lost. The list moves and is restored with the files. It is written last, so
//! the next run repeats an interrupted renewal.
//!
//! Tasks control the content of the volume, so no call follows a symbolic link in it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, ResolveFlags, Stat, Timespec, Timestamps, UTIME_NOW, openat,
    openat2, readlinkat, renameat, renameat_with, statat, syncfs, unlinkat, utimensat,
};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use skep_common::project_volume::IGNORED_NAME;
use skep_runtime::disk::remove_tree;
use skep_runtime::files::copy_from_image;

use super::fill::{DISCARDED, fill_error};
use super::sent_list::{SentList, SentPart};
use super::{ImageFiles, Volumes};
use crate::random::random_id;
use crate::volume::VolumeError;
use crate::volume::directories::file_error;

/// The name of the list in the volume.
const LIST_NAME: &str = ".skep-sent";

/// The start of the name of a file that has made room for the project's.
const ASIDE: &str = ".skep-old-";

/// A longer list counts as missing, so no file is replaced.
const LIST_BYTES_MAX: u64 = 64 << 20;

/// The content of a directory in the list.
pub(super) const FOLDER: &str = "folder";

/// The treatment of a volume in which a task has changed a file of the project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnChange {
    /// The changes of the project arrive all the same.
    Merge,
    /// The volume keeps all its files.
    Keep,
}

impl Volumes {
    /// Applies the differences between the image's directory `path` and the one of the last call.
    ///
    /// # Errors
    /// If a file cannot be read, copied or replaced.
    pub fn renew(&self, name: &str, layers: &[PathBuf], path: &str, rule: OnChange) -> Result<ImageFiles, VolumeError> {
        let (_lock, data) = (self.lock(name), self.inner.dir.data(name));
        let volume = OwnedFd::from(File::open(&data).map_err(file_error("open", &data))?);
        if read_list(&volume).seed == path {
            return Ok(ImageFiles::Current);
        }
        // After a crash, the next mount removes a directory with this name.
        let copy = self.staging(name, &data)?.join(format!("{DISCARDED}-{}", random_id()));
        fs::create_dir(&copy).map_err(file_error("create", &copy))?;
        let renewed = match copy_from_image(layers, path, &copy).map_err(fill_error(name)) {
            Ok(true) => merge(&copy, &volume, path, rule).map_err(file_error("renew the files in", &data)),
            other => other.map(|_| ImageFiles::Current),
        };
        drop(remove_tree(&copy));
        renewed
    }
}

/// Returns the logs in which databases such as SQLite keep the changes of a file, before they change the file itself.
pub(super) fn logs_of(path: &str) -> [String; 2] {
    ["-wal", ".wal"].map(|end| format!("{path}{end}"))
}

/// Moves the new and changed files from the directory `copy` to the volume.
fn merge(copy: &Path, volume: &OwnedFd, seed: &str, rule: OnChange) -> io::Result<ImageFiles> {
    let copy = rustix::fs::open(copy, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let (old, mut new) = (read_list(volume), describe_all(&copy, content)?);
    let files = new.iter().map(|(path, content)| (path.to_string_lossy().into_owned(), content.clone())).collect();
    let mut next = SentList { seed: seed.to_owned(), files, ignored: read_json(&copy, IGNORED_NAME) };
    if rule == OnChange::Keep
        && let Some(path) = next.settle(&old, volume)
    {
        return Ok(ImageFiles::Changed(path));
    }
    let (old, files) = (&old.files, &next.files);
    new.retain(|path, content| files.get(&*path.to_string_lossy()) == Some(content));
    syncfs(&copy)?;
    for (path, sent) in old.iter().rev().filter(|(path, sent)| files.get(*path) != Some(*sent)) {
        if content(volume, Path::new(path)).is_ok_and(|found| found == *sent) {
            remove(volume, Path::new(path), sent)?;
        }
    }
    for (path, sent) in new.iter().filter(|(_, sent)| *sent != FOLDER) {
        let listed = old.get(&*path.to_string_lossy());
        if listed == Some(sent) {
            // An unchanged file that a task has removed returns only if it is a server's code.
            if rule == OnChange::Merge || next.part_of(&path.to_string_lossy()) != SentPart::Project {
                remove(&copy, path, sent)?;
            }
            continue;
        }
        if listed.is_some() {
            touch(&copy, path)?;
        }
        if content(volume, path).is_ok_and(|found| found != *sent && found != FOLDER) {
            put_aside(volume, path, listed.is_some())?;
        }
    }
    new.keys().try_for_each(|path| add(&copy, volume, path))?;
    syncfs(volume)?;
    let name = format!("{LIST_NAME}-{}", random_id());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut list = File::from(openat(&copy, &name, flags, Mode::from_raw_mode(0o600))?);
    list.write_all(&serde_json::to_vec(&next)?)?;
    list.sync_all()?;
    renameat(&copy, &name, volume, LIST_NAME)?;
    Ok(ImageFiles::Current)
}

fn read_list(volume: &OwnedFd) -> SentList {
    read_json(volume, LIST_NAME)
}

fn read_json<T: DeserializeOwned + Default>(dir: &OwnedFd, name: &str) -> T {
    let read = || {
        let list = open_file(dir, name.as_ref()).ok()?.take(LIST_BYTES_MAX);
        serde_json::from_reader(io::BufReader::new(list)).ok()
    };
    read().unwrap_or_default()
}

pub(super) fn open_directory(top: &OwnedFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
    openat2(top, Path::new(".").join(path), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Returns the directory of a path, and its name there.
pub(super) fn open_parent<'p>(top: &OwnedFd, path: &'p Path) -> rustix::io::Result<(OwnedFd, &'p OsStr)> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    Ok((open_directory(top, parent)?, name))
}

pub(super) fn stat(top: &OwnedFd, path: &Path) -> io::Result<Stat> {
    let (dir, name) = open_parent(top, path)?;
    Ok(statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn kind(dir: &OwnedFd, name: &OsStr) -> rustix::io::Result<FileType> {
    Ok(FileType::from_raw_mode(statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode))
}

/// Opens a regular file. Fails for a device or a pipe, whose reads could hang.
fn open_file(dir: &OwnedFd, name: &OsStr) -> rustix::io::Result<File> {
    if kind(dir, name)? != FileType::RegularFile {
        return Err(Errno::INVAL);
    }
    Ok(openat(dir, name, OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Returns a text that differs between any two contents of a path.
pub(super) fn content(top: &OwnedFd, path: &Path) -> io::Result<String> {
    let (dir, name) = open_parent(top, path)?;
    match kind(&dir, name)? {
        FileType::Directory => return Ok(FOLDER.to_owned()),
        FileType::Symlink => return Ok(format!("link {:?}", readlinkat(&dir, name, Vec::new())?)),
        _ => {}
    }
    let (mut file, mut hash, mut block) = (open_file(&dir, name)?, Context::new(&SHA256), vec![0; 64 << 10]);
    while let count @ 1.. = file.read(&mut block)? {
        hash.update(&block[..count]);
    }
    let is_program = rustix::fs::fstat(&file)?.st_mode & 0o100 != 0;
    let digits = hex::encode(&hash.finish().as_ref()[..16]);
    Ok(if is_program { digits + " program" } else { digits })
}

/// Returns the description of each path below a directory. A folder comes before the paths in it.
pub(super) fn describe_all(
    top: &OwnedFd,
    content: fn(&OwnedFd, &Path) -> io::Result<String>,
) -> io::Result<BTreeMap<PathBuf, String>> {
    let (mut all, mut open) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(folder) = open.pop() {
        for entry in Dir::new(open_directory(top, &folder)?)? {
            let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
            if name == "." || name == ".." || name == LIST_NAME {
                continue;
            }
            let path = folder.join(name);
            let content = content(top, &path)?;
            if content == FOLDER {
                open.push(path.clone());
            }
            all.insert(path, content);
        }
    }
    Ok(all)
}

/// Removes a path with this content. A folder stays if it has other files.
pub(super) fn remove(top: &OwnedFd, path: &Path, content: &str) -> io::Result<()> {
    let (dir, name) = open_parent(top, path)?;
    match unlinkat(dir, name, if content == FOLDER { AtFlags::REMOVEDIR } else { AtFlags::empty() }) {
        Err(Errno::NOTEMPTY) => Ok(()),
        removed => Ok(removed?),
    }
}

/// Returns whether a path has come from the project, in a volume that was filled without a list. The times of such
/// files are whole seconds, unlike those of the files that tasks write.
pub(super) fn was_filled(volume: &OwnedFd, path: &Path) -> bool {
    stat(volume, path).is_ok_and(|it| it.st_mtime_nsec == 0)
}

/// Gives a file the present time, as git does. Programs and browsers would otherwise take that of a rollback for old.
fn touch(top: &OwnedFd, path: &Path) -> io::Result<()> {
    let ((dir, name), now) = (open_parent(top, path)?, Timespec { tv_sec: 0, tv_nsec: UTIME_NOW });
    Ok(utimensat(dir, name, &Timestamps { last_access: now, last_modification: now }, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Gives a file of the project a hidden name.
fn put_aside(volume: &OwnedFd, path: &Path, is_listed: bool) -> io::Result<()> {
    let (dir, name) = open_parent(volume, path)?;
    if is_listed || was_filled(volume, path) {
        let hidden = format!("{ASIDE}{:.8}-{:.50}", random_id(), name.to_string_lossy());
        renameat_with(&dir, name, &dir, hidden, RenameFlags::NOREPLACE)?;
    }
    Ok(())
}

/// Moves a path to the volume, unless it has moved with its folder, or the volume has something there.
pub(super) fn add(copy: &OwnedFd, volume: &OwnedFd, path: &Path) -> io::Result<()> {
    let moved = open_parent(copy, path)
        .and_then(|(from, name)| renameat_with(from, name, open_parent(volume, path)?.0, name, RenameFlags::NOREPLACE));
    match moved {
        Err(Errno::NOENT | Errno::EXIST | Errno::NOTDIR | Errno::LOOP) => Ok(()),
        moved => Ok(moved?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes files in the form `a=1 b/c=2`. `a=` removes a file.
    fn write(top: &Path, files: &str) {
        for (name, text) in files.split_whitespace().filter_map(|file| file.split_once('=')) {
            fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            if text.is_empty() { fs::remove_file(top.join(name)) } else { fs::write(top.join(name), text) }.unwrap();
        }
    }

    fn send(volume: &Path, files: &str) {
        send_by(OnChange::Merge, volume, files);
    }

    fn send_by(rule: OnChange, volume: &Path, files: &str) -> ImageFiles {
        let copy = tempfile::tempdir().unwrap();
        write(copy.path(), files);
        merge(copy.path(), &File::open(volume).unwrap().into(), files, rule).unwrap()
    }

    fn read(top: &Path) -> String {
        let paths = describe_all(&File::open(top).unwrap().into(), content).unwrap().into_keys();
        let show =
            |path: PathBuf| format!("{}={}", path.display(), fs::read_to_string(top.join(&path)).unwrap_or_default());
        paths.map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn changes_of_the_project_arrive_but_never_replace_what_a_task_has_written() {
        for (first, written, second, expected) in [
            ("a=1", "", "a=1 b=2 c/d=3", "a=1 b=2 c= c/d=3"),
            ("a=1 c/d=1", "", "a=2 c/d=2", "a=2 c= c/d=2"),
            ("a=1 c/d=1", "", "b=1", "b=1"),
            ("a=1", "", "a/b=1", "a= a/b=1"),
            ("a=1 c/d=1", "c/log=9", "a=1", "a=1 c= c/log=9"),
            ("a=1 b=1", "a=9 b=9 c=9", "a=1 c=2", "a=9 b=9 c=9"),
            ("a=1", "a= done=1", "a=1 b=2", "b=2 done=1"),
        ] {
            let volume = tempfile::tempdir().unwrap();
            send(volume.path(), first);
            write(volume.path(), written);
            send(volume.path(), second);
            assert_eq!(read(volume.path()), expected, "{first}, then {written}, then {second}");
        }
    }

    #[test]
    fn changed_file_of_the_project_arrives_and_the_one_in_its_way_stays_under_another_name() {
        for has_list in [true, false] {
            let volume = tempfile::tempdir().unwrap();
            send(volume.path(), if has_list { "a=1" } else { "" });
            write(volume.path(), "a=9");
            if !has_list {
                File::open(volume.path().join("a")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            send(volume.path(), "a=2");
            let files = read(volume.path());
            assert!(files.starts_with(ASIDE) && files.ends_with("-a=9 a=2"), "{files}");
        }
    }

    #[test]
    fn link_in_the_volume_leads_no_change_outside() {
        let [volume, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        send(volume.path(), "c/d=1");
        write(outside.path(), "d=1");
        fs::remove_dir_all(volume.path().join("c")).unwrap();
        std::os::unix::fs::symlink(outside.path(), volume.path().join("c")).unwrap();
        send(volume.path(), "c/e=2");
        assert_eq!(read(outside.path()), "d=1");
    }

    #[test]
    fn files_of_a_server_change_all_together_or_not_at_all() {
        for (first, written, second, changed, expected) in [
            ("a=1 b=1", "log=9", "a=2 c=2", None, "a=2 c=2 log=9"),
            ("a=1 b=1", "b=", "a=2 b=1", None, "a=2 b=1"),
            // An interrupted renewal.
            ("a=1 b=1", "a=2 b=", "a=2 b=2", None, "a=2 b=2"),
            ("a=1 db=1", "db=9", "a=2 db=1", Some("db"), "a=1 db=9"),
            ("a=1 db=1", "db=9", "c=2", Some("db"), "a=1 db=9"),
            ("a=1 db=1", "db-wal=9", "a=2 db=2", Some("db"), "a=1 db=1 db-wal=9"),
            ("a=1", "db=9", "a=1 db=2 db-wal=2", Some("db"), "a=1 db=9"),
        ] {
            let volume = tempfile::tempdir().unwrap();
            send_by(OnChange::Keep, volume.path(), first);
            write(volume.path(), written);
            let result = send_by(OnChange::Keep, volume.path(), second);
            let wanted = changed.map_or(ImageFiles::Current, |path| ImageFiles::Changed(path.to_owned()));
            assert_eq!((result, read(volume.path()).as_str()), (wanted, expected), "{first}, {written}, {second}");
        }
    }

    #[test]
    fn part_that_git_ignores_holds_no_code_back_and_loses_no_file() {
        let laptop = |files: &str| format!(r#"{IGNORED_NAME}=["db","db-wal","media","vendor","zip"] {files}"#);
        for (written, second, expected) in [
            ("db=9", laptop("a=2 db=2 db-wal=2 vendor/x=2"), "a=2 db=9 media= media/m=1 vendor= vendor/x=2"),
            ("vendor/x=9", laptop("a=2 vendor/x=2 vendor/y=2"), "a=2 db=1 media= media/m=1 vendor= vendor/x=9"),
            ("db=9", laptop("db=1 zip/z=2"), "db=9 media= media/m=1 vendor= vendor/x=1 zip= zip/z=2"),
            ("media/up=9", laptop("media/n=2"), "db=1 media= media/m=1 media/up=9 vendor= vendor/x=1"),
            ("zip/b/own=9", laptop("zip/b/z=2"), "vendor/x=1 zip= zip/b= zip/b/own=9"),
            ("vendor/.cache=9", laptop("vendor/x=2"), "vendor= vendor/.cache=9 vendor/x=2"),
            ("db=9", "a=2".to_owned(), "a=2 db=9 media= media/m=1 vendor= vendor/x=1"),
        ] {
            let volume = tempfile::tempdir().unwrap();
            send_by(OnChange::Keep, volume.path(), &laptop("a=1 db=1 media/m=1 vendor/x=1"));
            write(volume.path(), written);
            assert_eq!(send_by(OnChange::Keep, volume.path(), &second), ImageFiles::Current);
            let files = read(volume.path());
            assert!(files.ends_with(expected) && !files.contains(ASIDE), "{second}: {files}");
        }
    }
}
