//! Writes the files of an export.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, bail};

use super::Export;

impl Export {
    /// Creates the files in `dir`. Only their owner can read them, because variables may hold passwords.
    /// Writes nothing if `dir` has an entry with the name of a file or folder of the export.
    pub(in crate::migrate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let mut entries = self.files.keys().filter_map(|path| path.split('/').next()).map(|name| dir.join(name));
        if let Some(taken) = entries.find(|path| path.symlink_metadata().is_ok()) {
            bail!("export the stacks: {} exists; remove it, or choose another directory", taken.display());
        }
        for (name, content) in &self.files {
            let (path, mode) = (dir.join(name), if name.ends_with(".sh") { 0o700 } else { 0o600 });
            let write = || {
                DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(dir))?;
                OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?.write_all(content)
            };
            write().with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}
