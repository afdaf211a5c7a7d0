//! The file with the contexts of a user.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use serde::{Deserialize, Serialize};

use super::managers::KnownSwarm;
use crate::connect::HOST_DEFAULT;

/// The context that always exists. It means the daemon of this machine.
pub(super) const DEFAULT: &str = "default";

const FILE: &str = "contexts.json";

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ContextFile {
    pub current: Option<String>,
    pub contexts: BTreeMap<String, StoredContext>,
    /// The last login in a browser for each text of a rule: its token, and its end in Unix milliseconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, (String, u64)>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct StoredContext {
    pub host: String,
    #[serde(default)]
    pub description: String,
    pub token: Option<String>,
    #[serde(default)]
    pub swarm: KnownSwarm,
}

fn directory() -> Option<PathBuf> {
    let named = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    named("SKEP_CONFIG").or_else(|| Some(named("HOME")?.join(".skep")))
}

/// Stores a recovery key beside the contexts, and returns the path of its file.
pub(crate) fn store_recovery_key(folder: &str, key: &str) -> anyhow::Result<PathBuf> {
    let dir = directory().context("HOME is not set")?.join("recovery-keys");
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    let path = dir.join(folder.replace(|it: char| !it.is_ascii_alphanumeric(), "-"));
    skep_common::disk::replace(&path, format!("{key}\n").as_bytes(), 0o600, true)?;
    Ok(path)
}

impl ContextFile {
    pub(super) fn read() -> anyhow::Result<Self> {
        let Some(dir) = directory().filter(|dir| dir.is_dir()) else { return Ok(Self::default()) };
        let path = dir.join(FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        // The parser's own message can quote a token.
        serde_json::from_slice(&text).map_err(|error| {
            anyhow!("read {}: line {} is damaged; repair or remove the file", path.display(), error.line())
        })
    }

    /// Changes the file under a lock. Only its owner can read it.
    pub(super) fn change(edit: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let dir =
            directory().context("store the contexts: HOME is not set; set it, or set SKEP_CONFIG to a directory")?;
        let action = || format!("store the contexts in {}", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(action)?;
        let lock = File::create(dir.join("contexts.lock")).with_context(action)?;
        lock.lock().with_context(action)?;
        let mut file = Self::read()?;
        edit(&mut file)?;
        skep_common::disk::replace(&dir.join(FILE), &serde_json::to_vec_pretty(&file)?, 0o600, true)
            .with_context(action)
    }

    /// Stores what a command has learned about the context `name`, unless its address has changed meanwhile.
    pub(super) fn remember(name: &str, host: &str, swarm: &KnownSwarm) {
        // Under `sudo -E`, root would take the file from its owner.
        let file = directory().and_then(|dir| fs::metadata(dir.join(FILE)).ok());
        if file.is_none_or(|file| file.uid() != nix::unistd::geteuid().as_raw()) {
            return;
        }
        // A command also works with a file that is read-only.
        let _ = Self::change(|file| {
            let stored = file.contexts.get_mut(name).filter(|stored| stored.host == host);
            stored.into_iter().for_each(|stored| stored.swarm = swarm.clone());
            Ok(())
        });
    }

    pub(super) fn get(&self, name: &str) -> anyhow::Result<StoredContext> {
        if name == DEFAULT {
            return Ok(StoredContext {
                host: HOST_DEFAULT.into(),
                description: "This machine".into(),
                ..StoredContext::default()
            });
        }
        let found = self.contexts.get(name).cloned();
        found.with_context(|| format!("find the context {name:?}: it does not exist; see `skep context ls`"))
    }
}
