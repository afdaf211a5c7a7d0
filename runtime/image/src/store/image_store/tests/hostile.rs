//! Tests with forbidden, damaged and oversized archives. The store must refuse them and leave no
//! files behind.

use std::assert_matches;

use super::*;

fn small() -> ArchiveLimits {
    ArchiveLimits {
        layer_bytes: 1 << 20,
        image_bytes: 2 << 20,
        members: 50,
        metadata_bytes: 10_000,
        json_bytes: 1_000,
        json_total_bytes: 5_000,
        layers: 3,
    }
}

/// Imports an archive that must be refused, and checks that no files are left. Returns the reason
/// for the refusal.
fn refusal(tar: &[u8]) -> ArchiveRefusal {
    let fixture = Fixture::with(small());
    let error = fixture.import(tar, "web").unwrap_err();
    assert!(fixture.store.list().is_empty());
    assert_eq!((fixture.count("layers"), fixture.count("tmp"), fixture.count("configs")), (0, 0, 0));
    assert!(!fixture.directory.path().join("escaped").exists());
    match error {
        ImageError::Member { refusal, .. } | ImageError::Archive { refusal } => refusal,
        other => panic!("{other}"),
    }
}

#[test]
fn archive_with_a_member_outside_the_root_is_refused() {
    let table: [(&str, Tar, ArchiveRefusal); 6] = [
        ("climbing", Tar::new().file("a/../../escaped", b"x"), ArchiveRefusal::AboveRoot),
        ("pax path", Tar::new().pax("path", b"../escaped").file("a", b"x"), ArchiveRefusal::AboveRoot),
        ("hard link out", Tar::new().hard_link("a", "../program"), ArchiveRefusal::LinkOutOfRoot),
        ("hard link to a file of the machine", Tar::new().hard_link("a", "/etc/passwd"), ArchiveRefusal::BadLinkTarget),
        (
            "hard link through a symlink to a file of the machine",
            Tar::new().link("a", "/etc").hard_link("b", "a/passwd"),
            ArchiveRefusal::BadLinkTarget,
        ),
        ("through a file", Tar::new().file("a", b"x").file("a/b", b"x"), ArchiveRefusal::ParentNotDirectory),
    ];
    for (what, tar, expected) in table {
        assert_eq!(refusal(&tar.finish()), expected, "{what}");
    }
}

#[test]
fn archive_with_a_forbidden_member_is_refused() {
    let table: [(&str, Tar, ArchiveRefusal); 10] = [
        (
            "attribute without a name",
            Tar::new().pax("SCHILY.xattr.user.", b"v").file("a", b""),
            ArchiveRefusal::BadXattr,
        ),
        ("highest owner id", Tar::new().owned("a", b"", 0o644, (u64::from(u32::MAX), 0)), ArchiveRefusal::OutOfRange),
        ("major number with 13 bits", Tar::new().node("a", b'3', 1 << 12, 1), ArchiveRefusal::ForbiddenDevice),
        ("minor number with 21 bits", Tar::new().node("a", b'4', 8, 1 << 20), ArchiveRefusal::ForbiddenDevice),
        ("hard link to nothing", Tar::new().hard_link("a", "b"), ArchiveRefusal::BadLinkTarget),
        (
            "hard link to a directory",
            Tar::new().directory("b/", 0o755).hard_link("a", "b"),
            ArchiveRefusal::BadLinkTarget,
        ),
        ("sparse file without a map", Tar::new().member(b"a", b'S', b"", |_| ()), ArchiveRefusal::BadSparseMap),
        ("whiteout of the parent", Tar::new().file("a/.wh...", b""), ArchiveRefusal::BadPath),
        ("file in place of the root", Tar::new().file(".", b""), ArchiveRefusal::BadPath),
        (
            "owner id with more than 32 bits",
            Tar::new().owned("a", b"", 0o644, (1 << 33, 0)),
            ArchiveRefusal::OutOfRange,
        ),
    ];
    for (what, tar, expected) in table {
        assert_eq!(refusal(&tar.finish()), expected, "{what}");
    }
}

#[test]
fn symbolic_links_are_resolved_within_the_layer() {
    let fixture = Fixture::new();
    let outside = fixture.directory.path().join("outside");
    fs::create_dir(&outside).unwrap();
    let outside = outside.to_str().unwrap();
    let tar = Tar::new().link("a", outside).file("a/escaped", b"x").link("b", "c").link("c", "/d/./e/..");
    let tar = tar
        .link("up", "../../../..")
        .file("up/up/at-the-root", b"x")
        .file("b/through-two", b"x")
        .directory("b/dir/", 0o700)
        .hard_link("b/dir/again", "b/through-two");
    let layer = fixture.import(&tar.finish(), "web").unwrap().layers[0].clone();
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0, "nothing was written outside the layer");
    assert!(layer.join(&outside[1..]).join("escaped").is_file());
    assert!(layer.join("at-the-root").is_file());
    assert!(layer.join("d/through-two").is_file() && layer.join("d/dir/again").is_file());
    assert_eq!(fs::metadata(layer.join("d/dir")).unwrap().permissions().mode() & 0o7777, 0o700);
    let endless = Tar::new().link("a", "b").link("b", "a").file("a/x", b"x").finish();
    assert_matches!(refusal(&endless), ArchiveRefusal::TooManyLinks(_));
}

