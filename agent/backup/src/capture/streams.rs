//! Stores the sources whose entries come in any order: tar archives and named files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::makedev;
use tar::{Archive, Entry, EntryType, Header};

use super::NamedFile;
use super::catalog::{CatalogWriter, FileContent, FileVersion};
use super::direct::bypass_cache;
use super::scratch::{ScratchFile, WorkFolder, scratch_error};
use super::upload::{LARGE_PIECE_BYTES, SMALL_PIECE_BYTES, Uploader, piece_bytes, too_deep};
use super::walk::{WalkStep, node_of, walk};
use crate::error::{RepoError, Result};
use crate::format::{DEPTH_MAX, JsonTime, ROOT_NAME, TreeNode, TreeNodeKind, Xattr, is_zero};

/// No filesystem could restore a longer name.
const NAME_BYTES_MAX: usize = 255;
const TAR_BLOCK: usize = 512;
/// An archive is refused if fewer of its files exist in the volume. It is then a dump, or has a wrong root.
const FOUND_PERCENT_MIN: u64 = 25;

pub(super) fn store_files(uploader: &mut Uploader, work: &WorkFolder, files: Vec<NamedFile>) -> Result<()> {
    let mut catalog = CatalogWriter::new(work)?;
    uploader.hasher = Some(catalog.hasher);
    let folder = |_: &Path| TreeNode::new(TreeNodeKind::Dir, 0o700, JsonTime::default());
    let mut sorter = EntrySorter::new(work, &folder)?;
    for NamedFile { name, immutable, open } in files {
        let failed = |error| RepoError::file("read", name.as_ref(), error);
        let version = FileVersion::of_immutable(&name);
        let piece_bytes = if immutable { LARGE_PIECE_BYTES } else { SMALL_PIECE_BYTES };
        let content = match catalog.unchanged(version).filter(|content| immutable && uploader.has(&content.ids)) {
            Some(content) => content,
            None => open().and_then(|mut input| uploader.store_stream(&mut input, piece_bytes)).map_err(failed)?,
        };
        if immutable {
            catalog.add(version, &content).map_err(scratch_error)?;
        }
        let mut node = TreeNode::new(TreeNodeKind::File, 0o600, JsonTime::default());
        content.move_into(&mut node);
        relative(name.as_bytes()).and_then(|path| sorter.add(&path, &node)).map_err(failed)?;
        uploader.job.count_file();
    }
    catalog.finish()?;
    sorter.store(uploader).map_err(scratch_error)
}

pub(super) fn store_tar(
    uploader: &mut Uploader,
    work: &WorkFolder,
    stream: Box<dyn Read + Send>,
    volume: &Path,
    below: &Path,
) -> Result<()> {
    let failed = |error| RepoError::local("read the tar archive", error);
    let root = fs::metadata(volume.join("")).map_err(|error| RepoError::file("read", volume, error))?;
    let folder = |path: &Path| {
        node_of(fs::symlink_metadata(volume.join(path)).ok().as_ref().filter(|found| found.is_dir()).unwrap_or(&root))
    };
    let below = relative(below.as_os_str().as_bytes()).map_err(failed)?;
    let place = volume.join(&below);
    let mut reader = TarReader { uploader, sorter: EntrySorter::new(work, &folder)?, below, position: 0 };
    if !reader.read(&mut BufReader::new(stream), &place).map_err(failed)? {
        return Err(RepoError::invalid(format!(
            "the tar archive has few or none of the files in {}, so it cannot replace them; its paths must start in that folder",
            place.display()
        )));
    }
    if reader.below != Path::new("") {
        reader.add_surroundings(volume)?;
    }
    reader.sorter.store(reader.uploader).map_err(scratch_error)
}

struct TarReader<'a> {
    uploader: &'a mut Uploader,
    sorter: EntrySorter<'a>,
    below: PathBuf,
    /// The size of the files so far.
    position: u64,
}

