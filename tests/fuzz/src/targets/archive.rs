//! Unpacks a tar archive: as an image (`import`), as saved images (`load`), or into a container
//! (`cp`). The first input byte selects the operation. It also selects whether the remaining input
//! is raw tar data or a text list of entries.
//!
//! The main property is that nothing outside the root changes. See `sandbox.rs` for the other
//! properties.

use std::fs;

use skep_image::ImageConfig;
use skep_runtime::files::{ContainerFiles, WriteOptions};
use tar::{EntryType, Header};

use super::sandbox::Sandbox;

const BLOCK_BYTES: usize = 512;

pub(super) fn check(input: &[u8]) -> bool {
    let [selector, rest @ ..] = input else { return false };
    let sandbox = Sandbox::new();
    let is_listed = selector.is_ascii_lowercase();
    let outside = sandbox.path("outside");
    let archive = if is_listed { from_lines(rest, outside.to_str().unwrap()) } else { with_checksums(rest) };
    if selector.eq_ignore_ascii_case(&b'c') {
        return copy_into_container(&sandbox, &archive);
    }
    let store = sandbox.store("data");
    let outcome = match selector {
        b'l' | b'L' => store.load(&mut &archive[..]).map(|loaded| loaded.images),
        _ => store.import(&mut &archive[..], "web", ImageConfig::default()).map(|image| vec![image]),
    };
    sandbox.check_store(&store, outcome)
}

fn copy_into_container(sandbox: &Sandbox, archive: &[u8]) -> bool {
    let [base, layer, home] = ["data/base", "data/layer", "data/home"].map(|name| sandbox.path(name));
    for dir in [&base, &layer.join("target")] {
        fs::create_dir_all(dir).unwrap();
    }
    std::os::unix::fs::symlink(sandbox.path("outside"), layer.join("target/out")).unwrap();
    let files = ContainerFiles { base, layers: vec![layer], home, ..ContainerFiles::default() };
    let is_written = files.write("/target", &mut &archive[..], &WriteOptions::default()).is_ok();
    sandbox.assert_outside_is_unchanged();
    // The archive must also stay inside the directory that the user has named.
    let changed = fs::read_dir(files.home.join("upper")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(changed.filter(|name| name != "target").count(), 0);
    is_written
}

/// Fixes all header checksums. Otherwise the tar reader would reject almost every mutated input.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut archive = bytes.to_vec();
    for block in archive.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        let mut header = Header::new_old();
        header.as_mut_bytes().copy_from_slice(block);
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    archive
}

/// Builds an archive from lines of the form `TYPE NAME VALUE`. `VALUE` is the link target or, for
/// other entries, the content. `@` stands for the path of a directory outside the root. With this
/// format, small mutations create new combinations of links and files.
fn from_lines(lines: &[u8], outside: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for line in String::from_utf8_lossy(lines).replace('@', outside).lines() {
        let mut words = line.splitn(3, ' ').map(str::as_bytes);
        let [kind, name, value] = [(); 3].map(|()| words.next().unwrap_or_default());
        let kind = EntryType::new(kind.first().copied().unwrap_or_default());
        let (link, content): (&[u8], Vec<u8>) = match kind {
            EntryType::Link | EntryType::Symlink => (value, Vec::new()),
            // A PAX record's length includes 5 extra bytes: three digits, a space and a newline.
            EntryType::XHeader => (b"", [format!("{:03} ", value.len() + 5).as_bytes(), value, b"\n"].concat()),
            _ => (b"", value.to_vec()),
        };
        let mut header = Header::new_gnu();
        let fields = header.as_old_mut();
        fields.name.iter_mut().zip(name).for_each(|(field, byte)| *field = *byte);
        fields.linkname.iter_mut().zip(link).for_each(|(field, byte)| *field = *byte);
        header.set_entry_type(kind);
        header.set_mode(0o4751);
        header.set_uid(7);
        header.set_gid(7);
        header.set_mtime(1);
        header.set_device_major(1).unwrap();
        header.set_device_minor(3).unwrap();
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, &content[..]).unwrap();
    }
    archive.into_inner().unwrap()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let files = "5 a/\n0 a/b text\n2 a/c b\n1 a/d a/b\n6 e\nx p path=a/long\n0 f x\nL n a/longer\n0 g y";
    let links = "2 l @\n2 m ../../../../outside\n2 s @/secret\n0 s new\n5 d/\n2 k d\n0 k/secret new";
    let whiteouts = "0 .wh.a\n0 b/.wh..wh..opq\n3 dev/null\n0 c 1\n0 c 2";
    let mut seeds = Vec::new();
    for (selector, lines) in [("i", files), ("i", links), ("i", whiteouts), ("c", files), ("c", links)] {
        seeds.push(format!("{selector}{lines}").into_bytes());
    }
    let archive = from_lines(files.as_bytes(), "");
    seeds.extend([b"I", b"C"].map(|selector| [&selector[..], &archive].concat()));
    seeds.push([b"L".to_vec(), super::manifest::saved_image()].concat());
    seeds.extend(COMPRESSED.map(|hex| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        std::iter::once(b'I').chain((0..hex.len()).step_by(2).map(byte)).collect()
    }));
    seeds
}

/// An archive with one small file, compressed with gzip, zstd, xz and bzip2.
const COMPRESSED: [&str; 4] = [
    "1f8b08000000000002034b64a03d300002331313300d04e834109820b141e2668606460c0a0674701b436971496211d04a8691094a52\
     2b4a1846c1281805a360148c380000595d055500080000",
    "28b52ffd04583d020044026100303030303634343030303030303631303200203000000075737461720030746578740c0063811f0626\
     2820250152184c20de489177ccb4a132f8590c8063e5323f012cfdb34103",
    "fd377a585a000004e6d6b446020021010c0000008f98419ce007ff003b5d003080335018688982eda78069fada6e790ca71d9c12c3aa\
     0d8565da04fb0c191ac8ac3796669816d6cd341c3a93a1101285647948fb933cdef65d0000003b0d6aef490d24a20001578010000000\
     9f0b2133b1c467fb020000000004595a",
    "425a68313141592653593895ad7100002b5b80c980400075000000e2001e400808200054348d0000f48244a1a69a66a6817a19f91aa4\
     3695b37a8ed5a0860f9814311308c692f795588191af12c5a889f1772453850903895ad710",
];
