//! Converts between lists of files and tar archives.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use rustix::fs::{FileType, major, minor};
use skep_image::archive::{ArchiveLimits, Budget, keeps_xattr};
use skep_image::header::{MemberAttributes, MemberKind};
use skep_image::layer::compression::{Compression, peek};
use skep_image::layer::stream::LimitedReader;
use skep_image::layer::tar_reader::TarReader;
use skep_image::{ArchiveRefusal, ImageError};
use skep_runtime::files::{NewMember, NewMemberKind};
use tokio_util::sync::CancellationToken;

use super::node::BUFFER_BYTES;
use super::{FileContent, FileKind, FileList, FileNode, path_of};
use crate::cancel::Cancellable;
use crate::error::Result;

const BLOCK_BYTES: u64 = 512;

/// Decompresses a stream. Returns whether it is a tar archive, and all its bytes.
pub(crate) fn sniff<'a>(input: impl Read + 'a) -> io::Result<(bool, impl Read + 'a)> {
    let (magic, input) = peek(input, Compression::MAGIC_BYTES)?;
    let plain = Compression::detect(&magic).decompress(BufReader::with_capacity(BUFFER_BYTES, input));
    let (block, plain) = peek(plain, BLOCK_BYTES)?;
    let is_archive = block.len() as u64 == BLOCK_BYTES && {
        let mut header = tar::Header::from_byte_slice(&block).clone();
        let stated = header.cksum().ok();
        header.set_cksum();
        stated == header.cksum().ok()
    };
    Ok((is_archive, LimitedReader::new(plain, ArchiveLimits::DEFAULT.image_bytes)))
}

/// Returns the members of an archive in their order, and writes their content to the file `pack`.
pub(crate) fn read_archive(input: impl Read, pack: &Path, cancel: &CancellationToken) -> Result<FileList> {
    let limits = ArchiveLimits::DEFAULT;
    let mut reader = TarReader::new(BufReader::with_capacity(BUFFER_BYTES, input));
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, Cancellable(File::create_new(pack)?, cancel));
    let (mut files, mut positions, mut budget) = (FileList::new(), BTreeMap::new(), Budget::new(&limits));
    let mut last = FileContent::whole(pack, 0);
    while let Some(member) = reader.next(&mut budget)? {
        let name = member.path.as_bytes();
        let refused = |refusal| ImageError::member(name, refusal);
        let MemberAttributes { uid, gid, mode, mtime, mut xattrs } = member.attributes;
        xattrs.retain(|(name, _)| keeps_xattr(name));
        let xattr_bytes: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        budget.spend_metadata(name.len() + xattr_bytes).map_err(refused)?;
        let (modified_s, modified_subsec_ns) = mtime.map_or((0, 0), |(seconds, rest)| (seconds, rest.into()));
        let with_kind =
            |kind| Arc::new(FileNode { kind, owner: (uid, gid), mode, modified_s, modified_subsec_ns, xattrs });
        let node = match member.kind {
            MemberKind::File => {
                last.offset += last.size_bytes;
                // The holes of a sparse file are not part of the stream, so they need their own limit.
                let mut content = LimitedReader::new(reader.content(), limits.image_bytes - last.offset);
                last.size_bytes = io::copy(&mut content, &mut output).map_err(ImageError::input)?;
                with_kind(FileKind::Regular(last.clone()))
            }
            MemberKind::Directory => with_kind(FileKind::Directory),
            MemberKind::Symlink(target) => with_kind(FileKind::Symlink(path_of(&target).to_owned())),
            MemberKind::Fifo => with_kind(FileKind::Special(FileType::Fifo, 0)),
            MemberKind::Device(device) => {
                let (kind, number) = device.node().map_err(refused)?;
                with_kind(FileKind::Special(kind, number))
            }
            MemberKind::HardLink(target) => {
                let position: usize = *positions.get(&target).ok_or_else(|| refused(ArchiveRefusal::BadLinkTarget))?;
                FileNode::link(&mut files[position].1)
            }
            MemberKind::OverlayWhiteout => continue,
        };
        files.push((path_of(name).to_owned(), node));
        positions.insert(member.path, files.len() - 1);
    }
    output.flush()?;
    Ok(files)
}

/// Writes files as an archive.
pub(crate) fn write_archive(files: &FileList, output: &mut dyn Write) -> io::Result<()> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
    let mut first_names = BTreeMap::new();
    // Most files of a context are in the same pack.
    let mut last: Option<(&Arc<Path>, File)> = None;
    for (path, node) in files {
        let name = path.as_os_str().as_bytes();
        let kind = match &node.kind {
            FileKind::Regular(content) => match content.inode.map(|inode| *first_names.entry(inode).or_insert(name)) {
                Some(first) if first != name => NewMemberKind::HardLink(first.to_vec()),
                _ => NewMemberKind::File(content.size_bytes),
            },
            FileKind::Directory => NewMemberKind::Directory,
            FileKind::Symlink(target) => NewMemberKind::Symlink(target.as_os_str().as_bytes().to_vec()),
            FileKind::Special(FileType::Fifo, _) => NewMemberKind::Fifo,
            FileKind::Special(FileType::CharacterDevice, id) => NewMemberKind::CharacterDevice(major(*id), minor(*id)),
            FileKind::Special(FileType::BlockDevice, id) => NewMemberKind::BlockDevice(major(*id), minor(*id)),
            FileKind::Special(..) => continue,
        };
        let content = node.content().filter(|_| matches!(kind, NewMemberKind::File(1..)));
        let name = if node.is_dir() { [name, b"/"].concat() } else { name.to_vec() };
        let ((uid, gid), xattrs) = (node.owner, node.xattrs.clone());
        output.write_all(
            &NewMember { name, kind, uid, gid, mode: node.mode, mtime_s: node.modified_s, xattrs }.encode(),
        )?;
        if let Some(content) = content {
            let size = content.size_bytes;
            let same = last.take().filter(|(path, _)| Arc::ptr_eq(path, &content.file));
            let file = same.map_or_else(|| File::open(&content.file), |(_, file)| Ok(file))?;
            let (_, file) = last.insert((&content.file, file));
            file.seek(SeekFrom::Start(content.offset))?;
            if io::copy(&mut file.take(size), &mut output)? != size {
                return Err(io::Error::other(format!(
                    "the stored copy of {path:?} is damaged; run skep builder prune"
                )));
            }
            io::copy(&mut io::repeat(0).take(size.next_multiple_of(BLOCK_BYTES) - size), &mut output)?;
        }
    }
    output.write_all(&[0; 1024])?;
    output.flush()
}

/// Calls `read` with the archive of `files`, which a second thread writes.
pub(crate) fn pipe_archive<T>(
    files: &FileList,
    cancel: &CancellationToken,
    read: impl FnOnce(&mut dyn Read) -> Result<T, ImageError>,
) -> Result<T> {
    let (mut reader, writer) = io::pipe()?;
    // A larger pipe only saves switches between the threads.
    let _ = rustix::pipe::fcntl_setpipe_size(&writer, 1 << 20);
    thread::scope(|scope| {
        let writing = scope.spawn(move || write_archive(files, &mut Cancellable(writer, cancel)));
        let result = read(&mut reader);
        drop(reader);
        match writing.join().expect("the writer does not panic") {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(result?),
        }
    })
}