#[test]
fn image_import_replaces_thousands_of_directories_quickly() {
    let limits = ArchiveLimits {
        members: 1_000_000,
        metadata_bytes: 64 << 20,
        layer_bytes: 1 << 30,
        image_bytes: 1 << 30,
        ..small()
    };
    let fixture = Fixture::with(limits);
    let tar = (0..3_000).fold(Tar::new(), |tar, number| tar.directory(&format!("d{number}/"), 0o755));
    let tar = (0..3_000).fold(tar, |tar, number| match number % 2 {
        0 => tar.file("x", b""),
        _ => tar.directory("x/", 0o755),
    });
    let layer = fixture.import(&tar.finish(), "web").unwrap().layers[0].clone();
    assert_eq!(fs::read_dir(layer).unwrap().count(), 3_001);
}

#[test]
fn damaged_archives_are_refused() {
    let whole = Tar::new().file("a", &[1; 2_000]).finish();
    assert_eq!(refusal(&whole[..1_000]), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&whole[..300]), ArchiveRefusal::Truncated);
    assert_eq!(refusal(b""), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&Tar::new().file("a", b"a").cut()), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&archives::gzip(&whole)[..60]), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&[b'x'; 2_000]), ArchiveRefusal::BadHeader);
    let record = Tar::new().member(b"pax", b'x', b"99 path=a\n", |_| ()).file("a", b"").finish();
    assert_eq!(refusal(&record), ArchiveRefusal::BadExtension);
    let endless = (0..9).fold(Tar::new(), |tar, _| tar.pax("path", b"a")).file("a", b"").finish();
    assert_eq!(refusal(&endless), ArchiveRefusal::BadExtension);
}

#[test]
fn sparse_file_with_a_wrong_map_is_refused() {
    let sparse = |size: &str, map: &str| {
        let tar = Tar::new().pax("GNU.sparse.size", size.as_bytes()).pax("GNU.sparse.map", map.as_bytes());
        refusal(&tar.file("a", b"data").finish())
    };
    for map in ["0,3", "0,5", "8,4", "4,2,5,2", "4,2,0,2", "0,4,5", "18446744073709551615,4"] {
        assert_eq!(sparse("10", map), ArchiveRefusal::BadSparseMap, "{map}");
    }
    assert_eq!(sparse("9223372036854775807", "0,4"), ArchiveRefusal::OutOfRange);
    let endless = Tar::new().pax("GNU.sparse.major", b"1").file("a", b"18446744073709551615\n0\n").finish();
    assert_eq!(refusal(&endless), ArchiveRefusal::BadSparseMap);
}

#[test]
fn corrupt_compressed_archives_are_refused() {
    let fixture = Fixture::new();
    let tar = Tar::new().file("a", &[1; 2_000]).finish();
    for packed in [archives::gzip(&tar), archives::zstd(&tar), archives::xz(&tar), archives::bzip2(&tar)] {
        let mut damaged = packed.clone();
        let at = damaged.len() - 6;
        damaged[at] ^= 0x55;
        assert!(fixture.import(&damaged, "web").is_err());
    }
    assert_eq!((fixture.count("layers"), fixture.count("tmp")), (0, 0));
}

#[test]
fn archive_that_exceeds_a_size_limit_is_refused() {
    let limits = small();
    let zeros = vec![0; 900 << 10];
    let bomb = archives::gzip(&Tar::new().file("a", &zeros).file("b", &zeros).finish());
    assert_eq!(refusal(&bomb), ArchiveRefusal::TooManyBytes(limits.layer_bytes));
    let noise = Tar::new().file("a", &zeros).file("b", &zeros).finish();
    assert_eq!(refusal(&noise), ArchiveRefusal::TooManyBytes(limits.layer_bytes));
    let absurd = Tar::new().member(b"a", b'0', b"", |header| header.set_size(1 << 50)).finish();
    assert_eq!(refusal(&absurd), ArchiveRefusal::TooManyBytes(limits.layer_bytes));
    let largest = Tar::new().pax("size", b"18446744073709551615").file("a", b"").finish();
    assert_matches!(refusal(&largest), ArchiveRefusal::TooManyBytes(_) | ArchiveRefusal::OutOfRange);
    let extension = Tar::new().member(b"pax", b'x', b"", |header| header.set_size(1 << 30)).finish();
    assert_eq!(refusal(&extension), ArchiveRefusal::BadExtension);
}

