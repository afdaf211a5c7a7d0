//! Tests the transfer of trees on a real filesystem.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, lgetxattr, lsetxattr, makedev, mknodat};
use tempfile::{TempDir, tempdir};

use super::wire::{FileHeader, write_bytes, write_number};
use super::*;

fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
        println!("SKIP: needs root");
    }
    is_root
}

/// A mounted filesystem in a file.
struct Filesystem {
    dir: TempDir,
}

impl Filesystem {
    /// Returns `None` if the kernel cannot mount this type.
    fn new(kind: &str) -> Option<Self> {
        let (dir, image) = (tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        // XFS needs 300 MB. The file is sparse.
        image.as_file().set_len(320 << 20).unwrap();
        let made = Command::new(format!("mkfs.{kind}")).arg("-q").arg(image.path()).output().expect(kind);
        assert!(made.status.success(), "{made:?}");
        let mounted = Command::new("mount").args(["-o", "loop"]).args([image.path(), dir.path()]).output().unwrap();
        if !mounted.status.success() {
            println!("SKIP {kind}: {}", String::from_utf8_lossy(&mounted.stderr));
            return None;
        }
        Some(Self { dir })
    }
}

impl Drop for Filesystem {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.dir.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

/// Returns a directory, and the path of a tree in it.
fn place() -> (TempDir, PathBuf) {
    let dir = tempdir().unwrap();
    let root = dir.path().join("tree");
    (dir, root)
}

fn small_tree() -> (TempDir, PathBuf) {
    let (dir, root) = place();
    fs::create_dir_all(root.join("sub")).unwrap();
    fs::write(root.join("sub/a"), "first content").unwrap();
    fs::hard_link(root.join("sub/a"), root.join("b")).unwrap();
    symlink("/nowhere", root.join("link")).unwrap();
    (dir, root)
}

fn stream_of(root: &Path) -> Vec<u8> {
    let mut stream = Vec::new();
    send_tree(root, &mut stream, &TransferMeter::default()).unwrap();
    stream
}

fn copy(mut stream: &[u8]) -> Result<(TempDir, PathBuf), FilesError> {
    let ((dir, root), meter) = (place(), TransferMeter::default());
    receive_tree(&root, &mut stream, &meter)?.verify(&meter)?;
    Ok((dir, root))
}

#[test]
fn copy_keeps_owners_modes_times_links_attributes_special_files_and_holes() {
    if !is_root() {
        return;
    }
    let (_source, from) = small_tree();
    let sparse = File::create(from.join("sparse")).unwrap();
    sparse.write_all_at(&[7; 600_000], 1 << 30).unwrap();
    sparse.set_len(2 << 30).unwrap();
    let special = [("pipe", FileType::Fifo), ("socket", FileType::Socket), ("null", FileType::CharacterDevice)];
    for (name, kind) in special {
        mknodat(CWD, from.join(name), kind, Mode::RUSR, makedev(1, 3)).unwrap();
    }
    let names = ["", "sub", "sub/a", "b", "link", "sparse", "pipe", "socket", "null"];
    for (name, owner) in names.into_iter().zip(70..) {
        lchown(from.join(name), Some(owner), Some(owner + 100)).unwrap();
        lsetxattr(from.join(name), "trusted.note", &owner.to_le_bytes(), XattrFlags::empty()).unwrap();
    }
    fs::set_permissions(from.join("b"), Permissions::from_mode(0o6750)).unwrap();
    fs::set_permissions(from.join("sub"), Permissions::from_mode(0o1500)).unwrap();
    let facts = |path: PathBuf| {
        let (it, mut note) = (fs::symlink_metadata(&path).unwrap(), [0; 4]);
        lgetxattr(&path, "trusted.note", &mut note[..]).unwrap();
        let size = if it.is_dir() { 0 } else { it.len() };
        (it.mode(), it.uid(), it.gid(), it.mtime(), it.mtime_nsec(), it.nlink(), it.rdev(), size, note)
    };

    let stream = stream_of(&from);
    let (target, to) = copy(&stream).unwrap();

    for name in names {
        assert_eq!(facts(to.join(name)), facts(from.join(name)), "{name}");
    }
    assert_eq!(fs::metadata(to.join("b")).unwrap().ino(), fs::metadata(to.join("sub/a")).unwrap().ino());
    assert_eq!(fs::read(to.join("b")).unwrap(), b"first content");
    assert_eq!(fs::read_link(to.join("link")).unwrap(), Path::new("/nowhere"));
    let mut edge = [9; 2];
    File::open(to.join("sparse")).unwrap().read_exact_at(&mut edge, (1 << 30) + 599_999).unwrap();
    assert_eq!(edge, [7, 0]);
    assert!(stream.len() < 5 << 20 && fs::metadata(to.join("sparse")).unwrap().blocks() * 512 < 5 << 20);
    assert!((600_000..5 << 20).contains(&measure_tree(&from, &TransferMeter::default()).unwrap()));
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 1, "the table of links is gone");
}

#[test]
fn tree_with_an_acl_moves_between_all_filesystems() {
    const ACL: &str = "system.posix_acl_access";
    if !is_root() {
        return;
    }
    // The version, and then tag, permissions and id of: the owner, user 33, the group, the mask, others.
    let entries = [(1, 6, u32::MAX), (2, 7, 33), (4, 4, u32::MAX), (16, 7, u32::MAX), (32, 4, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, permissions, id): (u32, u32, u32)| [tag | permissions << 16, id]);
    let acl: Vec<u8> = [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
    let kinds = ["ext4", "xfs", "btrfs"];
    let disks: Vec<_> = kinds.into_iter().filter_map(|kind| Some((kind, Filesystem::new(kind)?))).collect();
    for (kind, disk) in &disks {
        if *kind == "btrfs" {
            lsetxattr(disk.dir.path(), "btrfs.compression", b"zlib", XattrFlags::empty()).unwrap();
        }
        let from = disk.dir.path().join("original");
        fs::create_dir(&from).unwrap();
        fs::write(from.join("file"), "content").unwrap();
        lsetxattr(from.join("file"), ACL, &acl, XattrFlags::empty()).unwrap();
    }
    for ((source, from), (target, to)) in disks.iter().flat_map(|from| disks.iter().map(move |to| (from, to))) {
        let (stream, meter) = (stream_of(&from.dir.path().join("original")), TransferMeter::default());
        let root = to.dir.path().join(source);
        let copied = receive_tree(&root, &mut &stream[..], &meter).and_then(|tree| tree.verify(&meter));
        assert!(copied.is_ok(), "from {source} to {target}: {copied:?}");
        let read = |name: &str| super::super::file::grow(|buffer| lgetxattr(root.join("file"), name, buffer)).ok();
        assert_eq!(read(ACL).as_ref(), Some(&acl), "from {source} to {target}");
        assert_eq!(read("trusted.SGI_ACL_FILE").is_some(), *target == "xfs", "from {source} to {target}");
    }
}

#[test]
fn verification_names_the_first_file_that_differs() {
    let (_source, from) = small_tree();
    fs::write(from.join("sub/c"), "second content").unwrap();
    let change_content = |file: &File| {
        let modified = file.metadata()?.modified()?;
        file.write_all_at(b"S", 0)?;
        file.set_modified(modified)
    };
    let changes: [(_, fn(&File) -> _); 3] = [
        ("content", change_content),
        ("size", |file| file.set_len(1)),
        ("type or mode", |file| file.set_permissions(Permissions::from_mode(0o701))),
    ];
    for (property, change) in changes {
        let ((_target, root), meter) = (place(), TransferMeter::default());
        let tree = receive_tree(&root, &mut &stream_of(&from)[..], &meter).unwrap();
        change(&File::options().write(true).open(root.join("sub/c")).unwrap()).unwrap();
        let Err(FilesError::File { path, source, .. }) = tree.verify(&meter) else { panic!("{property}") };
        assert!(path.ends_with("sub/c") && source.to_string().ends_with(property), "{path}: {source}");
    }
}

#[test]
fn hard_links_survive_a_full_table_of_the_sender() {
    let (_source, from) = small_tree();
    let mut stream = Vec::new();
    let checksum = send::read_tree(&from, &mut stream, &TransferMeter::default(), 0, OwnerRanges::default()).unwrap();
    write_number(&mut stream, checksum).unwrap();
    assert!(stream.len() > stream_of(&from).len(), "the content is sent twice");
    let (_target, to) = copy(&stream).unwrap();
    assert_eq!(fs::metadata(to.join("b")).unwrap().nlink(), 2);
}

#[test]
fn checksum_does_not_depend_on_holes() {
    let (_source, root) = small_tree();
    let file = File::create(root.join("file")).unwrap();
    file.write_all_at(b"end", 100_000).unwrap();
    let (modified, meter) = (file.metadata().unwrap().modified().unwrap(), TransferMeter::default());
    let checksum = || send::read_tree(&root, &mut io::sink(), &meter, 0, OwnerRanges::default()).unwrap();
    let with_hole = checksum();
    file.write_all_at(&vec![0; 100_000], 0).unwrap();
    file.set_modified(modified).unwrap();
    assert_eq!(checksum(), with_hole);
}

#[test]
fn changed_or_incomplete_stream_is_refused() {
    let (_source, from) = small_tree();
    let stream = stream_of(&from);
    for word in [&b"first content"[..], b"/nowhere", b"link"] {
        let mut changed = stream.clone();
        changed[stream.windows(word.len()).position(|bytes| bytes == word).unwrap() + 1] ^= 1;
        assert!(matches!(copy(&changed), Err(FilesError::File { action: "verify", .. })), "{word:?}");
    }
    for length in (0..stream.len()).step_by(7) {
        assert!(copy(&stream[..length]).is_err(), "{length}");
    }
}

#[test]
fn stream_cannot_write_outside_the_tree() {
    let outside = tempdir().unwrap();
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let header = |kind: FileType| FileHeader { mode: kind.as_raw_mode() | 0o700, uid, gid, ..FileHeader::default() };
    let link = |path: &Path| FileHeader { target: path.to_str().unwrap().into(), ..header(FileType::Symlink) };
    let (file, dir) = (|| header(FileType::RegularFile), || header(FileType::Directory));
    let absolute = outside.path().join("new");
    let streams = [
        vec![("../new", file())],
        vec![(absolute.to_str().unwrap(), file())],
        vec![("..", dir()), ("new", file())],
        vec![("a", link(outside.path())), ("a/new", file())],
        vec![("a", link(outside.path())), ("a", dir()), ("new", file())],
        vec![("a", link(&absolute)), ("a", file())],
    ];
    for entries in streams {
        let mut stream = Vec::new();
        for (name, header) in [("tree", dir())].iter().chain(&entries) {
            write_bytes(&mut stream, name.as_bytes()).unwrap();
            header.write(&mut stream).unwrap();
        }
        stream.extend([0; 64]);
        let (target, root) = place();
        assert!(receive_tree(&root, &mut &stream[..], &TransferMeter::default()).is_err(), "{entries:?}");
        assert!(!absolute.exists() && !target.path().join("new").exists(), "{entries:?}");
    }
}

#[test]
fn cancelled_meter_stops_the_sender() {
    let ((_source, from), meter) = (small_tree(), TransferMeter::default());
    meter.cancel();
    assert!(send_tree(&from, &mut Vec::new(), &meter).is_err());
}
