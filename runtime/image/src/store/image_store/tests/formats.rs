//! Tests the rarer forms of archives and compressed streams that common tools write.

use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;
use crate::layer::tar_reader::TarReader;

/// Imports an archive, checks that the store reproduces its bytes, and returns the layer.
fn import_exactly(fixture: &Fixture, tar: &[u8]) -> PathBuf {
    let image = fixture.import(tar, "web").unwrap();
    let mut rebuilt = Vec::new();
    let mut archive = fixture.store.layer_archive(&fixture.store.catalogue(), &Digest::of(tar)).unwrap();
    archive.read_to_end(&mut rebuilt).unwrap();
    assert!(rebuilt == tar);
    image.layers[0].clone()
}

fn refusal(packed: &[u8]) -> ArchiveRefusal {
    match Fixture::new().import(packed, "web") {
        Err(ImageError::Archive { refusal }) => refusal,
        other => panic!("{other:?}"),
    }
}

/// Returns a zstd frame with a window of 2^`window_log` bytes. The content is `raw`, followed by
/// `zero_blocks` times 128 KiB of zeros. *Source:* RFC 8878.
fn zstd_frame(window_log: u8, raw: &[u8], zero_blocks: usize) -> Vec<u8> {
    let block = |size: usize, flags: usize| ((size << 3) | flags).to_le_bytes()[..3].to_vec();
    let zeros = [block(128 << 10, 2), vec![0]].concat().repeat(zero_blocks);
    let header = vec![0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
    [header, block(raw.len(), 0), raw.to_vec(), zeros, block(0, 1)].concat()
}

#[test]
fn sparse_files_of_gnu_tar_keep_their_content_and_their_holes() {
    let source = TempDir::new().unwrap();
    let file = fs::File::create(source.path().join("f")).unwrap();
    (1..=60).for_each(|number| file.write_all_at(b"data", number * 65_536).unwrap());
    file.set_len(5 << 20).unwrap();
    fs::write(source.path().join("next"), "next").unwrap();
    let content = fs::read(source.path().join("f")).unwrap();
    for format in ["--format=gnu", "--sparse-version=0.0", "--sparse-version=0.1", "--sparse-version=1.0"] {
        let mut command = Command::new("tar");
        command.args(["-cSf-", "--format=posix", format, "f", "next"]).current_dir(source.path());
        let tar = command.output().unwrap().stdout;
        assert!((1..1 << 20).contains(&tar.len()), "{format} gives a sparse archive");
        // The holes do not count towards the limit.
        let fixture = Fixture::with(ArchiveLimits { layer_bytes: 1 << 20, ..ArchiveLimits::DEFAULT });
        let layer = import_exactly(&fixture, &tar);
        assert!(fs::read(layer.join("f")).unwrap() == content, "{format}");
        assert!(fs::metadata(layer.join("f")).unwrap().blocks() * 512 < 1 << 20, "{format}");
        assert_eq!(fs::read(layer.join("next")).unwrap(), b"next");
        let (mut reader, mut read) = (TarReader::new(&tar[..]), Vec::new());
        reader.next(&mut Budget::new(&ArchiveLimits::DEFAULT)).unwrap();
        reader.content().read_to_end(&mut read).unwrap();
        assert!(read == content, "{format}");
    }
}

#[test]
fn archive_may_end_with_the_last_byte_of_a_file() {
    let tar = Tar::new().file("a", b"hello").finish();
    let fixture = Fixture::new();
    assert_eq!(fs::read(import_exactly(&fixture, &tar[..517]).join("a")).unwrap(), b"hello");
    assert_eq!(refusal(&tar[..516]), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&tar[..518]), ArchiveRefusal::Truncated);
    assert_eq!(refusal(&Tar::new().pax("path", b"a").cut()[..521]), ArchiveRefusal::Truncated);
}

#[test]
fn devices_outside_the_dev_directory_are_imported() {
    let Some(()) = root_or_skip("only root can create devices") else { return };
    let tar = Tar::new().node("jail/loop0", b'4', 7, 0).node("dev/a", b'3', 4, 1).hard_link("dev/b", "dev/a");
    let fixture = Fixture::new();
    let node = fs::metadata(import_exactly(&fixture, &tar.finish()).join("jail/loop0")).unwrap();
    assert!(node.file_type().is_block_device() && node.rdev() == 0x700);
}

#[test]
fn every_zstd_frame_has_the_same_window_limit() {
    let tar = Tar::new().member(b"a", b'0', b"", |header| header.set_size(256 << 10)).cut();
    let joined = |first, second| [zstd_frame(first, &tar, 1), zstd_frame(second, b"", 2)].concat();
    for (first, second) in [(27, 27), (20, 29), (29, 20)] {
        assert_eq!(Fixture::new().import(&joined(first, second), "web").unwrap().size_bytes, 256 << 10);
    }
    for (first, second) in [(31, 20), (20, 30)] {
        assert_eq!(refusal(&joined(first, second)), ArchiveRefusal::WindowTooLarge(512));
    }
}

#[test]
fn cut_or_damaged_zstd_frame_is_refused() {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.write_all(&Tar::new().file("a", b"a").finish()).unwrap();
    let mut packed = encoder.finish().unwrap();
    assert_eq!(Fixture::new().import(&packed, "web").unwrap().size_bytes, 1);
    assert_eq!(refusal(&packed[..packed.len() - 1]), ArchiveRefusal::Truncated);
    *packed.last_mut().unwrap() ^= 1;
    assert!(Fixture::new().import(&packed, "web").is_err());
}

#[test]
fn xz_dictionary_has_the_limit_of_a_zstd_window() {
    let with_dictionary = |log: u8| {
        // The header of the first block follows the 12 bytes of the stream's header.
        let mut packed = archives::xz(&Tar::new().file("a", b"a").finish());
        let end = 12 + 4 * usize::from(packed[12]);
        let filter = 12 + packed[12..end].windows(2).position(|bytes| bytes == [0x21, 1]).unwrap();
        packed[filter + 2] = (log - 12) * 2;
        let mut checksum = flate2::Crc::new();
        checksum.update(&packed[12..end]);
        packed[end..end + 4].copy_from_slice(&checksum.sum().to_le_bytes());
        packed
    };
    assert_eq!(Fixture::new().import(&with_dictionary(29), "web").unwrap().size_bytes, 1);
    assert_eq!(refusal(&with_dictionary(30)), ArchiveRefusal::WindowTooLarge(512));
}

#[test]
fn zeros_may_follow_a_compressed_stream() {
    let (fixture, tar) = (Fixture::new(), Tar::new().file("a", b"a").finish());
    for packed in [archives::gzip(&tar), archives::zstd(&tar), archives::xz(&tar), archives::bzip2(&tar)] {
        let image = fixture.import(&[&packed[..], &[0; 1_000]].concat(), "web").unwrap();
        assert!(image.layers[0].ends_with(Digest::of(&tar).hex()));
        assert!(fixture.import(&[&packed[..], b"other bytes at the end"].concat(), "web").is_err());
    }
}
