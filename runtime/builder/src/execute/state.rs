//! The files of a stage between two steps, and the result of a build.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_image::oci::{Document, Platform};
use skep_image::{Digest, DraftImage, HeldLayer};

use crate::FolderEntry;
use crate::cache::{CacheEntry, digest_of};
use crate::context::{ContextFiles, entries_of};
use crate::error::Result;
use crate::files::{FileList, FileNode, FileTree, write_archive};
use crate::plan::{BuiltLayer, ImageDraft};

/// An image and the steps on top of it.
#[derive(Clone, Debug)]
pub(super) struct StageState {
    /// Equal keys mean equal files.
    pub(super) key: Digest,
    pub(super) layers: Vec<Arc<HeldLayer>>,
    pub(super) steps: Vec<Arc<CacheEntry>>,
    pub(super) tree: Arc<FileTree>,
}

impl StageState {
    pub(super) fn of_image(layers: Vec<Arc<HeldLayer>>) -> Self {
        let key = digest_of(&layers.iter().map(|layer| &layer.diff_id).collect::<Vec<_>>());
        Self { key, tree: Arc::new(FileTree::of_layers(directories(&layers))), layers, steps: Vec::new() }
    }

    /// Returns the state after a step. The time is in the key, because a second run of a step can
    /// have another result.
    pub(super) fn after(mut self, step: Arc<CacheEntry>) -> Self {
        self.key = digest_of(&(&self.key, &step.header.key, step.header.created_ns));
        self.layers.extend(step.layer.clone());
        self.tree = Arc::new(FileTree::of_layers(self.directories()));
        self.steps.push(step);
        self
    }

    pub(super) fn directories(&self) -> Vec<PathBuf> {
        directories(&self.layers)
    }

    pub(super) fn built_layers(&self) -> Vec<BuiltLayer> {
        let built = |step: &Arc<CacheEntry>| BuiltLayer {
            diff_id: step.layer.as_ref().map(|layer| layer.diff_id.clone()),
            created_ns: step.header.created_ns,
        };
        self.steps.iter().map(built).collect()
    }
}

/// Returns the directories of layers. Overlayfs accepts each only once, so the highest copy stays.
fn directories(layers: &[Arc<HeldLayer>]) -> Vec<PathBuf> {
    let is_highest = |index: &usize| layers[index + 1..].iter().all(|higher| higher.diff_id != layers[*index].diff_id);
    (0..layers.len()).filter(is_highest).map(|index| layers[index].path.clone()).collect()
}

/// The files behind a [`crate::plan::FileSource`].
#[derive(Clone, Debug)]
pub(super) enum SourceFiles {
    Layers(StageState),
    Context(Arc<ContextFiles>),
}

impl SourceFiles {
    pub(super) fn tree(&self) -> &FileTree {
        match self {
            Self::Layers(state) => &state.tree,
            Self::Context(context) => &context.tree,
        }
    }

    pub(super) fn state(&self) -> Option<&StageState> {
        if let Self::Layers(state) = self { Some(state) } else { None }
    }
}

/// The result of a build. Its layers stay on the disk while a clone exists.
#[derive(Clone, Debug)]
pub struct BuiltImage {
    draft: Arc<DraftImage>,
    /// The Unix time of all exported files, from `SOURCE_DATE_EPOCH`.
    epoch_s: Option<i64>,
    /// The folder that contains the exported files.
    folder: Option<PathBuf>,
}

impl BuiltImage {
    pub(super) fn new(image: &ImageDraft, state: StageState) -> Result<Self> {
        let config = Document::verified(None, image.finish(&state.built_layers()))?;
        Ok(Self {
            draft: Arc::new(DraftImage { config, layers: state.layers }),
            epoch_s: image.epoch_seconds(),
            folder: None,
        })
    }

    /// Returns the same image, whose files are exported in a folder such as `linux_amd64`.
    #[must_use]
    pub fn in_platform_folder(&self) -> Self {
        let platform: Platform = serde_json::from_slice(self.config()).unwrap_or_default();
        Self { folder: Some(platform.to_string().replace('/', "_").into()), ..self.clone() }
    }

    pub(crate) fn draft(&self) -> Arc<DraftImage> {
        Arc::clone(&self.draft)
    }

    /// Returns the id of the image.
    #[must_use]
    pub fn id(&self) -> Digest {
        self.draft.config.digest().clone()
    }

    /// Returns the configuration of the image as JSON.
    #[must_use]
    pub fn config(&self) -> &[u8] {
        self.draft.config.bytes()
    }

    /// Writes the files of the image as a tar archive. Blocks on the disk.
    ///
    /// # Errors
    /// If the disk or `output` fails.
    pub fn write_tar(&self, output: &mut dyn Write) -> Result<()> {
        Ok(write_archive(&self.list()?, output)?)
    }

    /// Lists the files of the image depth first, each regular file with the path of its content.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn files(&self) -> Result<Vec<(FolderEntry, PathBuf)>> {
        let files = self.list()?;
        let places = files.iter().map(|(_, node)| node.content().map(|it| it.file.to_path_buf()).unwrap_or_default());
        Ok(entries_of(files.iter().map(|(path, node)| (path, node))).into_iter().zip(places).collect())
    }

    fn list(&self) -> Result<FileList> {
        let mut files = FileTree::of_layers(directories(&self.draft.layers)).walk(Path::new(""), |_| true)?;
        if let Some(folder) = &self.folder {
            files.iter_mut().for_each(|(path, _)| *path = folder.join(&*path));
            files.insert(0, (folder.clone(), Arc::new(FileNode::directory())));
        }
        Ok(files
            .into_iter()
            .map(|(path, node)| (path, Arc::new(Arc::unwrap_or_clone(node).dated(self.epoch_s))))
            .collect())
    }
}
