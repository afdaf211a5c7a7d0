//! Tests file operations on stopped containers. The tests for running containers are in
//! `tests/containers/files.rs`. Most tests need root, because they mount layers.

mod archives;
mod differences;
mod volumes;

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use tar::{EntryType, Header};

use crate::container::{Mount, MountAccess, MountSource, Propagation};
use crate::files::{ContainerFiles, FilesError, WriteOptions};

/// Ends the calling test early if the process does not run as root.
macro_rules! needs_root {
    () => {
        if !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            return println!("SKIP: needs root");
        }
    };
}
use needs_root;

/// A container with two image layers and directories for volumes.
struct Container {
    dir: tempfile::TempDir,
    files: ContainerFiles,
}

impl Container {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let below = |name: &str| dir.path().join(name);
        for name in ["base/etc", "base/dev", "layer1", "layer2", "volume"] {
            fs::create_dir_all(below(name)).unwrap();
        }
        fs::write(below("base/.dockerenv"), "").unwrap();
        fs::write(below("base/etc/hosts"), "").unwrap();
        let files = ContainerFiles {
            base: below("base"),
            layers: vec![below("layer1"), below("layer2")],
            home: below("home"),
            ..ContainerFiles::default()
        };
        Self { dir, files }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file below the test directory, for example into a layer.
    fn put(&self, name: &str, text: &str) -> &Self {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
        self
    }

    fn link(&self, name: &str, target: &str) -> &Self {
        symlink(target, self.path(name)).unwrap();
        self
    }

    fn mount(&mut self, target: &str, source: &str, access: MountAccess) {
        let path = self.path(source);
        self.files.mounts.push(Mount {
            target: target.to_owned(),
            source: MountSource::Path { path, subpath: String::new(), recursive: true },
            access,
            propagation: Propagation::default(),
        });
    }

    /// Unpacks an archive in the container.
    fn write(&self, path: &str, archive: &[u8]) -> Result<(), FilesError> {
        self.files.write(path, &mut &archive[..], &WriteOptions::default())
    }

    /// Reads an archive of a path. Returns one line for each member, see [`listed`].
    fn read(&self, path: &str) -> Result<Vec<String>, FilesError> {
        let mut archive = Vec::new();
        self.files.read(path, &mut archive)?;
        Ok(listed(&archive))
    }

    /// Returns the text of a file.
    fn text(&self, path: &str) -> String {
        let mut archive = Vec::new();
        self.files.read(path, &mut archive).unwrap();
        let mut archive = tar::Archive::new(&archive[..]);
        std::io::read_to_string(archive.entries().unwrap().next().unwrap().unwrap()).unwrap()
    }
}

/// Returns one line for each member of an archive: its type, mode, owner, name and link target.
fn listed(archive: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(archive);
    let line = |entry: tar::Entry<'_, _>| {
        let (header, name) = (entry.header(), String::from_utf8(entry.path_bytes().into_owned()).unwrap());
        let link = entry.link_name_bytes().map(|link| format!(" -> {}", String::from_utf8_lossy(&link)));
        let kind = char::from(header.as_bytes()[156]);
        let owner = format!("{}:{}", header.uid().unwrap(), header.gid().unwrap());
        format!("{kind} {:o} {owner} {name}{}", header.mode().unwrap(), link.unwrap_or_default())
    };
    archive.entries().unwrap().map(|entry| line(entry.unwrap())).collect()
}

/// Builds a tar archive. Names are not checked, so that tests can use malicious names.
#[derive(Default)]
struct ArchiveBuilder(Vec<u8>);

impl ArchiveBuilder {
    fn add(mut self, kind: EntryType, name: &str, link: &str, content: &str) -> Self {
        let mut header = Header::new_ustar();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(if kind == EntryType::Directory { 0o750 } else { 0o4711 });
        header.set_uid(1234);
        header.set_gid(1235);
        header.set_mtime(1_000_000_000);
        header.set_size(content.len() as u64);
        header.set_device_major(8).unwrap();
        header.set_device_minor(0).unwrap();
        header.set_cksum();
        self.0.write_all(header.as_bytes()).unwrap();
        self.0.write_all(content.as_bytes()).unwrap();
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    fn file(self, name: &str, content: &str) -> Self {
        self.add(EntryType::Regular, name, "", content)
    }

    fn dir(self, name: &str) -> Self {
        self.add(EntryType::Directory, name, "", "")
    }

    fn link(self, name: &str, target: &str) -> Self {
        self.add(EntryType::Symlink, name, target, "")
    }

    fn end(mut self) -> Vec<u8> {
        self.0.extend([0; 1024]);
        self.0
    }
}

fn mknod(path: &Path, kind: FileType, device: u64) {
    mknodat(CWD, path, kind, Mode::from_raw_mode(0o640), device).unwrap();
}

fn owner_and_mode(path: &Path) -> (u32, u32, u32) {
    let found = fs::symlink_metadata(path).unwrap();
    (found.uid(), found.gid(), found.mode() & 0o7777)
}
