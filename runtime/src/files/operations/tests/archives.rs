//! Tests `stat`, `read` and `write`.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use tar::EntryType;

use super::*;

#[test]
fn link_is_followed_if_the_path_ends_with_a_slash() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/usr/lib/x", "12345").link("layer2/lib", "usr/lib").link("layer2/l2", "/lib/./x");
    container.link("layer2/dangling", "/none/../gone");
    let stat = |path: &str| container.files.stat(path).unwrap();
    let link = stat("/lib");
    assert_eq!((link.name.as_str(), link.mode & 0o170_000, link.link_target.as_str()), ("lib", 0o120_000, "/usr/lib"));
    let dir = stat("/lib/");
    assert_eq!((dir.mode & 0o170_000, dir.link_target.as_str()), (0o040_000, ""));
    assert_eq!((stat("lib/x").size_bytes, stat("l2").link_target.as_str()), (5, "/usr/lib/x"));
    assert_eq!(stat("/dangling").link_target, "/gone");
    assert_eq!(stat("/").name, "/");
    assert_matches!(container.files.stat("/lib/y"), Err(FilesError::NotFound { path }) if path == "/lib/y");
    assert_matches!(container.files.stat("/lib/x/"), Err(FilesError::File { .. }));
}

#[test]
fn symlinks_cannot_lead_out_of_the_container() {
    needs_root!();
    let container = Container::new();
    let outside = container.path("secret");
    container.put("secret", "of the machine").put("layer1/a", "").link("layer1/up", "../../../../../..");
    container.link("layer2/secret", outside.to_str().unwrap());
    let path = format!("/up{}", outside.display());
    assert_matches!(container.files.stat(&path), Err(FilesError::NotFound { .. }));
    assert_matches!(container.files.stat("/secret/"), Err(FilesError::NotFound { .. }));
    container.write("/up", &ArchiveBuilder::default().file("new", "x").end()).unwrap();
    assert_eq!(container.text("/new"), "x");
}

#[test]
fn archive_includes_the_files_of_volumes() {
    needs_root!();
    let mut container = Container::new();
    container.put("layer1/d/hidden", "").put("layer1/d/a", "old").put("layer2/d/a", "new").put("layer1/d/z/f", "");
    container.put("volume/v", "volume").link("layer2/d/link", "a");
    mknod(&container.path("layer2/d/hidden"), FileType::CharacterDevice, 0);
    fs::hard_link(container.path("layer2/d/a"), container.path("layer2/d/b")).unwrap();
    mknod(&container.path("layer2/d/pipe"), FileType::Fifo, 0);
    mknod(&container.path("layer2/d/socket"), FileType::Socket, 0);
    container.mount("/d/data", "volume", MountAccess::Writable);
    let expected = [
        "5 755 0:0 d/",
        "0 644 0:0 d/a",
        "1 644 0:0 d/b -> d/a",
        "5 755 0:0 d/data/",
        "0 644 0:0 d/data/v",
        "2 777 0:0 d/link -> a",
        "6 640 0:0 d/pipe",
        "5 755 0:0 d/z/",
        "0 644 0:0 d/z/f",
    ];
    assert_eq!(container.read("/d").unwrap(), expected);
    assert_eq!(container.read("/d/z/.").unwrap(), ["5 755 0:0 ./", "0 644 0:0 ./f"]);
    assert_eq!((container.text("/d/a"), container.text("/d/data/v")), ("new".to_owned(), "volume".to_owned()));
    assert!(!container.path("home").exists(), "reading changes nothing");
}