#[test]
fn archive_with_too_many_members_is_refused() {
    let limits = small();
    let many = (0..60).fold(Tar::new(), |tar, number| tar.file(&number.to_string(), b""));
    assert_eq!(refusal(&many.finish()), ArchiveRefusal::TooManyMembers(limits.members));
    let implied = Tar::new().file(&format!("{}x", "d/".repeat(49)), b"").file(&format!("{}x", "e/".repeat(49)), b"");
    assert_eq!(refusal(&implied.finish()), ArchiveRefusal::TooManyMembers(limits.members));
    let deep = Tar::new().pax("path", "d/".repeat(1_000).as_bytes()).file("a", b"");
    assert_eq!(refusal(&deep.finish()), ArchiveRefusal::BadPath);
}

#[test]
fn archive_with_too_much_metadata_is_refused() {
    let limits = small();
    let value = [b'v'; 3_000];
    let heavy = (0..4).fold(Tar::new(), |tar, number| {
        tar.pax("SCHILY.xattr.user.heavy", &value).directory(&format!("{number}/"), 0o755)
    });
    assert_eq!(refusal(&heavy.finish()), ArchiveRefusal::TooMuchMetadata(limits.metadata_bytes));
    let again = (0..4).fold(Tar::new(), |tar, _| tar.pax("SCHILY.xattr.user.heavy", &value).directory("a/", 0o755));
    assert_eq!(refusal(&again.finish()), ArchiveRefusal::TooMuchMetadata(limits.metadata_bytes));
    let fixture = Fixture::with(limits.clone());
    let links = (0..4).fold(Tar::new(), |tar, number| {
        tar.pax("linkpath", "l/".repeat(1_500).as_bytes()).link(&number.to_string(), "x")
    });
    let error = fixture.store.load(&mut &links.finish()[..]).unwrap_err();
    assert!(matches!(error, ImageError::Member { refusal: ArchiveRefusal::TooMuchMetadata(10_000), .. }), "{error}");
}

#[test]
fn refused_layers_count_towards_the_image_size_limit() {
    let limits = small();
    let fixture = Fixture::with(limits.clone());
    let bad = Tar::new().file("a", &vec![1; 900 << 10]).file("../x", b"").finish();
    let store = &fixture.store;
    let mut budget = Budget::new(&limits);
    for _ in 0..2 {
        assert!(store.stage(&bad[..], &mut budget).is_err());
    }
    assert!(budget.layer_bytes() < limits.image_bytes - (1_800 << 10), "{}", budget.layer_bytes());
}

#[test]
fn large_json_documents_are_refused() {
    let fixture = Fixture::with(small());
    let large = format!("[{}]", " ".repeat(2_000));
    let tar = Tar::new().file("manifest.json", large.as_bytes()).finish();
    let error = fixture.store.load(&mut &tar[..]).unwrap_err();
    assert!(matches!(error, ImageError::Member { refusal: ArchiveRefusal::TooMuchMetadata(1_000), .. }), "{error}");
}

#[test]
fn image_import_keeps_file_names_with_invalid_utf8() {
    let fixture = Fixture::new();
    let tar = Tar::new().member(b"a\xff\xfe", b'0', b"x", |_| ()).finish();
    let layer = fixture.import(&tar, "web").unwrap().layers[0].clone();
    let names: Vec<_> =
        fs::read_dir(layer).unwrap().map(|entry| entry.unwrap().file_name().into_encoded_bytes()).collect();
    assert_eq!(names, [b"a\xff\xfe"]);
}

#[test]
fn failed_import_on_a_full_disk_removes_its_files() {
    let Some(()) = root_or_skip("only root can mount a small filesystem") else { return };
    let directory = TempDir::new().unwrap();
    let mounted = SmallDisk::new(directory.path());
    let store = ImageStore::open(directory.path(), Path::new("/nonexistent")).unwrap();
    let tar = Tar::new().file("a", &vec![7; 4 << 20]).finish();
    let error = store.import(&mut &tar[..], "web", ImageConfig::default()).unwrap_err();
    assert!(matches!(error, ImageError::NoSpace { .. }), "{error}");
    assert_eq!(fs::read_dir(directory.path().join("images/tmp")).unwrap().count(), 0);
    let small = Tar::new().file("a", b"a").finish();
    store.import(&mut &small[..], "web", ImageConfig::default()).unwrap();
    drop(mounted);
}

/// A mounted filesystem of 1 MiB. It is unmounted when this value is dropped.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn new(path: &'a Path) -> Self {
        let options = c"size=1m";
        rustix::mount::mount("skep-image-test", path, "tmpfs", rustix::mount::MountFlags::empty(), options).unwrap();
        Self(path)
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        rustix::mount::unmount(self.0, rustix::mount::UnmountFlags::DETACH).unwrap();
    }
}
