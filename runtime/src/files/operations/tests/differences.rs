//! Tests `changes`, `write_layer` and `export`.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::time::{Duration, SystemTime};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use skep_image::{ImageConfig, ImageStore};

use super::*;
use crate::files::ChangeKind;

/// Returns a container whose writable layer changes some files of its image.
fn changed_container() -> Container {
    let mut container = Container::new();
    for file in ["dir/f", "dir/g", "own/x", "empty/gone", "usr/keep", "srv/keep", "tmp/keep", "same"] {
        container.put(&format!("layer1/{file}"), "1");
    }
    let upper = |name: &str| container.path("home/upper").join(name);
    for dir in ["dir", "empty", "srv", "tmp/new", "usr", "mnt/deep/bind"] {
        fs::create_dir_all(upper(dir)).unwrap();
    }
    for removed in ["dir/f", "own", "never-existed"] {
        mknod(&upper(removed), FileType::CharacterDevice, 0);
    }
    setxattr(upper("empty"), "trusted.overlay.opaque", b"y", XattrFlags::empty()).unwrap();
    fs::write(upper("empty/n"), "").unwrap();
    fs::set_permissions(upper("srv"), fs::Permissions::from_mode(0o700)).unwrap();
    fs::copy(container.path("layer1/same"), upper("same")).unwrap();
    let time = fs::metadata(container.path("layer1/same")).unwrap().modified().unwrap();
    fs::File::options().write(true).open(upper("same")).unwrap().set_modified(time).unwrap();
    fs::hard_link(upper("same"), upper("tmp/hard")).unwrap();
    fs::write(upper("tmp/new/file"), "").unwrap();
    container.mount("/mnt/deep/bind", "volume", MountAccess::Writable);
    container
}

#[test]
fn changed_files_are_listed_as_in_docker() {
    needs_root!();
    let container = changed_container();
    let changes = container.files.changes().unwrap();
    let letter = |kind| match kind {
        ChangeKind::Modified => 'C',
        ChangeKind::Added => 'A',
        ChangeKind::Deleted => 'D',
    };
    let lines: Vec<String> = changes.iter().map(|change| format!("{} {}", letter(change.kind), change.path)).collect();
    let expected = [
        "C /dir",
        "D /dir/f",
        "C /empty",
        "D /empty/gone",
        "A /empty/n",
        "D /own",
        "C /srv",
        "C /tmp",
        "A /tmp/hard",
        "A /tmp/new",
        "A /tmp/new/file",
    ];
    assert_eq!(lines, expected);
    assert!(Container::new().files.changes().unwrap().is_empty(), "a new container has no changes");
}

#[test]
fn committed_layer_omits_mount_points() {
    needs_root!();
    let container = changed_container();
    let mut archive = Vec::new();
    container.files.write_layer(&mut archive).unwrap();
    let expected = [
        "5 755 0:0 dir/",
        "0 600 0:0 dir/.wh.f",
        "5 755 0:0 empty/",
        "0 600 0:0 empty/.wh..wh..opq",
        "0 644 0:0 empty/n",
        "0 600 0:0 .wh.own",
        "0 644 0:0 same",
        "5 700 0:0 srv/",
        "5 755 0:0 tmp/",
        "1 644 0:0 tmp/hard -> same",
        "5 755 0:0 tmp/new/",
        "0 644 0:0 tmp/new/file",
    ];
    assert_eq!(listed(&archive), expected);
    let mut again = Vec::new();
    container.files.write_layer(&mut again).unwrap();
    assert!(again == archive, "the same files always give the same archive");

    // The image store must be able to import the archive.
    let store = ImageStore::open(&container.path("store"), Path::new("/unused")).unwrap();
    let image = store.import(&mut &archive[..], "", ImageConfig::default()).unwrap();
    let removed = fs::symlink_metadata(image.layers[0].join("dir/f")).unwrap();
    assert!(removed.file_type().is_char_device() && removed.rdev() == 0);
    let mut opaque = [0; 1];
    assert_eq!(getxattr(image.layers[0].join("empty"), "trusted.overlay.opaque", &mut opaque), Ok(1));
}

#[test]
fn file_with_the_whiteout_prefix_is_refused() {
    needs_root!();
    let container = Container::new();
    container.put("home/upper/a/.wh.b", "");
    let refused = container.files.write_layer(&mut Vec::new());
    assert_matches!(refused, Err(FilesError::NotForImages { path, .. }) if path == "/a/.wh.b");
}

#[test]
fn commit_refuses_overlayfs_redirect_and_metacopy_files() {
    needs_root!();
    for (file, attribute) in [("moved", "trusted.overlay.redirect"), ("moved/f", "trusted.overlay.metacopy")] {
        let container = Container::new();
        container.put("home/upper/moved/f", "");
        setxattr(container.path("home/upper").join(file), attribute, b"x", XattrFlags::empty()).unwrap();
        let refused = container.files.write_layer(&mut Vec::new());
        assert!(matches!(refused, Err(FilesError::NotForImages { .. })), "{file}");
    }
}

#[test]
fn export_contains_only_the_containers_own_files() {
    needs_root!();
    let mut container = Container::new();
    container.put("layer1/etc/os", "").put("layer1/bin/sh", "").put("home/upper/new", "").put("volume/v", "");
    chown(container.path("layer1/bin/sh"), Some(7), Some(8)).unwrap();
    mknod(&container.path("layer2/none"), FileType::CharacterDevice, 0);
    container.mount("/etc", "volume", MountAccess::Writable);
    let mut archive = Vec::new();
    container.files.export(&mut archive).unwrap();
    let expected = ["5 755 0:0 bin/", "0 644 7:8 bin/sh", "5 755 0:0 etc/", "0 644 0:0 etc/os", "0 644 0:0 new"];
    assert_eq!(listed(&archive), expected);
}

#[test]
fn hard_linked_file_is_counted_only_once_in_the_container_size() {
    let container = Container::new();
    assert_eq!(container.files.size_bytes().unwrap(), 0);
    container.put("home/upper/a", &"x".repeat(1000)).put("home/upper/d/b", &"x".repeat(7));
    for name in ["home/upper/c", "home/upper/d/e"] {
        fs::hard_link(container.path("home/upper/a"), container.path(name)).unwrap();
    }
    assert_eq!(container.files.size_bytes().unwrap(), 1007);
}

#[test]
fn export_fails_if_its_output_cannot_be_written() {
    needs_root!();
    struct Broken;
    impl Write for Broken {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let container = Container::new();
    assert_matches!(container.files.export(&mut Broken), Ok(()) | Err(FilesError::Output { .. }));
    container.put("layer1/f", "");
    assert_matches!(container.files.export(&mut Broken), Err(FilesError::Output { .. }));
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    fs::File::options().write(true).open(container.path("layer1/f")).unwrap().set_modified(long_ago).unwrap();
    assert_eq!(container.files.stat("/f").unwrap().modified_ns, 1_000_000_000);
}
