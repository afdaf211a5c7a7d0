//! Tests that a directory of an image is copied correctly to a new volume.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};

use rustix::fs::{XattrFlags, getxattr, makedev, setxattr};

use super::*;
use crate::files::copy_from_image;

#[test]
fn copied_directory_is_identical_to_the_original() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/data/gone", "").put("layer1/data/a", "old").put("layer2/data/a", "new");
    container.put("layer1/data/sub/deep/f", "").link("layer2/data/link", "/etc").link("layer2/var", "data");
    mknod(&container.path("layer2/data/gone"), FileType::CharacterDevice, 0);
    let source = |name: &str| container.path("layer2/data").join(name);
    fs::create_dir_all(source("sub")).unwrap();
    fs::hard_link(source("a"), source("sub/hard")).unwrap();
    mknod(&source("null"), FileType::CharacterDevice, makedev(1, 3));
    mknod(&source("pipe"), FileType::Fifo, 0);
    mknod(&source("socket"), FileType::Socket, 0);
    let sparse = fs::File::create(source("sparse")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&sparse, b"end", 50 << 20).unwrap();
    sparse.set_len(60 << 20).unwrap();
    setxattr(source("a"), "user.note", b"1", XattrFlags::empty()).unwrap();
    chown(source("a"), Some(70), Some(71)).unwrap();
    fs::set_permissions(source("a"), fs::Permissions::from_mode(0o6751)).unwrap();
    chown(source(""), Some(999), Some(998)).unwrap();
    fs::set_permissions(source(""), fs::Permissions::from_mode(0o2770)).unwrap();

    let target = container.path("volume");
    assert!(copy_from_image(&container.files.layers, "/var/", &target).unwrap());
    let copied = |name: &str| target.join(name);
    let mut names: Vec<_> = fs::read_dir(&target).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["a", "link", "null", "pipe", "socket", "sparse", "sub"]);
    assert_eq!(fs::read(copied("a")).unwrap(), b"new");
    assert_eq!(owner_and_mode(&target), (999, 998, 0o2770));
    assert_eq!(owner_and_mode(&copied("a")), (70, 71, 0o6751));
    assert_eq!(fs::metadata(copied("a")).unwrap().ino(), fs::metadata(copied("sub/hard")).unwrap().ino());
    assert_eq!(fs::metadata(copied("null")).unwrap().rdev(), makedev(1, 3));
    assert!(fs::symlink_metadata(copied("socket")).unwrap().file_type().is_socket());
    assert_eq!(fs::read_link(copied("link")).unwrap(), Path::new("/etc"));
    assert!(copied("sub/deep/f").exists());
    let sparse = fs::metadata(copied("sparse")).unwrap();
    assert!(sparse.len() == 60 << 20 && sparse.blocks() * 512 < 1 << 20, "holes stay holes");
    assert_eq!(&fs::read(copied("sparse")).unwrap()[50 << 20..][..4], b"end\0");
    let mut value = [0; 8];
    assert_eq!(getxattr(copied("a"), "user.note", &mut value), Ok(1));
    let times = [source("a"), copied("a")].map(|path| fs::metadata(path).unwrap().modified().unwrap());
    assert_eq!(times[0], times[1]);
}

#[test]
fn nothing_is_copied_if_the_image_lacks_the_directory() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/file", "");
    for path in ["/none", "/file"] {
        assert!(!copy_from_image(&container.files.layers, path, &container.path("volume")).unwrap());
    }
    container.put("volume/user", "").put("layer1/data/x", "");
    copy_from_image(&container.files.layers, "/data", &container.path("volume")).unwrap_err();
    assert!(!container.path("volume/x").exists(), "files of users are never mixed with those of the image");
}
