//! Finds the files that a dynamically linked executable needs to run. `cargo install` builds such an
//! executable, because it does not read the `.cargo/config.toml` of a repository.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory of the libraries in the image.
pub(crate) const LIBRARY_DIR: &str = "/lib";

/// The first bytes of a 64-bit little-endian executable. *Source:* elf(5).
const ELF_START: &[u8] = b"\x7fELF\x02\x01";

const FILE_HEADER_BYTES: usize = 64;
const PROGRAM_HEADER_BYTES: usize = 56;

/// Type of the program header that locates the path of the loader.
const PT_INTERP: u64 = 3;

/// Maximum length of the loader's path. The kernel refuses a longer one.
const PATH_BYTES_MAX: u64 = 4096;

/// Returns the loader and the libraries of an executable, as a map from the absolute path in the
/// image to the path on this machine. The map is empty for a static executable.
///
/// # Errors
/// If the executable cannot be read, or if the loader does not find a library.
pub(crate) fn needed_by(executable: &Path) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
    let Some(loader) = loader_of(&File::open(executable)?)? else { return Ok(BTreeMap::new()) };
    let output = Command::new(&loader).arg("--list").arg(executable).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    let listing = String::from_utf8_lossy(&output.stdout);
    Ok(listing.lines().filter_map(library).chain([(loader.clone(), loader)]).collect())
}

/// Reads a line such as `libc.so.6 => /usr/lib64/libc.so.6 (0x7f5e)`.
fn library(line: &str) -> Option<(PathBuf, PathBuf)> {
    let (name, path) = line.trim().rsplit_once(" (")?.0.split_once(" => ")?;
    Some((Path::new(LIBRARY_DIR).join(name), path.into()))
}

fn loader_of(executable: &File) -> io::Result<Option<PathBuf>> {
    let mut header = [0; FILE_HEADER_BYTES];
    if executable.read_exact_at(&mut header, 0).is_err() || !header.starts_with(ELF_START) {
        return Ok(None);
    }
    let (table_offset, count) = (number(&header[32..40]), number(&header[56..58]));
    let mut entry = [0; PROGRAM_HEADER_BYTES];
    for index in 0..count {
        executable.read_exact_at(&mut entry, table_offset.saturating_add(index * PROGRAM_HEADER_BYTES as u64))?;
        if number(&entry[..4]) == PT_INTERP {
            let mut path = vec![0; usize::try_from(number(&entry[32..40]).min(PATH_BYTES_MAX)).unwrap_or(0)];
            executable.read_exact_at(&mut path, number(&entry[8..16]))?;
            return Ok(Some(String::from_utf8_lossy(&path).trim_end_matches('\0').into()));
        }
    }
    Ok(None)
}

fn number(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}
