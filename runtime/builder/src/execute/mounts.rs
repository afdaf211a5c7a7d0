//! Prepares the mounts of a `RUN`, and keeps their mount points out of its layer.

use skep_common::mask::SecretValues;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_runtime::container::{self, Mount, MountSource, Propagation, Relabel};

use super::cache_mounts::CacheMount;
use super::secrets::{SecretFiles, set_access};
use super::step::ActiveStep;
use crate::cache::{Fingerprints, Folder};
use crate::error::{BuildError, Result};
use crate::files::{FileTree, Selection, pipe_archive, resolve, restore_times};
use crate::pattern::PathFilter;
use crate::plan::{FileSource, MountAccess, RunMount, RunStep};

/// The output also hides a mounted secret of this size, which is below that of other secrets.
const SHORT_SECRET_BYTES_MIN: usize = 4;

/// The name of the mounted file or directory in its [`Folder`].
pub(super) const MOUNTED: &str = "mount";

/// The mounts of a command, and the things that must exist while it runs.
pub(super) struct StepMounts {
    pub(super) mounts: Vec<Mount>,
    pub(super) relabel: BTreeMap<String, Relabel>,
    /// The secrets that are variables.
    pub(super) env: Vec<String>,
    pub(super) secret_values: SecretValues,
    pub(super) caches: Vec<CacheMount>,
    secrets: SecretFiles,
    folders: Vec<Folder>,
}

impl StepMounts {
    fn add(&mut self, target: &str, source: MountSource, read_only: bool) {
        let access = if read_only { container::MountAccess::ReadOnly } else { container::MountAccess::Writable };
        self.mounts.retain(|mount| mount.target != target);
        self.mounts.push(Mount { target: target.to_owned(), source, access, propagation: Propagation::default() });
    }

    pub(super) fn add_path(&mut self, target: &str, path: PathBuf, read_only: bool) {
        self.add(target, MountSource::Path { path, subpath: String::new(), recursive: false }, read_only);
        self.relabel.insert(target.to_owned(), Relabel::Shared);
    }

    fn add_folder(&mut self, target: &str, folder: Folder, read_only: bool) {
        self.add_path(target, folder.path.join(MOUNTED), read_only);
        self.folders.push(folder);
    }
}

impl ActiveStep {
    pub(super) fn select_mounted(&self, from: &FileSource, source: &str) -> Result<Selection> {
        let (from, path) = (self.source(from), Path::new(source.trim_start_matches('/')));
        Selection::find(from.tree(), path, &PathFilter::default())?
            .ok_or_else(|| Selection::missing(from.tree(), source))
    }

    /// Returns the fingerprints of the sources of bind mounts and cache mounts.
    pub(super) async fn mounted_files(self: &Arc<Self>, mounts: Vec<RunMount>) -> Result<Fingerprints> {
        let mut inputs = Fingerprints::default();
        for mount in mounts {
            let (from, source) = match mount {
                RunMount::Bind { from, source, .. } => (from, source),
                RunMount::Cache { from, source, .. } if from != FileSource::Scratch => (from, source),
                _ => continue,
            };
            let adding = self.on_thread(move |step| {
                let selection = step.select_mounted(&from, &source)?;
                inputs.add(selection.files_at(&selection.path), &step.build.cancel)?;
                Ok(inputs)
            });
            inputs = adding.await?;
        }
        Ok(inputs)
    }

    /// Copies a selection to the path [`MOUNTED`] in a new folder.
    pub(super) fn copy_to_folder(&self, selection: &Selection) -> Result<Folder> {
        let (files, folder) = (selection.files_at(Path::new(MOUNTED)).collect(), self.cache().new_folder()?);
        pipe_archive(&files, &self.build.cancel, |archive| self.cache().images.unpack_into(archive, &folder.path))?;
        restore_times(&files, &folder.path);
        Ok(folder)
    }

    pub(super) async fn prepare_mounts(self: &Arc<Self>, run: &RunStep) -> Result<StepMounts> {
        let mut mounts = StepMounts {
            mounts: Vec::new(),
            relabel: BTreeMap::new(),
            env: Vec::new(),
            secret_values: self.build.request.secret_arguments(),
            caches: Vec::new(),
            secrets: SecretFiles::new(self.build.host.runtime.run_dir()),
            folders: Vec::new(),
        };
        for mount in &run.mounts {
            self.prepare_mount(mount, run, &mut mounts).await?;
        }
        self.prepare_cache_mounts(run, &mut mounts).await?;
        Ok(mounts)
    }