impl TarReader<'_> {
    /// Reads the whole archive. Returns whether it looks like a copy of the directory `place`.
    fn read(&mut self, input: &mut dyn BufRead, place: &Path) -> io::Result<bool> {
        let mut files = 0;
        let mut found = 0;
        // The parser's own error would print the data.
        let mut first = Vec::new();
        input.take(TAR_BLOCK as u64).read_to_end(&mut first)?;
        if !is_zero(&first) && (first.len() < TAR_BLOCK || Header::from_byte_slice(&first).cksum().is_err()) {
            return Err(io::Error::other("the output is not in the tar format, or is compressed"));
        }
        for entry in Archive::new(first.chain(&mut *input)).entries()? {
            self.uploader.job.check()?;
            let mut entry = entry?;
            if entry.header().entry_type() != EntryType::XGlobalHeader {
                let path = relative(&entry.path_bytes())?;
                if !entry.header().entry_type().is_dir() {
                    files += 1;
                    found += u64::from(place.join(&path).symlink_metadata().is_ok());
                }
                self.add(&mut entry, &self.below.join(path))?;
            }
        }
        // An archive ends with two blocks of zeros, and the parser has taken the first.
        let mut zeros = 0;
        while let rest @ [_, ..] = input.fill_buf()? {
            self.uploader.job.check()?;
            if !is_zero(rest) {
                return Err(io::Error::other("other data follows its end; the command must print one archive only"));
            }
            let length = rest.len();
            zeros += length;
            input.consume(length);
        }
        if zeros < TAR_BLOCK {
            return Err(io::Error::other("it is empty or ends early"));
        }
        Ok(if files == 0 { !has_files(place)? } else { found * 100 >= files * FOUND_PERCENT_MIN })
    }

    /// Adds the entries of the volume that lie outside the archive's folder, without a pause.
    fn add_surroundings(&mut self, volume: &Path) -> Result<()> {
        walk(&volume.to_owned().into(), &mut |step| {
            let WalkStep::Entry(entry) = step else { return Ok(()) };
            let path = entry.path.strip_prefix(volume).map_err(io::Error::other)?;
            if path.starts_with(&self.below) {
                return Ok(());
            }
            let mut node = entry.node()?;
            if entry.metadata.is_file() {
                self.position = self.position.saturating_add(entry.metadata.len());
                let earlier = FileContent { piece_bytes: piece_bytes(self.position), ..FileContent::default() };
                let file = entry.open()?;
                bypass_cache(&file);
                self.uploader.store_file(&file, &entry.metadata, &earlier, &|_| Ok(()))?.move_into(&mut node);
            }
            self.sorter.add(path, &node)
        })
    }

    fn add(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let target = entry.link_name_bytes().unwrap_or_default().into_owned();
        if entry.header().entry_type() == EntryType::Link {
            return self.sorter.link(path, &self.below.join(relative(&target)?));
        }
        let mut node = tar_node(entry, path)?;
        if node.kind == TreeNodeKind::Symlink {
            node.set_link_target(&target);
        } else if node.kind == TreeNodeKind::File {
            self.position = self.position.saturating_add(entry.size());
            self.uploader.store_stream(entry, piece_bytes(self.position))?.move_into(&mut node);
            self.uploader.job.count_file();
        }
        self.sorter.add(path, &node)
    }
}

fn has_files(directory: &Path) -> Result<bool> {
    let mut has_files = false;
    walk(&directory.to_owned().into(), &mut |step| {
        has_files |= matches!(step, WalkStep::Entry(entry) if !entry.metadata.is_dir());
        Ok(())
    })?;
    Ok(has_files)
}

