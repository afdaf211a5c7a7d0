//! Creates the image `skep/hello`. Its only program is the executable of Skep, so a new node can
//! run a container without a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use skep_common::disk::TempPath;
use tar::{EntryType, Header};

use crate::archive::Budget;
use crate::catalogue::{ExecutableStamp, LayerSize};
use crate::config::{ImageConfig, rfc3339};
use crate::digest::Digest;
use crate::document::{HistoryEntry, ImageDocument};
use crate::error::ImageError;
use crate::header::new_header;
use crate::layer::skeleton::SkeletonWriter;
use crate::layer::stream::CountingReader;
use crate::layer::unpack::{BUFFER_BYTES, unpack};
use crate::libraries::{self, LIBRARY_DIR};
use crate::store::directory::StagedPaths;

/// Name of the image.
pub(crate) const NAME: &str = "skep/hello:latest";

/// Path of the executable in the image.
const PROGRAM: &str = "skep";

/// Returns the file attributes that identify the executable. Does not read the file's content.
///
/// # Errors
/// If the executable does not exist.
pub(crate) fn stamp(executable: &Path) -> Result<ExecutableStamp, ImageError> {
    let stamped = fs::metadata(executable).and_then(|metadata| stamp_from(&metadata));
    stamped.map_err(|error| ImageError::disk("make skep/hello of", executable, error))
}

fn stamp_from(metadata: &fs::Metadata) -> io::Result<ExecutableStamp> {
    Ok(ExecutableStamp {
        size_bytes: metadata.size(),
        mtime_seconds: metadata.mtime(),
        mtime_nanoseconds: metadata.mtime_nsec(),
        inode: metadata.ino(),
        boot: fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned(),
    })
}

/// The parts of a new image `skep/hello`.
pub(crate) struct BuiltinContents {
    pub(crate) document: ImageDocument,
    pub(crate) size: LayerSize,
    pub(crate) stamp: ExecutableStamp,
}

/// Writes the layer of `skep/hello` to a temporary directory. Also writes the skeleton, which is
/// the data for rebuilding the layer's tar archive. The layer digest is computed as if the files
/// were in a tar archive. The same executable always gives the same image. If the filesystem
/// supports reflinks, the copied executable shares its disk blocks with the original.
///
/// # Errors
/// If the executable cannot be read, or if the disk is full.
pub(crate) fn build(executable: &Path, temp: &TempPath) -> Result<BuiltinContents, ImageError> {
    let directory = &temp.layer_dir();
    let failed = |error| ImageError::disk("make skep/hello of", executable, error);
    let mut source = File::open(executable).map_err(failed)?;
    let stamp = source.metadata().and_then(|metadata| stamp_from(&metadata)).map_err(failed)?;
    let mtime = u64::try_from(stamp.mtime_seconds).unwrap_or(0);
    let libraries = libraries::needed_by(executable).map_err(failed)?;
    let other_files = other_files(&libraries, mtime).map_err(failed)?;
    let limits = crate::archive::ArchiveLimits::DEFAULT;
    let unpacked = unpack(&other_files[..], directory, &mut Budget::new(&limits), None)?;
    let copied = copy_executable(&mut source, &directory.join(PROGRAM), mtime);
    let file_bytes =
        copied.map_err(|error| ImageError::disk("copy skep/hello to", directory, error))? + unpacked.size.file_bytes;
    let frame = ArchiveFrame::new(&other_files, &stamp, mtime).map_err(failed)?;
    let diff_id = frame.digest(executable, stamp.size_bytes).map_err(failed)?;
    let mut skeleton = SkeletonWriter::create(&temp.skeleton_dir())?;
    skeleton.add_bytes(&frame.head);
    skeleton.add_file(PROGRAM.as_bytes(), stamp.size_bytes);
    skeleton.add_bytes(&frame.tail);
    skeleton.finish()?;
    let size = LayerSize { file_bytes, tar_bytes: (frame.head.len() + frame.tail.len()) as u64 + stamp.size_bytes };
    let step = HistoryEntry { created: rfc3339(mtime), ..HistoryEntry::default() };
    Ok(BuiltinContents { document: ImageDocument::new(config(!libraries.is_empty()), diff_id, step), size, stamp })
}

