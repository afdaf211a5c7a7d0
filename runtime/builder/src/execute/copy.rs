//! Runs `COPY`, `ADD` and `WORKDIR`. They need no container.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use skep_image::{HeldLayer, LayerFiles};

use super::step::{ActiveStep, StepResult};
use crate::cache::Fingerprints;
use crate::cancel::unless_cancelled;
use crate::context::ContextFiles;
use crate::error::{BuildError, Result};
use crate::files::{
    Changes, CopyOptions, FileContent, FileKind, FileList, FileNode, FileTree, Selection, find_owner, pipe_archive,
    read_archive, restore_times, select, sniff,
};
use crate::pattern::PathFilter;
use crate::plan::{CopySource, CopyStep};

/// The files of a copy.
struct CopyInput {
    copy: CopyStep,
    /// Each selection, and whether it is unpacked if it is an archive.
    selections: Vec<(Selection, bool)>,
    /// The storage of downloads, heredocs and unpacked archives.
    storage: Vec<ContextFiles>,
}

impl ActiveStep {
    pub(super) async fn make_dir(self: &Arc<Self>, path: String, owner: Option<String>) -> Result<StepResult> {
        let make = self.on_thread(move |step| {
            let (tree, path) = (&*step.before.tree, Path::new(&path));
            if tree.find(path)?.is_some_and(|(_, node)| node.is_dir()) {
                return Ok(None);
            }
            // A later step may still add the account. Docker then gives the folder to root, too.
            let owner = match owner {
                Some(owner) => find_owner(tree, &owner)?.ok(),
                None => None,
            };
            let mut changes = Changes::new(tree, owner);
            changes.dir_time_s = step.epoch_s;
            changes.make_dir(path)?;
            step.add_layer(&changes.finish())
        });
        self.cached_or(Fingerprints::default(), make).await
    }

    pub(super) async fn copy(self: &Arc<Self>, copy: &CopyStep) -> Result<StepResult> {
        let mut storage = Vec::new();
        for source in &copy.sources {
            storage.push(unless_cancelled(&self.build.cancel, Box::pin(self.fetch(source))).await??);
        }
        let mut input = CopyInput { copy: copy.clone(), selections: Vec::new(), storage };
        let examine = self.on_thread(move |step| {
            input.select(step)?;
            let (mut inputs, cancel) = (Fingerprints::default(), &step.build.cancel);
            // The key of `--link` is the layer itself. So the layer is reused on any base on which
            // the copy has the same result, and never hides a link or a mode of that base.
            let layer = input.copy.link.then(|| input.apply(step)).transpose()?;
            match &layer {
                Some(files) => inputs.add(files.iter().cloned(), cancel)?,
                None => input.selections.iter().try_for_each(|(it, _)| inputs.add(it.files_at(&it.path), cancel))?,
            }
            Ok((input, inputs, layer))
        });
        let (mut input, inputs, layer) = examine.await?;
        let make = self.on_thread(move |step| step.add_layer(&layer.map_or_else(|| input.apply(step), Ok)?));
        self.cached_or(inputs, make).await
    }

    /// Fetches a source that is in no context or stage.
    async fn fetch(&self, source: &CopySource) -> Result<ContextFiles> {
        let (name, mode) = match source {
            CopySource::Path { .. } => return Ok(ContextFiles::new(FileTree::empty(), None)),
            CopySource::Git(repository) => return self.build.checkout(repository).await,
            CopySource::Inline { name, .. } => (name, 0o644),
            CopySource::Url { name, .. } => (name, 0o600),
        };
        let folder = self.cache().new_folder()?;
        let file = folder.path.join("content");
        let mut modified_s = self.epoch_s;
        if let CopySource::Url { url, checksum, .. } = source {
            modified_s = self.build.download(url, checksum.as_deref(), &file).await?.or(Some(0));
        } else if let CopySource::Inline { content, .. } = source {
            fs::write(&file, content)?;
        }
        let node = FileNode::new(FileKind::Regular(FileContent::whole(&file, fs::metadata(&file)?.len())), mode)
            .dated(modified_s);
        let name = Path::new(name).file_name().unwrap_or("download".as_ref());
        Ok(ContextFiles::new(FileTree::Listed([(name.into(), Arc::new(node))].into()), Some(folder)))
    }

    fn add_layer(&self, files: &FileList) -> Result<Option<HeldLayer>> {
        let images = &self.cache().images;
        let layer = pipe_archive(files, &self.build.cancel, |archive| images.add_layer(LayerFiles::Archive(archive)))?;
        Ok(layer.inspect(|layer| restore_times(files, &layer.path)))
    }
}

impl CopyInput {
    fn select(&mut self, step: &ActiveStep) -> Result<()> {
        let filter =
            PathFilter::new(&self.copy.excludes).map_err(|error| BuildError::invalid(format!("--exclude: {error}")))?;
        let from = step.source(&self.copy.from);
        for (source, fetched) in self.copy.sources.iter().zip(&self.storage) {
            let (found, unpack) = match source {
                CopySource::Path { path, unpack, parents } => (select(from.tree(), path, *parents, &filter)?, *unpack),
                CopySource::Git(_) => (select(&fetched.tree, "/", None, &filter)?, false),
                CopySource::Inline { .. } => (select(&fetched.tree, "*", None, &filter)?, false),
                CopySource::Url { unpack, .. } => (select(&fetched.tree, "*", None, &filter)?, *unpack),
            };
            self.selections.extend(found.into_iter().map(|selection| (selection, unpack)));
        }
        Ok(())
    }

    /// Returns the files of the new layer.
    fn apply(&mut self, step: &ActiveStep) -> Result<FileList> {
        let (tree, copy) = (&*step.before.tree, &self.copy);
        let owner = copy.owner.as_ref().map(|owner| find_owner(tree, owner).flatten()).transpose()?;
        let mut changes = Changes::new(tree, owner);
        changes.dir_time_s = step.epoch_s;
        for (mut selection, unpack) in self.selections.drain(..) {
            let mut options =
                CopyOptions { destination: &copy.destination, owner, mode: copy.mode.as_ref(), unpacks: false };
            let content = selection.node.content().filter(|_| unpack).map(FileContent::open).transpose()?;
            if let Some(Ok((true, archive))) = content.map(sniff) {
                let folder = step.cache().new_folder()?;
                selection.below = read_archive(archive, &folder.path.join("content"), &step.build.cancel)?;
                selection.node = Arc::new(FileNode::directory());
                options.mode = None;
                options.unpacks = true;
                self.storage.push(ContextFiles::new(FileTree::empty(), Some(folder)));
            }
            selection.copy(&mut changes, &options)?;
        }
        Ok(changes.finish())
    }
}
