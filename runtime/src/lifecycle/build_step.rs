//! Creates the containers of build steps. They have layers but no image, and the next daemon
//! removes them instead of adopting them, because their build has ended.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_image::Image;

use super::create::UPPER;
use super::limits::read;
use super::{Runtime, RuntimeError};
use crate::cgroup::{self, CgroupError, ControlGroup, builds, machine};
use crate::container::{ContainerId, ContainerSpec};

/// The image id in the record of a build step.
pub(super) const IMAGE_ID: &str = "build-step";

/// The kernel kills a process with this score before all others.
const OOM_SCORE: i32 = 1000;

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
        let spec = ContainerSpec { home: None, oom_score_adj: OOM_SCORE, ..spec };
        self.create_from(id.clone(), spec, Some(image)).await?;
        Ok(self.temporary_home(id).join(UPPER))
    }

    /// Returns the memory limit of all build steps together in bytes, if the machine can set one.
    #[must_use]
    pub fn memory_of_builds(&self) -> Option<u64> {
        let group = self.build_groups().into_iter().find(|group| group.has("memory"))?;
        read(&group, machine::memory_limit_file(group.version)).trim().parse().ok()
    }

    /// Returns the group that contains all build steps, in each hierarchy.
    pub(super) fn build_groups(&self) -> Vec<ControlGroup> {
        cgroup::parents(&self.hierarchies, &builds::parent(&self.config.cgroup_parent))
    }

    /// Creates the group of the build steps, and adapts its limits to the present load of the machine.
    pub(super) fn limit_builds(&self) -> Result<(), CgroupError> {
        // Two steps must not write the device rules at the same time.
        let _turn = self.prepared.lock();
        let groups = self.build_groups();
        cgroup::ensure_parent(&groups, &self.mounts())?;
        groups.into_iter().try_for_each(|group| {
            let settings = builds::limits(&group, |file| read(&group, file));
            cgroup::create(&ControlGroup { settings, ..group })
        })
    }

    /// Returns the directory for files that must stay in memory.
    #[must_use]
    pub fn run_dir(&self) -> &Path {
        &self.config.run_dir
    }
}
