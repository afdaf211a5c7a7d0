//! Creates the containers of build steps. They have layers but no image, and the next daemon
//! removes them instead of adopting them, because their build has ended.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_image::Image;

use super::create::UPPER;
use super::{Runtime, RuntimeError};
use crate::container::{ContainerId, ContainerSpec};

/// The image id in the record of a build step.
pub(super) const IMAGE_ID: &str = "build-step";

impl Runtime {
    /// Like [`Self::create`], but uses the directories `layers`, lowest first, instead of an image.
    /// Returns the directory of the writable layer.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::create`].
    pub async fn create_build_step(
        self: &Arc<Self>,
        id: &ContainerId,
        spec: ContainerSpec,
        layers: Vec<PathBuf>,
    ) -> Result<PathBuf, RuntimeError> {
        let image = Image { id: IMAGE_ID.to_owned(), layers, ..Image::default() };
        self.create_from(id.clone(), ContainerSpec { home: None, ..spec }, Some(image)).await?;
        Ok(self.temporary_home(id).join(UPPER))
    }

    /// Returns the directory for files that must stay in memory.
    #[must_use]
    pub fn run_dir(&self) -> &Path {
        &self.config.run_dir
    }
}