#[test]
fn new_files_get_the_attributes_from_the_archive() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/srv/old", "").put("layer1/srv/sub/kept", "");
    let archive = ArchiveBuilder::default()
        .dir("./")
        .dir("sub/")
        .file("/slash/x", "1")
        .file("old", "2")
        .add(EntryType::Link, "hard", "old", "")
        .link("link", "/etc")
        .end();
    container.write("/srv", &archive).unwrap();
    let upper = |name: &str| container.path("home/upper/srv").join(name);
    assert_eq!(owner_and_mode(&upper("")), (0, 0, 0o755), "the target itself does not change");
    assert_eq!(owner_and_mode(&upper("sub")), (1234, 1235, 0o750));
    assert_eq!(owner_and_mode(&upper("slash")), (0, 0, 0o755), "missing directories belong to root");
    assert_eq!(owner_and_mode(&upper("slash/x")), (1234, 1235, 0o4711));
    assert_eq!(fs::metadata(upper("sub")).unwrap().mtime(), 1_000_000_000);
    assert_eq!(fs::metadata(upper("hard")).unwrap().nlink(), 2);
    assert_eq!((container.text("/srv/old"), container.text("/srv/sub/kept")), ("2".to_owned(), String::new()));
}

#[test]
fn caller_can_choose_the_owner_of_unpacked_files() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/etc/passwd", "web:x:70:71::/:/bin/sh\n").put("layer1/etc/group", "web:x:71:\n");
    let archive = ArchiveBuilder::default().file("d/f", "").end();
    let write = |user: &str| {
        let options = WriteOptions { owner: Some(user.to_owned()), ..WriteOptions::default() };
        container.files.write("/", &mut &archive[..], &options)
    };
    write("web").unwrap();
    assert_eq!(owner_and_mode(&container.path("home/upper/d/f")), (70, 71, 0o4711));
    write("5:6").unwrap();
    assert_eq!(owner_and_mode(&container.path("home/upper/d/f")), (5, 6, 0o4711));
    assert_matches!(write("nobody"), Err(FilesError::UnknownUser(_)));
}

#[test]
fn caller_can_forbid_replacing_a_directory_with_a_file() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/dir/x", "").put("layer1/file", "");
    let options = WriteOptions { no_overwrite_dir_non_dir: true, owner: None };
    for archive in [ArchiveBuilder::default().file("dir", ""), ArchiveBuilder::default().dir("file")] {
        let archive = archive.end();
        let refused = container.files.write("/", &mut &archive[..], &options);
        assert_matches!(refused, Err(FilesError::Overwrite { .. }));
        container.write("/", &archive).unwrap();
    }
    assert_eq!(container.read("/dir").unwrap(), ["0 4711 1234:1235 dir"]);
    assert_eq!(container.read("/file").unwrap(), ["5 750 1234:1235 file/"]);
}

#[test]
fn write_fails_if_the_target_is_not_a_writable_directory() {
    needs_root!();
    let mut container = Container::new();
    container.put("layer1/file", "").link("layer1/dangling", "none");
    container.mount("/data", "volume", MountAccess::Writable);
    container.put("bind/x", "");
    container.mount("/mnt/ro", "bind", MountAccess::ReadOnly);
    let archive = ArchiveBuilder::default().file("f", "").end();
    assert_matches!(container.write("/file", &archive), Err(FilesError::NotDirectory { .. }));
    assert_matches!(container.write("/dangling", &archive), Err(FilesError::NotFound { .. }));
    assert_matches!(container.write("/mnt/ro", &archive), Err(FilesError::ReadOnly { what: "mount", .. }));
    let through = ArchiveBuilder::default().file("mnt/ro/f", "").end();
    container.write("/", &through).unwrap_err();
    container.files.is_read_only = true;
    assert_matches!(container.write("/", &archive), Err(FilesError::ReadOnly { what: "root filesystem", .. }));
    container.write("/data", &archive).unwrap();
    assert!(container.path("volume/f").exists() && !container.path("bind/f").exists());
}