    async fn prepare_mount(self: &Arc<Self>, mount: &RunMount, run: &RunStep, mounts: &mut StepMounts) -> Result<()> {
        let client = &self.build.client;
        match mount.clone() {
            RunMount::Bind { target, from, source, read_only } => {
                // The runtime cannot create a mount point in a read-only mount.
                let is_inside = |other: &str| other != target && Path::new(other).starts_with(&target);
                let has_mounts = run.mounts.iter().filter_map(RunMount::target).any(is_inside);
                let read_only = read_only && !has_mounts;
                let layers = self.source(&from).state().map(|state| state.directories()).unwrap_or_default();
                if read_only && !layers.is_empty() {
                    mounts.add(
                        &target,
                        MountSource::Layers { layers, subpath: source.trim_start_matches('/').to_owned() },
                        true,
                    );
                } else {
                    let folder = self.on_thread(move |step| step.copy_to_folder(&step.select_mounted(&from, &source)?));
                    mounts.add_folder(&target, folder.await?, read_only);
                }
            }
            RunMount::Tmpfs { target, size_bytes } => {
                let size = size_bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
                mounts.add(&target, MountSource::Tmpfs { options: format!("exec,mode=1777{size}") }, false);
            }
            RunMount::Script { target, content } => {
                let folder = self.cache().new_folder()?;
                fs::write(folder.path.join(MOUNTED), content)?;
                set_access(&folder.path.join(MOUNTED), MountAccess { uid: 0, gid: 0, mode: 0o755 })?;
                mounts.add_folder(&target, folder, true);
            }
            RunMount::Secret { id, target, env, required, access } => {
                let Some(value) = client.secret(&id).await? else {
                    return self
                        .lack(required, format!("secret {id}: not found; pass it with --secret id={id},src=FILE"))
                        .await;
                };
                if let Some(target) = target {
                    let path = mounts.secrets.add_file(&value, access)?;
                    mounts.add_path(&target, path, true);
                }
                if let Some(name) = env {
                    let text = str::from_utf8(&value).ok().filter(|text| !text.contains('\0'));
                    let text =
                        text.ok_or_else(|| BuildError::failed(format!("secret {id} is not text; mount it as a file")))?;
                    mounts.env.push(format!("{name}={text}"));
                }
                mounts.secret_values.add(&value);
                if value.trim_ascii().len() >= SHORT_SECRET_BYTES_MIN {
                    mounts.secret_values.add_exactly(value.trim_ascii());
                }
            }
            RunMount::Ssh { id, target, required, access } => {
                if !client.has_ssh_agent(&id).await {
                    return self.lack(required, format!("SSH agent {id}: not found; pass it with --ssh {id}")).await;
                }
                let path = mounts.secrets.add_agent(client, &id, access)?;
                mounts.add_path(&target, path, false);
            }
            RunMount::Cache { .. } => {}
        }
        Ok(())
    }

    /// Reports that the client lacks a secret or an agent.
    async fn lack(&self, is_required: bool, text: String) -> Result<()> {
        if is_required {
            return Err(BuildError::failed(text));
        }
        self.reporter.note(format!("optional {text}")).await;
        Ok(())
    }
}

/// Removes the empty files and directories that the runtime has created for mounts from the
/// writable layer `upper` of an ended container.
pub(super) fn remove_mount_points(upper: &Path, before: &FileTree, targets: &[PathBuf]) -> Result<()> {
    let mut created = BTreeSet::new();
    for target in targets {
        for path in resolve(target, |path| before.get(path))?.ancestors() {
            if before.get(path)?.is_none() {
                created.insert(path.to_owned());
            }
        }
    }
    // The tree finds nothing behind a link that the command has put in the place of a parent.
    let written = FileTree::of_layers(vec![upper.to_owned()]);
    for path in created.iter().rev() {
        match written.get(path)? {
            // A directory stays if the command has put files into it.
            Some(node) if node.is_dir() => drop(fs::remove_dir(upper.join(path))),
            Some(node) if node.content().is_some_and(|content| content.size_bytes == 0) => {
                fs::remove_file(upper.join(path))?
            }
            _ => {}
        }
    }
    Ok(())
}