fn tar_node(entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<TreeNode> {
    let header = entry.header();
    let kind = match header.entry_type() {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => TreeNodeKind::File,
        EntryType::Directory => TreeNodeKind::Dir,
        EntryType::Symlink => TreeNodeKind::Symlink,
        EntryType::Block => TreeNodeKind::BlockDevice,
        EntryType::Char => TreeNodeKind::CharDevice,
        EntryType::Fifo => TreeNodeKind::Fifo,
        _ => return Err(refuse(path, "has an unknown type")),
    };
    let mut node = TreeNode::new(kind, header.mode()?, JsonTime::from_unix(header.mtime()?.cast_signed(), 0));
    node.uid = header.uid()?.try_into().map_err(io::Error::other)?;
    node.gid = header.gid()?.try_into().map_err(io::Error::other)?;
    if matches!(kind, TreeNodeKind::BlockDevice | TreeNodeKind::CharDevice) {
        node.device = makedev(header.device_major()?.unwrap_or(0), header.device_minor()?.unwrap_or(0));
    }
    for record in entry.pax_extensions()?.into_iter().flatten() {
        // The parser cannot read a value with a line feed.
        let record = record.map_err(|_| refuse(path, "has an unreadable pax header; run tar with --format=gnu"))?;
        if record.key_bytes().starts_with(b"GNU.sparse.") {
            return Err(refuse(path, "is a sparse file in the pax format; run tar without --sparse"));
        }
        if let Some(name) = record.key_bytes().strip_prefix(b"SCHILY.xattr.") {
            node.xattrs.push(Xattr::new(name, record.value_bytes().into()));
        }
    }
    Ok(node)
}

fn refuse(path: &Path, fault: &str) -> io::Error {
    io::Error::other(format!("{} {fault}", path.display()))
}

/// Returns a path that has only names. Like tar, it drops a slash at the start.
fn relative(bytes: &[u8]) -> io::Result<PathBuf> {
    let path = Path::new(OsStr::from_bytes(bytes));
    if bytes.contains(&0) || path.iter().any(|name| name == ".." || name.len() > NAME_BYTES_MAX) {
        return Err(refuse(path, "is no valid path inside the volume"));
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// The place of a node in the file of an [`EntrySorter`].
#[derive(Clone, Copy)]
struct NodePlace {
    offset: u64,
    length: u32,
    is_directory: bool,
}

/// Brings entries into the order of a walk. Only their paths stay in memory.
struct EntrySorter<'a> {
    nodes: ScratchFile,
    /// A key has a zero byte before each name, so the entries of a directory directly follow it.
    places: BTreeMap<Box<[u8]>, NodePlace>,
    /// The number of names for the offsets of nodes that have several.
    links: BTreeMap<u64, u64>,
    /// Returns the metadata of a directory that has no entry of its own.
    folder: &'a dyn Fn(&Path) -> TreeNode,
}

impl<'a> EntrySorter<'a> {
    fn new(work: &WorkFolder, folder: &'a dyn Fn(&Path) -> TreeNode) -> Result<Self> {
        let mut sorter = Self { nodes: work.unnamed()?, places: BTreeMap::new(), links: BTreeMap::new(), folder };
        let root = Path::new("");
        sorter.add(root, &folder(root)).map_err(scratch_error)?;
        Ok(sorter)
    }

    fn key(path: &Path) -> Box<[u8]> {
        path.iter().flat_map(|name| [&[0], name.as_bytes()]).collect::<Vec<_>>().concat().into()
    }

    fn add(&mut self, path: &Path, node: &TreeNode) -> io::Result<()> {
        let json = serde_json::to_vec(node)?;
        let length = json.len().try_into().map_err(io::Error::other)?;
        let offset = self.nodes.append(&json)?;
        self.insert(path, NodePlace { offset, length, is_directory: node.kind == TreeNodeKind::Dir })
    }

    fn link(&mut self, path: &Path, original: &Path) -> io::Result<()> {
        let place = self.places.get(&Self::key(original)).filter(|place| !place.is_directory);
        let place = *place.ok_or_else(|| refuse(path, "is a link to a file that the archive lacks"))?;
        *self.links.entry(place.offset).or_insert(1) += 1;
        self.insert(path, place)
    }

    fn insert(&mut self, path: &Path, place: NodePlace) -> io::Result<()> {
        if path.iter().count() >= DEPTH_MAX {
            return Err(too_deep().into());
        }
        if let Some(parent) = path.parent()
            && !self.places.get(&Self::key(parent)).is_some_and(|parent| parent.is_directory)
        {
            self.add(parent, &(self.folder)(parent))?;
        }
        match self.places.insert(Self::key(path), place) {
            Some(old) if old.is_directory != place.is_directory => Err(refuse(path, "is both a directory and a file")),
            _ => Ok(()),
        }
    }

    fn store(mut self, uploader: &mut Uploader) -> io::Result<()> {
        let mut open = 0;
        for (key, place) in self.places {
            let names: Vec<&[u8]> = key.split(|byte| *byte == 0).skip(1).collect();
            for _ in names.len()..open {
                uploader.end_directory()?;
            }
            open = names.len() + usize::from(place.is_directory);
            let mut node: TreeNode = serde_json::from_slice(&self.nodes.read(place.offset, place.length as usize)?)?;
            node.name = names.last().copied().unwrap_or(ROOT_NAME.as_bytes()).into();
            if let Some(&links) = self.links.get(&place.offset) {
                node.links = links;
                node.inode = place.offset;
            }
            uploader.add_node(node)?;
        }
        Ok((0..open).try_for_each(|_| uploader.end_directory())?)
    }
}