#[test]
fn archive_cannot_write_outside_the_target_directory() {
    needs_root!();
    let container = Container::new();
    let outside = container.path("outside");
    fs::create_dir(&outside).unwrap();
    container.put("layer1/srv/x", "").put("layer1/etc/passwd", "root").link("layer1/srv/etc", "../etc");
    let target = outside.to_str().unwrap();
    let archives = [
        ArchiveBuilder::default().link("a", target).file("a/evil", ""),
        ArchiveBuilder::default().link("b", "../../../../../../../..").file("b/etc/passwd", ""),
        ArchiveBuilder::default().file("etc/passwd", ""),
        ArchiveBuilder::default().link("c", "/proc/self/root").file("c/evil", ""),
        ArchiveBuilder::default().file("../evil", ""),
        ArchiveBuilder::default().add(EntryType::Link, "d", "../../etc/passwd", ""),
        ArchiveBuilder::default().add(EntryType::Link, "e", &format!("{target}/../layer1/etc/passwd"), ""),
        ArchiveBuilder::default().add(EntryType::Block, "../sda", "", ""),
    ];
    for (number, archive) in archives.into_iter().enumerate() {
        // Ignore the result. Some archives are refused, and the others write below the target
        // directory.
        let _ = container.write("/srv", &archive.end());
        assert_eq!(container.text("/etc/passwd"), "root", "archive {number}");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "archive {number}");
        assert!(!container.path("home/upper/evil").exists() && !container.path("home/upper/sda").exists());
    }
    assert_eq!(fs::metadata(container.path("layer1/etc/passwd")).unwrap().nlink(), 1);
}

#[test]
fn devices_and_sparse_files_are_copied_into_a_container() {
    needs_root!();
    let container = Container::new();
    let records = "21 GNU.sparse.size=6\n22 GNU.sparse.map=3,2\n";
    let archive = ArchiveBuilder::default().add(EntryType::XHeader, "pax", "", records).file("f", "ab");
    container.write("/", &archive.add(EntryType::Block, "sda", "", "").end()).unwrap();
    assert_eq!(container.text("/f"), "\0\0\0ab\0");
    assert_eq!(container.read("/sda").unwrap(), ["4 4711 1234:1235 sda"]);
}

#[test]
fn damaged_archive_is_refused() {
    needs_root!();
    let container = Container::new();
    container.put("layer1/srv/x", "");
    container.write("/srv", b"").unwrap();
    container.write("/srv", &ArchiveBuilder::default().file("no-end", "1").0).unwrap();
    for archive in [&b"garbage"[..], &[7; 5000], &ArchiveBuilder::default().file("f", "12345").0[..514]] {
        assert!(matches!(container.write("/srv", archive), Err(FilesError::Archive(_))), "{archive:?}");
    }
}

/// The programs `xz` and `unpigz` of the container must not run: they can be malicious.
#[test]
fn decompression_does_not_run_programs_from_the_container() {
    needs_root!();
    let container = Container::new();
    for program in ["xz", "unpigz", "gzip", "unxz"] {
        container.put(&format!("layer1/usr/bin/{program}"), "#!/bin/sh\necho > /evil\n");
        let path = container.path(&format!("layer1/usr/bin/{program}"));
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let plain = ArchiveBuilder::default().file("f", "text").end();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let mut xz = lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(1)).unwrap();
    xz.write_all(&plain).unwrap();
    for (path, packed) in [("/usr", gzip.finish().unwrap()), ("/usr/bin", xz.finish().unwrap())] {
        container.write(path, &packed).unwrap();
        assert_eq!(container.text(&format!("{path}/f")), "text");
    }
    assert_matches!(container.files.stat("/evil"), Err(FilesError::NotFound { .. }));
}

#[test]
fn several_archives_can_be_unpacked_into_an_unsynced_layer() {
    needs_root!();
    let container = Container::new();
    container.put("home/upper/f", "1");
    fs::create_dir_all(container.path("home/work/work/incompat/volatile")).unwrap();
    for name in ["a", "b"] {
        container.write("/", &ArchiveBuilder::default().file(name, "").end()).unwrap();
    }
    assert!(container.path("home/work/work/incompat/volatile").exists(), "the layer is still volatile");
    assert_eq!(container.text("/f"), "1");
}
