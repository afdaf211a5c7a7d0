//! Turns the folder or the archive of a client into a tree of files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FileType;
use skep_image::ImageStore;
use skep_image::archive::keeps_xattr;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::pack::PackWriter;
use crate::cache::{BuildCache, CacheEntry, Folder};
use crate::cancel::{Cancellable, blocking};
use crate::error::{BuildError, Result};
use crate::files::{Changes, FileContent, FileKind, FileNode, FileTree, path_of, read_archive, sniff, write_archive};
use crate::progress::{BuildReporter, StepReporter};
use crate::{BuildClient, ClientFolder, FolderEntry, FolderEntryKind, FolderQuery};

/// With this many chunks in the queue, the client waits for the disk.
const CHUNKS_MAX: usize = 64;

/// The files of a context, and the storage that must outlive their use.
#[derive(Debug)]
pub(crate) struct ContextFiles {
    pub(crate) tree: FileTree,
    /// Whether the context was only a Dockerfile. The tree has it under the name `Dockerfile`.
    pub(crate) is_dockerfile: bool,
    _folder: Option<Folder>,
    _packs: Vec<Arc<CacheEntry>>,
}

impl ContextFiles {
    pub(crate) fn new(tree: FileTree, folder: Option<Folder>) -> Self {
        Self { tree, is_dockerfile: false, _folder: folder, _packs: Vec::new() }
    }
}

/// Transfers a folder. Dropping the future ends the transfer and removes its files. With
/// `trusts_times`, size and time can prove that a file without a stamp is unchanged.
pub(crate) async fn receive_folder(
    cache: &Arc<BuildCache>,
    client: &dyn BuildClient,
    query: FolderQuery,
    reporter: &StepReporter,
    trusts_times: bool,
) -> Result<ContextFiles> {
    let (name, scope) = (query.name.clone(), format!("{:?}", (client.cache_scope(), client.project(), &query.name)));
    let folder = client.open_folder(query).await?;
    transfer(cache, folder, FolderOrigin { name, scope, trusts_times }, reporter).await
}

/// The facts that decide which files of earlier transfers a folder may reuse.
#[derive(Default)]
struct FolderOrigin {
    name: String,
    scope: String,
    trusts_times: bool,
}

/// Transfers a folder into a cache in `dir`, and returns its files as an archive. The fuzzer uses it.
///
/// # Errors
/// If a build would refuse the folder.
pub async fn folder_archive(folder: Box<dyn ClientFolder>, dir: &Path, images: ImageStore) -> Result<Vec<u8>> {
    let (events, _) = mpsc::channel(1);
    let reporter = BuildReporter::new(events, CancellationToken::new(), &Default::default()).start("").await;
    let files = transfer(&BuildCache::open(dir, images), folder, FolderOrigin::default(), &reporter).await?;
    let mut archive = Vec::new();
    write_archive(&files.tree.walk(Path::new(""), |_| true)?, &mut archive)?;
    Ok(archive)
}

async fn transfer(
    cache: &Arc<BuildCache>,
    mut folder: Box<dyn ClientFolder>,
    origin: FolderOrigin,
    reporter: &StepReporter,
) -> Result<ContextFiles> {
    let FolderOrigin { name, scope, trusts_times } = origin;
    let (entries, shared) = (folder.list().await?, Arc::clone(cache));
    let mut pack = blocking(move || PackWriter::new(&shared, entries, trusts_times, &scope)).await?;
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let mut meter = reporter.meter(format!("transferring {name}"));
    let fetching = folder.fetch(std::mem::take(&mut pack.wanted), sender);
    let writing = blocking(move || pack.write(chunks, |bytes| meter.add(bytes)).map(|()| pack));
    let (fetched, written) = tokio::join!(fetching, writing);
    let (mut pack, cache) = (written?, Arc::clone(cache));
    fetched?;
    blocking(move || {
        pack.finish(&cache, &name)?;
        let tree = tree_of(pack.entries, pack.contents)?;
        Ok(ContextFiles { tree, is_dockerfile: false, _folder: pack.folder, _packs: pack.packs })
    })
    .await
}

