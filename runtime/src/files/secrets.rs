//! Reads the secrets of a running container.

use std::io::Read;

use skep_common::mask::SecretValues;

use super::resolve::find_target;
use super::view::RootView;
use super::{ContainerFiles, FilesError};
use crate::container::{ContainerSpec, MountSource};

/// No secret is larger. A program can put another file in its place.
const FILE_BYTES_MAX: u64 = 2 << 20;

impl ContainerSpec {
    /// Returns the secrets that the log of the container with the init process `pid` hides. After the start, only the
    /// container has their files.
    ///
    /// # Errors
    /// If the container has ended, or if a file is no longer at its place.
    pub fn secret_values_in(&self, pid: u32) -> Result<SecretValues, FilesError> {
        let mut values = self.secret_values().unwrap_or_default();
        let sources = self.log_extras.secret_files.as_deref().unwrap_or_default();
        let is_secret =
            |source: &MountSource| matches!(source, MountSource::Path { path, .. } if sources.contains(path));
        for mount in self.mounts.iter().filter(|mount| is_secret(&mount.source)) {
            let view = RootView::for_reading(&ContainerFiles { pid: Some(pid), ..ContainerFiles::default() })?;
            let (file, mut content) = (find_target(view.root(), &mount.target)?, Vec::new());
            let read = file.open_content().and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content));
            read.map_err(|source| FilesError::File { action: "read", path: mount.target.clone(), source })?;
            values.add(&content);
        }
        Ok(values)
    }
}
