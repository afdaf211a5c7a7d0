//! Receives the context of a build through BuildKit's file transfer. The input is a list of packets,
//! each after one byte with its length.
//!
//! Properties: nothing outside the cache changes. Each file of an accepted context lies in one of the
//! context's folders, and is no larger than the input.

use std::collections::BTreeSet;
use std::path::{Component, PathBuf};

use bytes::Bytes;
use skep_builder::folder_archive;
use skep_docker::build::recorded_folder;

use super::sandbox::Sandbox;

pub(super) fn check(input: &[u8]) -> bool {
    let mut packets = Vec::new();
    let mut rest = input;
    while let Some((length, after)) = rest.split_first()
        && let Some((packet, after)) = after.split_at_checked(usize::from(*length))
    {
        packets.push(Bytes::copy_from_slice(packet));
        rest = after;
    }
    let sandbox = Sandbox::new();
    let cache = sandbox.path("data/builder");
    let archive =
        super::block_on(async { folder_archive(recorded_folder(packets), &cache, sandbox.store("data")).await });
    sandbox.assert_outside_is_unchanged();
    let Ok(archive) = archive else { return false };
    let mut folders = BTreeSet::from([PathBuf::new()]);
    for entry in tar::Archive::new(&archive[..]).entries().unwrap() {
        let entry = entry.unwrap();
        let path = entry.path().unwrap().into_owned();
        assert!(path.components().all(|part| matches!(part, Component::Normal(_))), "{path:?}");
        assert!(folders.contains(path.parent().unwrap()) && entry.size() <= input.len() as u64, "{path:?}");
        if entry.header().entry_type().is_dir() {
            folders.insert(path);
        }
    }
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let sized = |bytes: &[u8]| [&[u8::try_from(bytes.len()).unwrap()], bytes].concat();
    // A folder, a file with a time and an attribute, a hard link, and a symbolic link.
    let entries: [&[u8]; 4] = [
        b"\x0a\x01a\x10\xed\x83\x80\x80\x08",
        b"\x0a\x03a/b\x10\xa4\x03\x28\x03\x30\x01\x52\x0b\x0a\x06user.a\x12\x01b\xa0\x06\x01",
        b"\x0a\x01c\x3a\x03a/b",
        b"\x0a\x01d\x10\x80\x80\x80\x40\x3a\x05../..",
    ];
    // The end of the list, two parts of the file, its end, and the end of the transfer.
    let others: [&[u8]; 5] =
        [b"", b"\x08\x02\x18\x01\x22\x02ab", b"\x08\x02\x18\x01\x22\x01c", b"\x08\x02\x18\x01", b"\x08\x03"];
    let list = entries.map(|entry| sized(&[vec![0x12], sized(entry)].concat()));
    vec![[list.concat(), others.map(sized).concat()].concat()]
}