fn tree_of(entries: Vec<FolderEntry>, contents: Vec<FileContent>) -> Result<FileTree> {
    let mut files = BTreeMap::<PathBuf, Arc<FileNode>>::new();
    for (entry, content) in entries.into_iter().zip(contents) {
        let path = path_of(&entry.path);
        let refused =
            || BuildError::invalid(format!("the client sent the path {path:?}, which is outside the context"));
        let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
        let parent = path.parent().filter(|parent| parent.file_name().is_some());
        let has_parent = parent.is_none_or(|parent| files.get(parent).is_some_and(|node| node.is_dir()));
        if !entry.path.split(|byte| *byte == b'/').all(is_name) || !has_parent {
            return Err(refused());
        }
        let xattrs = entry.xattrs.into_iter().map(|(name, value)| (name.into_bytes(), value));
        let mut xattrs: Vec<_> = xattrs.filter(|(name, _)| keeps_xattr(name)).collect();
        xattrs.sort_unstable();
        let (mode, modified_s) = (entry.mode & 0o7777, entry.modified_ns.div_euclid(1_000_000_000));
        let modified_subsec_ns = entry.modified_ns.rem_euclid(1_000_000_000);
        let with_kind = |kind| Arc::new(FileNode { kind, owner: (0, 0), mode, modified_s, modified_subsec_ns, xattrs });
        let node = match entry.kind {
            FolderEntryKind::File => with_kind(FileKind::Regular(content)),
            FolderEntryKind::Directory => with_kind(FileKind::Directory),
            FolderEntryKind::Symlink(target) => with_kind(FileKind::Symlink(path_of(&target).to_owned())),
            FolderEntryKind::HardLink(first) => FileNode::link(files.get_mut(path_of(&first)).ok_or_else(refused)?),
            FolderEntryKind::Fifo => with_kind(FileKind::Special(FileType::Fifo, 0)),
            FolderEntryKind::Other => continue,
        };
        files.entry(path.to_owned()).or_insert(node);
    }
    Ok(FileTree::Listed(files))
}

/// Reads a context that is an archive or only a Dockerfile.
pub(crate) fn read_upload(input: impl Read, folder: Folder, cancel: &CancellationToken) -> Result<ContextFiles> {
    let (is_archive, mut input) = sniff(Cancellable(input, cancel))?;
    let (pack, empty) = (folder.path.join("content"), FileTree::empty());
    let mut changes = Changes::new(&empty, None);
    if is_archive {
        for (path, mut node) in read_archive(&mut input, &pack, cancel)? {
            Arc::make_mut(&mut node).owner = (0, 0);
            changes.put(&path, node)?;
        }
        // Some clients read no answer until they have sent the padding of the archive.
        io::copy(&mut input, &mut io::sink())?;
    } else {
        let content = FileContent::whole(&pack, io::copy(&mut input, &mut File::create_new(&pack)?)?);
        changes.put("Dockerfile".as_ref(), Arc::new(FileNode::new(FileKind::Regular(content), 0o600)))?;
    }
    let tree = FileTree::Listed(changes.finish().into_iter().collect());
    Ok(ContextFiles { is_dockerfile: !is_archive, ..ContextFiles::new(tree, Some(folder)) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ChangeStamp;

    #[test]
    fn listed_paths_must_stay_in_the_context() {
        let entry = |path: &str, kind| FolderEntry {
            path: path.into(),
            kind,
            mode: 0o644,
            size_bytes: 0,
            modified_ns: 0,
            xattrs: Vec::new(),
            stamp: ChangeStamp::Unknown,
        };
        let accepts = |last| {
            let entries = vec![
                entry("dir", FolderEntryKind::Directory),
                entry("link", FolderEntryKind::Symlink("/".into())),
                last,
            ];
            tree_of(entries, vec![FileContent::whole("pack".as_ref(), 0); 3]).is_ok()
        };
        assert!(accepts(entry("dir/file", FolderEntryKind::File)));
        for path in ["", "..", "../file", "/file", "dir/..", "link/file", "absent/file", "a\0b"] {
            assert!(!accepts(entry(path, FolderEntryKind::File)), "{path}");
        }
        assert!(!accepts(entry("twin", FolderEntryKind::HardLink("../file".into()))));
    }
}
