//! The writer that changes names and metadata, in a tree of small files.
//!
//! It guesses paths until a change succeeds, because a listing could draw the tracker's attention.
//! Some paths are outside the volume, so files also leave it, enter it, and change through other names.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use fastrand::Rng;
use rustix::fs::{AtFlags, CWD, RenameFlags, XattrFlags, linkat, lremovexattr, lsetxattr, renameat_with};

use crate::content::{Change, random_bytes, write_somewhere};
use crate::sys::SharedMap;

pub(crate) const XATTR: &str = "trusted.note";

struct NameWriter {
    inside: PathBuf,
    outside: PathBuf,
    /// A file that stays open, and a map, whatever happens to their names.
    held: Option<File>,
    map: Option<SharedMap>,
}

pub(crate) fn names(folder: &Path, random: &mut Rng) -> Change {
    let outside = folder.ancestors().nth(2).unwrap().join("outside");
    fs::create_dir(&outside).unwrap();
    let mut writer = NameWriter { inside: folder.to_owned(), outside, held: None, map: None };
    let mut change = move |random: &mut Rng| loop {
        let kind = random.u8(..28);
        for _ in 0..20 {
            let (path, other) = (writer.guess(random), writer.guess(random));
            if let Ok(done) = writer.change(kind, &path, &other, random) {
                return format!("{}: {done}", path.display());
            }
        }
    };
    for _ in 0..100 {
        change(random);
    }
    Box::new(change)
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(flags | libc::O_NOFOLLOW).open(path)
}

fn fill(file: &File, random: &mut Rng) -> io::Result<()> {
    let length = random.choice([0, 50, 5000, 70_000, 200_000]).unwrap();
    file.write_all_at(&random_bytes(random, length), 0)
}

fn overwrite(file: &File, random: &mut Rng) -> io::Result<String> {
    Ok(write_somewhere(file, file.metadata()?.len(), random))
}

fn map(path: &Path) -> io::Result<SharedMap> {
    let file = open(path, 0)?;
    let length = file.metadata()?.len().try_into().unwrap();
    if length == 0 { Err(io::ErrorKind::InvalidInput.into()) } else { Ok(SharedMap::new(file, 0, length)) }
}

fn store(map: &SharedMap, random: &mut Rng) -> String {
    let offset = random.usize(..map.length);
    map.store(offset, &random_bytes(random, 8));
    format!("store at {offset}")
}

impl NameWriter {
    fn guess(&self, random: &mut Rng) -> PathBuf {
        let mut path = if random.u8(..6) == 0 { self.outside.clone() } else { self.inside.clone() };
        for _ in 0..random.u8(..3) {
            path.push(random.choice(["a", "b"]).unwrap());
        }
        // Most directories have the first two names, but any kind of entry can have any name.
        path.join(random.choice(["a", "b", "c", "d", "e", "f"]).unwrap())
    }

    fn change(&mut self, kind: u8, path: &Path, other: &Path, random: &mut Rng) -> io::Result<String> {
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let done = |what: &str| format!("{what} (other: {})", other.display());
        let is_for_directory = path.ends_with("a") || path.ends_with("b");
        Ok(match kind {
            0..=3 if is_for_directory => {
                // Otherwise files would take all these names, and the tree would stay flat.
                let _ = fs::remove_file(path);
                fs::create_dir(path).map(|()| "create a directory".into())?
            }
            0..=3 => fill(&open(path, libc::O_CREAT | libc::O_EXCL)?, random).map(|()| "create".into())?,
            4 | 5 => fs::rename(path, other).map(|()| done("rename"))?,
            6 => renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE).map(|()| done("swap"))?,
            7 => fs::remove_file(path).or_else(|_| fs::remove_dir(path)).map(|()| "remove".into())?,
            8 => fs::remove_dir_all(path).map(|()| "remove all".into())?,
            9 => fs::hard_link(path, other).map(|()| done("link"))?,
            10 if fs::symlink_metadata(path)?.is_file() => {
                fs::hard_link(path, other)?;
                let written = overwrite(&open(other, 0)?, random)?;
                fs::remove_file(other).map(|()| done(&format!("link, {written}, unlink")))?
            }
            11 => fs::set_permissions(path, Permissions::from_mode(random.u32(..0o2000))).map(|()| "chmod".into())?,
            12 => lchown(path, Some(random.u32(..9)), Some(random.u32(..9))).map(|()| "chown".into())?,
            13 => lsetxattr(path, XATTR, &random_bytes(random, 20), XattrFlags::empty()).map(|()| "setxattr".into())?,
            14 => lremovexattr(path, XATTR).map(|()| "removexattr".into())?,
            // The target never exists, so no path leads through a link.
            15 => symlink(format!("missing/{}", random.u32(..)), path).map(|()| "symlink".into())?,
            16 | 17 => overwrite(&open(path, 0)?, random)?,
            18 | 19 => format!("map, {}, unmap", store(&map(path)?, random)),
            20 => format!("keep mapped, {}", store(self.map.insert(map(path)?), random)),
            21 => format!("(the kept map) {}", store(self.map.as_ref().ok_or_else(missing)?, random)),
            22 => format!("keep open, {}", overwrite(self.held.insert(open(path, 0)?), random)?),
            23 => format!("(the kept file) {}", overwrite(self.held.as_ref().ok_or_else(missing)?, random)?),
            24 => {
                let file = open(&self.inside, libc::O_TMPFILE)?;
                linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)?;
                fill(&file, random).map(|()| "name a temporary file".into())?
            }
            25 => {
                // A store after the end of a file would kill this process.
                self.map = None;
                fill(&open(path, libc::O_TRUNC)?, random).map(|()| "unmap the kept map, and rewrite".into())?
            }
            26 if fs::symlink_metadata(path)?.is_file() => {
                let other = self.outside.join("link");
                fs::hard_link(path, &other)?;
                self.held = Some(open(&other, 0)?);
                fs::remove_file(other).map(|()| "link outside, keep open, unlink".into())?
            }
            27 => format!("(the kept file) {}, close", overwrite(&self.held.take().ok_or_else(missing)?, random)?),
            _ => return Err(missing()),
        })
    }
}
