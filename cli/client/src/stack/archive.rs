//! Packs a file or a folder of the project as a tar archive.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};
use skep_common::project_volume::{FILE_NAME, IGNORED_NAME};
use skep_compose::LocalFiles;
use tar::{Builder, EntryType, Header};

use crate::format::units::binary_size;
use crate::git::SourceFiles;

/// Limits of one mount. A larger one is refused, because it is probably the data of a program.
const BYTES_MAX: u64 = 1 << 30;
const ENTRIES_MAX: usize = 200_000;

/// The bits of a mode that have the type of the file, and their value for a link. *Source*: inode(7).
const TYPE_BITS: u32 = 0o170_000;
const SYMLINK: u32 = 0o120_000;

/// The files of one mount.
#[derive(Clone, Debug, Default)]
pub(super) struct MountedFiles {
    /// The source itself, and then all entries below it in a fixed order.
    entries: Vec<(PathBuf, Metadata)>,
    bytes: u64,
    /// Whether the files are the first content of a volume.
    is_seed: bool,
    /// The relative paths at which git begins to ignore files.
    ignored: Vec<String>,
}

/// The files that only make git keep an empty folder. Databases refuse a folder that has one.
const KEEP_FILES: [&str; 2] = [".gitkeep", ".keep"];

/// The Finder of macOS writes this file into each folder that it shows. It never travels.
const FINDER_FILE: &str = ".DS_Store";

/// Returns what this machine has at a path. An unreadable folder counts as empty, because it has the
/// data of a local container.
pub(super) fn local_files(path: &str) -> LocalFiles {
    let is_content = |entry: fs::DirEntry| {
        !is_keep_file(&entry.path()) && ![".gitignore", FINDER_FILE].iter().any(|name| entry.file_name() == *name)
    };
    match fs::metadata(path) {
        Err(_) => LocalFiles::Missing,
        Ok(found) if found.is_file() && found.len() == 0 => LocalFiles::EmptyFile,
        Ok(found) if !found.is_dir() => LocalFiles::File,
        Ok(_) if fs::read_dir(path).into_iter().flatten().flatten().any(is_content) => LocalFiles::Folder,
        Ok(_) => LocalFiles::EmptyFolder,
    }
}

fn is_keep_file(path: &Path) -> bool {
    KEEP_FILES.iter().any(|name| path.ends_with(name))
}

struct Hashing(Context);

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl MountedFiles {
    /// Lists `source` without `left_out`. Follows no symbolic link.
    pub(super) fn list(source: &Path, left_out: &[PathBuf]) -> io::Result<Self> {
        let (mut files, mut open) = (Self::default(), vec![source.to_owned()]);
        while let Some(path) = open.pop() {
            let metadata = fs::symlink_metadata(&path).map_err(with_path(&path))?;
            if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
                return Err(with_path(&path)(io::Error::other("no name in an image can begin with .wh.")));
            }
            if metadata.is_dir() {
                let children = fs::read_dir(&path).map_err(with_path(&path))?.map(|entry| Ok(entry?.path()));
                let mut children = children.collect::<io::Result<Vec<_>>>()?;
                children.sort();
                open.extend(
                    children
                        .into_iter()
                        .rev()
                        .filter(|child| !left_out.contains(child) && !child.ends_with(FINDER_FILE)),
                );
            } else if metadata.is_file() {
                files.bytes += metadata.len();
            }
            files.entries.push((path, metadata));
            if files.bytes > BYTES_MAX || files.entries.len() > ENTRIES_MAX {
                let limit = binary_size(BYTES_MAX);
                return Err(io::Error::other(format!("it exceeds the limit of {limit} or {ENTRIES_MAX} files")));
            }
        }
        Ok(files)
    }

    /// Returns the files as the first content of a volume. They keep their owners and modes, as in a
    /// bind mount, so that the same users can write.
    pub(super) fn into_seed(mut self) -> Self {
        let top = self.entries[0].0.clone();
        self.entries.retain(|(path, metadata)| *path == top || metadata.is_dir() || !is_keep_file(path));
        Self { is_seed: true, ..self }
    }

    /// Adds the list of the paths that git ignores, for the node.
    pub(super) fn name_ignored(&mut self, sources: &SourceFiles) {
        let inner = self.entries.iter().filter_map(|(path, _)| path.strip_prefix(&self.entries[0].0).ok());
        self.ignored = inner.filter(|it| sources.begins_to_ignore(it)).map(|it| it.to_string_lossy().into()).collect();
    }

    pub(super) fn regular_files(&self) -> impl Iterator<Item = &Path> {
        self.entries.iter().filter(|(_, it)| it.is_file()).map(|(path, _)| path.as_path())
    }

    /// Returns whether an entry is a socket, a pipe or a device.
    pub(super) fn has_special_file(&self) -> bool {
        self.entries.iter().any(|(_, it)| !it.is_file() && !it.is_dir() && !it.is_symlink())
    }

    /// Returns the first entry that keeps an owner other than root, with its user and its group.
    pub(super) fn kept_owner(&self) -> Option<(&Path, u32, u32)> {
        self.entries.iter().filter(|(_, metadata)| !metadata.is_symlink()).find_map(|(path, metadata)| {
            let (_, user, group) = sent_rights((metadata.mode(), metadata.uid(), metadata.gid()), self.is_seed);
            (user != 0).then_some((path.as_path(), user, group))
        })
    }

    /// Returns the number and the size of the files, for the user.
    pub(super) fn summary(&self) -> String {
        let count = self.entries.iter().filter(|(_, it)| !it.is_dir()).count();
        format!("{count} file{}, {}", if count == 1 { "" } else { "s" }, binary_size(self.bytes))
    }

    /// Returns a hash of the archive without its times, which is the same for each checkout.
    pub(super) fn fingerprint(&self) -> io::Result<String> {
        let mut hash = Hashing(Context::new(&SHA256));
        self.pack("files", false, &mut hash)?;
        Ok(hex::encode(&hash.0.finish().as_ref()[..12]))
    }

    /// Writes the archive, in which the source has the name `top`. The files keep their times,
    /// because web servers tell browsers by the time that a file has changed.
    pub(super) fn write(&self, top: &str, output: &mut dyn Write) -> io::Result<()> {
        self.pack(top, true, output)
    }

    fn pack(&self, top: &str, has_times: bool, output: &mut dyn Write) -> io::Result<()> {
        let (mut archive, depth) = (Builder::new(output), self.entries[0].0.iter().count());
        // A volume is a folder, also if it stands for a file.
        let top = if self.is_seed && self.entries[0].1.is_file() { Path::new(top).join(FILE_NAME) } else { top.into() };
        for (path, metadata) in &self.entries {
            let name: PathBuf = top.iter().chain(path.iter().skip(depth)).collect();
            let mut header = header(metadata, self.is_seed);
            header.set_mtime(if has_times { u64::try_from(metadata.mtime()).unwrap_or(0) } else { 0 });
            append(&mut archive, header, &name, (path, metadata)).map_err(with_path(path))?;
        }
        if !self.ignored.is_empty() {
            let (mut header, list) = (header(&self.entries[0].1, false), serde_json::to_vec(&self.ignored)?);
            header.set_mode(0o644);
            header.set_size(list.len() as u64);
            header.set_mtime(0);
            archive.append_data(&mut header, top.join(IGNORED_NAME), &list[..])?;
        }
        archive.finish()
    }
}