fn config(has_libraries: bool) -> ImageConfig {
    let mut env = vec!["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/".to_owned()];
    if has_libraries {
        env.push(format!("LD_LIBRARY_PATH={LIBRARY_DIR}"));
    }
    ImageConfig {
        entrypoint: vec!["/skep".to_owned(), "hello".to_owned()],
        env,
        exposed_ports: vec!["80/tcp".to_owned()],
        ..ImageConfig::default()
    }
}

/// Returns a tar archive with all files of the image except the executable.
fn other_files(libraries: &BTreeMap<PathBuf, PathBuf>, mtime: u64) -> io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    let directories = [("./", 0o755), ("etc/", 0o755), ("tmp/", 0o1777)];
    for (path, mode) in directories {
        tar.append(&header(path, EntryType::Directory, mode, 0, mtime)?, io::empty())?;
    }
    let files = [
        ("etc/passwd", "root:x:0:0:root:/:/skep\nnobody:x:65534:65534:nobody:/:/skep\n"),
        ("etc/group", "root:x:0:\nnogroup:x:65534:\n"),
    ];
    for (path, text) in files {
        tar.append(&header(path, EntryType::Regular, 0o644, text.len() as u64, mtime)?, text.as_bytes())?;
    }
    let inside = |path: &Path| path.to_string_lossy().trim_start_matches('/').to_owned();
    let parents: BTreeSet<String> = libraries.keys().flat_map(|path| path.ancestors().skip(1)).map(inside).collect();
    for path in parents.iter().filter(|path| !path.is_empty()) {
        tar.append(&header(path, EntryType::Directory, 0o755, 0, mtime)?, io::empty())?;
    }
    for (path, source) in libraries {
        let content = fs::read(source)?;
        tar.append(&header(&inside(path), EntryType::Regular, 0o755, content.len() as u64, mtime)?, &content[..])?;
    }
    tar.into_inner()
}

fn header(path: &str, kind: EntryType, mode: u32, size: u64, mtime: u64) -> io::Result<Header> {
    let mut header = new_header(kind, mode, size, mtime);
    header.set_path(path)?;
    header.set_cksum();
    Ok(header)
}

/// Copies the executable. The copy is not synced to disk, because the image is rebuilt after each
/// reboot.
fn copy_executable(source: &mut File, to: &Path, mtime: u64) -> io::Result<u64> {
    let mut copy = File::create_new(to)?;
    let bytes = io::copy(source, &mut copy)?;
    copy.set_permissions(Permissions::from_mode(0o755))?;
    copy.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(mtime))?;
    Ok(bytes)
}

/// The bytes that surround the Skep executable in the layer's tar archive.
struct ArchiveFrame {
    head: Vec<u8>,
    tail: Vec<u8>,
}

impl ArchiveFrame {
    /// Builds the bytes before and after the executable. In the archive, `other_files` come first
    /// and the executable comes last.
    fn new(other_files: &[u8], stamp: &ExecutableStamp, mtime: u64) -> io::Result<Self> {
        const END_MARK: usize = 1024;
        let header = header(PROGRAM, EntryType::Regular, 0o755, stamp.size_bytes, mtime)?;
        let padding =
            usize::try_from(stamp.size_bytes.next_multiple_of(512) - stamp.size_bytes).expect("padding is below 512");
        let members = &other_files[..other_files.len() - END_MARK];
        Ok(Self { head: [members, header.as_bytes()].concat(), tail: vec![0; padding + END_MARK] })
    }

    fn digest(&self, executable: &Path, size: u64) -> io::Result<Digest> {
        let tar = self.head.chain(File::open(executable)?.take(size)).chain(&self.tail[..]);
        let mut hashed = BufReader::with_capacity(BUFFER_BYTES, CountingReader::new(tar, true));
        io::copy(&mut hashed, &mut io::sink())?;
        let (_, digest) = hashed.into_inner().finish()?;
        Ok(digest.expect("the reader was created with hashing"))
    }
}
