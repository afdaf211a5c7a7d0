//! Takes the result of a step from the cache, or makes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_image::archive::ArchiveLimits;
use skep_image::oci::Platform;
use skep_image::{Digest, HeldLayer};

use super::build::Build;
use super::state::{SourceFiles, StageState};
use crate::cache::{BuildCache, CacheEntry, CacheKind, EntryHeader, Fingerprints, Recipe, digest_of};
use crate::cancel::{blocking, unless_cancelled};
use crate::error::{BuildError, Result};
use crate::plan::{BuildStep, CopySource, FileSource, RunStep, StepAction};
use crate::progress::StepReporter;

/// A step whose sources are complete.
pub(super) struct ActiveStep {
    pub(super) build: Arc<Build>,
    pub(super) reporter: StepReporter,
    pub(super) step: BuildStep,
    pub(super) platform: Platform,
    /// The value of `SOURCE_DATE_EPOCH`.
    pub(super) epoch_s: Option<i64>,
    pub(super) uses_cache: bool,
    pub(super) before: StageState,
    pub(super) sources: Vec<(FileSource, SourceFiles)>,
}

pub(super) struct StepResult {
    entry: Arc<CacheEntry>,
    is_cached: bool,
}

impl ActiveStep {
    pub(super) async fn execute(self: &Arc<Self>) -> Result<Arc<CacheEntry>> {
        let shortcut = self.shortcut();
        let has_shortcut = |entry: &CacheEntry| entry.usage.lock().shortcut == shortcut && self.accepts(entry);
        let found = shortcut.as_ref().and_then(|_| self.cache().find(has_shortcut).pop());
        let result = match (found, &self.step.action) {
            (Some(entry), _) => Ok(self.reuse(entry)),
            (None, StepAction::Run(run)) => Box::pin(self.run(run)).await,
            (None, StepAction::Copy(copy)) => Box::pin(self.copy(copy)).await,
            (None, StepAction::MakeDir { path, owner }) => self.make_dir(path.clone(), owner.clone()).await,
        };
        let is_cached = result.as_ref().is_ok_and(|result| result.is_cached);
        let entry = self.reporter.finish(result, is_cached).await?.entry;
        entry.usage.lock().shortcut = shortcut;
        Ok(entry)
    }

    pub(super) fn cache(&self) -> &BuildCache {
        &self.build.host.cache
    }

    pub(super) fn source(&self, wanted: &FileSource) -> SourceFiles {
        let found = self.sources.iter().find(|(source, _)| source == wanted);
        found.map_or_else(|| SourceFiles::Layers(StageState::of_image(Vec::new())), |(_, files)| files.clone())
    }

    /// Runs `work` on a thread that may block, when the future is first polled.
    pub(super) async fn on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let step = Arc::clone(self);
        blocking(move || work(&step)).await
    }

    /// Returns whether the step may use an entry. `--no-cache` refuses those of earlier builds.
    pub(super) fn accepts(&self, entry: &CacheEntry) -> bool {
        self.uses_cache || entry.header.created_ns >= self.build.started_ns
    }

    fn recipe(&self) -> Recipe {
        let (parent, scope) = (Some(self.before.key.clone()), self.build.client.cache_scope());
        let StepAction::Run(run) = &self.step.action else {
            let is_linked = matches!(&self.step.action, StepAction::Copy(copy) if copy.link);
            let instruction = digest_of(&(scope, &self.step.action));
            // As in Docker, a new epoch does not repeat a copy, whose key has no times.
            let epoch = self.epoch_s.filter(|_| matches!(self.step.action, StepAction::MakeDir { .. }));
            return Recipe {
                parent: parent.filter(|_| !is_linked),
                instruction,
                variables: BTreeMap::new(),
                settings: epoch.iter().map(|epoch| ("SOURCE_DATE_EPOCH".to_owned(), digest_of(epoch))).collect(),
            };
        };
        let sandbox = &self.build.request.sandbox;
        let hosts: Vec<_> = sandbox.hosts.iter().map(|line| line.split_once(' ').map(|(_, names)| names)).collect();
        let command = RunStep { env: Vec::new(), ..run.clone() };
        let variables = run.env.iter().filter_map(|variable| variable.split_once('='));
        let settings = [
            ("platform", digest_of(&self.platform)),
            ("network", digest_of(&sandbox.network)),
            ("hostname", digest_of(&sandbox.hostname)),
            ("extra hosts", digest_of(&hosts)),
        ];
        Recipe {
            parent,
            instruction: digest_of(&(scope, command)),
            settings: settings.map(|(name, value)| (name.to_owned(), value)).into(),
            variables: variables.map(|(name, value)| (name.to_owned(), Digest::of(value.as_bytes()))).collect(),
        }
    }

    /// Returns a key for which no file must be read, if all sources are stages, images or downloads
    /// with a checksum.
    fn shortcut(&self) -> Option<Digest> {
        let can_change =
            |source: &CopySource| matches!(source, CopySource::Url { checksum: None, .. } | CopySource::Git(_));
        match &self.step.action {
            StepAction::Copy(copy) if copy.sources.iter().any(can_change) => return None,
            StepAction::Run(_) | StepAction::MakeDir { .. } if self.sources.is_empty() => return None,
            _ => {}
        }
        let keys: Vec<_> = self.sources.iter().map(|(_, files)| Some(&files.state()?.key)).collect::<Option<_>>()?;
        Some(digest_of(&(&self.before.key, self.recipe(), keys)))
    }

    fn reuse(&self, entry: Arc<CacheEntry>) -> StepResult {
        self.cache().touch(&entry);
        StepResult { entry, is_cached: true }
    }

    /// Returns the cached result for `inputs`, or else awaits `make` and caches its layer.
    pub(super) async fn cached_or(
        self: &Arc<Self>,
        inputs: Fingerprints,
        make: impl Future<Output = Result<Option<HeldLayer>>>,
    ) -> Result<StepResult> {
        let recipe = self.recipe();
        let key = digest_of(&(&recipe, inputs.digest()));
        // Equal steps of concurrent stages and builds run only once.
        let _lock = unless_cancelled(&self.build.cancel, self.cache().lock_of(&key).write_owned()).await?;
        if let Some(entry) = self.cache().get(&key).filter(|entry| self.accepts(entry)) {
            return Ok(self.reuse(entry));
        }
        let header = || EntryHeader {
            recipe: Some(recipe.clone()),
            variables: self.step.variables.clone(),
            ..EntryHeader::new(key.clone(), CacheKind::Step, &self.step.title)
        };
        let wanted = header();
        let (reason, inputs) = self.on_thread(move |step| Ok((step.explain(&wanted, &inputs), inputs))).await?;
        if let Some(reason) = reason {
            self.reporter.note(format!("not cached: {reason}")).await;
        }
        let (layer, layers_max) = (make.await?, ArchiveLimits::DEFAULT.layers);
        if layer.is_some() && self.before.layers.len() >= layers_max {
            return Err(BuildError::failed(format!("an image can have at most {layers_max} layers; join some steps")));
        }
        let header = header();
        let entry =
            self.on_thread(move |step| Ok(step.cache().insert(header, layer, inputs.store(step.cache())?))).await?;
        Ok(StepResult { entry, is_cached: false })
    }

    fn explain(&self, wanted: &EntryHeader, inputs: &Fingerprints) -> Option<String> {
        let other_parent =
            if self.before.steps.is_empty() { "the base image changed" } else { "an earlier step changed" };
        if self.uses_cache { self.cache().explain(wanted, inputs, other_parent) } else { None }
    }
}