/// The owner and the umask of a checkout must not change the archive. But a private file keeps its
/// owner and mode, because programs check them for keys.
fn sent_rights((mode, user, group): (u32, u32, u32), is_exact: bool) -> (u32, u32, u32) {
    // The umask applies to a link on macOS, but not on Linux.
    let mode = if mode & TYPE_BITS == SYMLINK { 0o777 } else { mode & 0o777 };
    match mode {
        _ if is_exact || mode & 0o004 == 0 => (mode, user, group),
        _ if mode & 0o100 == 0 => (0o644, 0, 0),
        _ => (0o755, 0, 0),
    }
}

fn header(metadata: &Metadata, is_exact: bool) -> Header {
    let (mode, user, group) = sent_rights((metadata.mode(), metadata.uid(), metadata.gid()), is_exact);
    let mut header = Header::new_gnu();
    header.set_mode(mode);
    header.set_uid(user.into());
    header.set_gid(group.into());
    header.set_size(if metadata.is_file() { metadata.len() } else { 0 });
    header
}

fn append(
    archive: &mut Builder<&mut dyn Write>,
    mut header: Header,
    name: &Path,
    (path, listed): (&Path, &Metadata),
) -> io::Result<()> {
    if listed.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        return archive.append_link(&mut header, name, fs::read_link(path)?);
    }
    if listed.is_dir() {
        header.set_entry_type(EntryType::Directory);
        return archive.append_data(&mut header, name, io::empty());
    }
    let file = File::open(path)?;
    header.set_entry_type(EntryType::Regular);
    archive.append_data(&mut header, name, (&file).take(listed.len()))?;
    let version = |it: &Metadata| (it.len(), it.ctime(), it.ctime_nsec());
    if version(&file.metadata()?) != version(listed) {
        return Err(io::Error::other("it has changed during the deploy; deploy again"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn checkouts_on_linux_and_macos_send_the_same_rights() {
        for (linux, macos, sent) in [
            (0o100_664, 0o100_644, 0o644),
            (0o100_775, 0o100_755, 0o755),
            (0o040_775, 0o040_755, 0o755),
            (0o120_777, 0o120_700, 0o755),
        ] {
            for local in [(linux, 1000, 1000), (macos, 501, 20)] {
                assert_eq!(sent_rights(local, false), (sent, 0, 0), "{:o}", local.0);
            }
        }
    }

    #[test]
    fn only_private_files_and_seeds_keep_their_owner() {
        for (mode, is_seed, sent) in [
            (0o100_600, false, (0o600, 501, 20)),
            (0o100_644, true, (0o644, 501, 20)),
            (0o100_644, false, (0o644, 0, 0)),
        ] {
            assert_eq!(sent_rights((mode, 501, 20), is_seed), sent, "{mode:o}");
        }
    }

    #[test]
    fn file_of_the_finder_changes_no_folder() {
        let dir = tempfile::tempdir().unwrap();
        let fingerprint = || MountedFiles::list(dir.path(), &[]).unwrap().fingerprint().unwrap();
        let empty = fingerprint();
        fs::write(dir.path().join(FINDER_FILE), "view").unwrap();
        assert_eq!(fingerprint(), empty);
        assert_matches!(local_files(dir.path().to_str().unwrap()), LocalFiles::EmptyFolder);
    }
}
