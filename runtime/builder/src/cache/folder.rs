//! Folders that are removed after their last use, unless the cache keeps them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_common::disk::{BackgroundRemover, TempPath};

/// A folder with a unique name.
#[derive(Debug)]
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    is_kept: AtomicBool,
    remover: Arc<BackgroundRemover>,
}

impl Folder {
    pub(super) fn existing(path: PathBuf, remover: &Arc<BackgroundRemover>) -> Self {
        Self { path, is_kept: AtomicBool::new(false), remover: Arc::clone(remover) }
    }

    pub(super) fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub(super) fn set_kept(&self, is_kept: bool) {
        self.is_kept.store(is_kept, Ordering::Relaxed);
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            // After a crash, the index must not find a partly removed folder under its old name.
            let old = self.path.with_extension("old");
            let path = if fs::rename(&self.path, &old).is_ok() { old } else { self.path.clone() };
            self.remover.remove(vec![TempPath { path }]);
        }
    }
}
