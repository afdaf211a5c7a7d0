//! Computes the keys of steps, and explains why the cache lacks a key.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use skep_image::{Digest, printable};
use tokio_util::sync::CancellationToken;

use super::{BuildCache, CacheEntry, EntryHeader, Folder};
use crate::files::{FileHash, FileNode};

/// The file with the [`Fingerprints`] in the folder of a step.
const INPUTS: &str = "inputs";

/// An explanation names this many differences, and counts the others.
const NAMED_MAX: usize = 3;

pub(crate) fn digest_of(value: &impl Serialize) -> Digest {
    Digest::of(&serde_json::to_vec(value).expect("the parts of a key can be written as JSON"))
}

/// The parts of the key of a step, except for the files that it reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Recipe {
    /// The state before the step, or `None` if the result does not depend on it.
    pub(crate) parent: Option<Digest>,
    /// The expanded instruction without its environment.
    pub(crate) instruction: Digest,
    /// The digests of the values of `ENV` and `ARG`.
    pub(crate) variables: BTreeMap<String, Digest>,
    /// The digests of the build's settings that a command can notice.
    #[serde(default)]
    pub(crate) settings: BTreeMap<String, Digest>,
}

/// The files that a step reads. Each one has its hash, its path and a zero byte.
#[derive(Debug, Default)]
pub(crate) struct Fingerprints(Vec<u8>);

impl Fingerprints {
    /// Adds the files of one source.
    pub(crate) fn add(
        &mut self,
        files: impl Iterator<Item = (PathBuf, Arc<FileNode>)>,
        cancel: &CancellationToken,
    ) -> io::Result<()> {
        for (path, node) in files {
            self.0.extend_from_slice(&node.fingerprint(cancel)?);
            self.0.extend_from_slice(path.as_os_str().as_bytes());
            self.0.push(0);
        }
        // An empty record separates the sources.
        self.0.extend_from_slice(&[0; size_of::<FileHash>() + 1]);
        Ok(())
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&self.0)
    }

    /// Returns the folder for the entry of the step, if the step reads files.
    pub(crate) fn store(&self, cache: &BuildCache) -> io::Result<Option<Folder>> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let folder = cache.new_folder()?;
        fs::write(folder.path.join(INPUTS), &self.0)?;
        Ok(Some(folder))
    }

    fn by_path(&self) -> BTreeMap<&[u8], &FileHash> {
        let (mut files, mut rest) = (BTreeMap::new(), &self.0[..]);
        while let Some((hash, after)) = rest.split_first_chunk()
            && let Some(end) = after.iter().position(|byte| *byte == 0)
        {
            files.insert(&after[..end], hash);
            rest = &after[end + 1..];
        }
        files
    }
}

impl BuildCache {
    /// Compares a step with the most similar cached step. Returns `None` if no step is similar.
    /// `other_parent` is the explanation if only the state before the step differs.
    pub(crate) fn explain(&self, new: &EntryHeader, inputs: &Fingerprints, other_parent: &str) -> Option<String> {
        let recipe = new.recipe.as_ref()?;
        let latest = |select: &dyn Fn(&Recipe) -> bool| {
            self.find(|entry| entry.header.recipe.as_ref().is_some_and(select)).into_iter().next()
        };
        if let Some(old) = latest(&|old| old.parent == recipe.parent && old.instruction == recipe.instruction) {
            return Some(compare(&old, recipe, inputs));
        }
        if latest(&|old| old.instruction == recipe.instruction).is_some() {
            return Some(other_parent.to_owned());
        }
        let siblings = self.find(|old| old.header.recipe.as_ref().is_some_and(|old| old.parent == recipe.parent));
        let same_text = siblings.iter().find(|old| old.header.description == new.description);
        let found = same_text.map(|old| differences("variable", &old.header.variables, &new.variables));
        let unknown = "the instruction is new, or its text or a variable in it changed";
        (!siblings.is_empty()).then(|| listed(&found.unwrap_or_default(), unknown))
    }
}

fn compare(old: &CacheEntry, recipe: &Recipe, inputs: &Fingerprints) -> String {
    let old_inputs = Fingerprints(fs::read(old.file(INPUTS)).unwrap_or_default());
    let mut found = differences("file", &old_inputs.by_path(), &inputs.by_path());
    if let Some(old) = &old.header.recipe {
        found.extend(differences("variable", &old.variables, &recipe.variables));
        found.extend(differences("the", &old.settings, &recipe.settings));
    }
    listed(&found, "its sources changed")
}

fn listed(found: &[String], if_none: &str) -> String {
    match found.len() {
        0 => if_none.to_owned(),
        1..=NAMED_MAX => found.join(", "),
        count => format!("{}, and {} more", found[..NAMED_MAX].join(", "), count - NAMED_MAX),
    }
}

fn differences<K: Ord + AsRef<[u8]>, V: PartialEq>(
    noun: &str,
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> Vec<String> {
    let changed = new.iter().filter(|(name, value)| old.get(name) != Some(value));
    let changed = changed.map(|(name, _)| (name, if old.contains_key(name) { "changed" } else { "is new" }));
    let removed = old.keys().filter(|name| !new.contains_key(name)).map(|name| (name, "was removed"));
    changed.chain(removed).map(|(name, verb)| format!("{noun} {} {verb}", printable(name.as_ref()))).collect()
}
