//! Runs the stages of a build in parallel.

use std::sync::{Arc, OnceLock};

use futures_util::future::join_all;
use skep_engine::image::Images;
use skep_engine::network::Networks;
use skep_runtime::Runtime;
use tokio::sync::{SetOnce, mpsc};
use tokio_util::sync::CancellationToken;

use super::planning::PlannedBuild;
use super::run::check_allowed;
use super::state::{BuiltImage, SourceFiles, StageState};
use super::step::ActiveStep;
use crate::cache::{BuildCache, Recipe, now_ns};
use crate::cancel::unless_cancelled;
use crate::error::{BuildError, Result};
use crate::plan::{BuildStage, FileSource};
use crate::progress::BuildReporter;
use crate::{BuildClient, BuildEvent, BuildRequest, NoCache};

/// The parts of the machine that builds use.
#[derive(Clone, Debug)]
pub(crate) struct BuildHost {
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) images: Images,
    pub(crate) networks: Networks,
    pub(crate) cache: Arc<BuildCache>,
}

/// One build.
pub(crate) struct Build {
    pub(super) host: BuildHost,
    pub(super) request: BuildRequest,
    pub(super) client: Arc<dyn BuildClient>,
    pub(super) reporter: BuildReporter,
    pub(super) cancel: CancellationToken,
    pub(super) started_ns: i64,
}

impl Build {
    pub(crate) fn new(
        host: BuildHost,
        request: BuildRequest,
        client: Arc<dyn BuildClient>,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        let reporter = BuildReporter::new(events, cancel.clone(), &request.secret_arguments());
        Arc::new(Self { host, request, client, reporter, cancel, started_ns: now_ns() })
    }

    /// Returns the targets that the build may reach, if it is confined.
    pub(super) fn reach(&self) -> Option<Vec<skep_common::reach::ReachTarget>> {
        self.client.limits().and_then(|limits| limits.confined()).or_else(|| self.request.sandbox.confined.clone())
    }

    pub(crate) async fn execute(self: Arc<Self>) -> Result<BuiltImage> {
        Box::pin(Arc::clone(&self).execute_stages()).await.map_err(|error| self.reporter.hide(error))
    }

    async fn execute_stages(self: Arc<Self>) -> Result<BuiltImage> {
        let mut planned = Box::pin(self.plan(false)).await?;
        // The classic builder shows the rules only if they are binding.
        if planned.has_binding_rules || !self.request.reports_all_instructions {
            for warning in &planned.warnings {
                self.reporter.warn(warning.to_string()).await;
            }
        }
        if planned.has_binding_rules {
            planned.report().verdict()?;
        }
        for stage in &planned.plan.stages {
            for step in &stage.steps {
                let allowed = check_allowed(&step.action, &stage.platform, &self.request.sandbox);
                allowed.map_err(|error| planned.dockerfile.locate(error, step.lines))?;
            }
        }
        Box::pin(self.load_contexts(&mut planned)).await?;
        let results = planned.plan.stages.iter().map(|_| SetOnce::new()).collect();
        let graph = StageGraph { build: &self, planned: &planned, results };
        if self.request.reports_all_instructions {
            self.all(vec![graph.run_in_order()]).await?;
        } else {
            self.all((0..graph.results.len()).map(|index| graph.run_stage(index)).collect()).await?;
        }
        let state = graph.results.last().and_then(SetOnce::get).expect("the target has run").clone();
        BuiltImage::new(&planned.plan.target().image, state)
    }

    /// Waits for all futures. The first failure cancels the build, and is the result.
    pub(super) async fn all<T>(&self, futures: Vec<impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
        let first = OnceLock::new();
        let mut watched = Vec::new();
        for future in futures {
            watched.push(async {
                future.await.map_err(|error| {
                    first.get_or_init(|| if self.cancel.is_cancelled() { BuildError::cancelled() } else { error });
                    self.cancel.cancel();
                })
            });
        }
        let values = join_all(watched).await.into_iter().flatten().collect();
        first.into_inner().map_or(Ok(values), Err)
    }

    fn uses_cache(&self, stage: &BuildStage) -> bool {
        match &self.request.no_cache {
            NoCache::None => true,
            NoCache::All => false,
            NoCache::Stages(names) => !names.iter().any(|name| name.eq_ignore_ascii_case(&stage.name)),
        }
    }
}

struct StageGraph<'a> {
    build: &'a Arc<Build>,
    planned: &'a PlannedBuild,
    results: Vec<SetOnce<StageState>>,
}

impl StageGraph<'_> {
    /// Returns the files of a source. Waits for a stage.
    async fn files(&self, source: &FileSource) -> Result<SourceFiles> {
        if let FileSource::Stage(index) = source {
            let state = unless_cancelled(&self.build.cancel, self.results[*index].wait()).await?;
            return Ok(SourceFiles::Layers(state.clone()));
        }
        let scratch = || SourceFiles::Layers(StageState::of_image(Vec::new()));
        Ok(self.planned.sources.get(source).cloned().unwrap_or_else(scratch))
    }

    /// Runs one stage at a time, in the order of the file, for a client that shows one stream of text.
    async fn run_in_order(&self) -> Result<()> {
        for (_, title) in self.planned.listing.group(0) {
            self.build.reporter.start(title).await.succeed(false).await;
        }
        let stages = &self.planned.plan.stages;
        let is_missing =
            |source: &FileSource| matches!(source, FileSource::Stage(it) if !self.results[*it].initialized());
        let mut waiting = Vec::from_iter(0..stages.len());
        waiting.sort_by_key(|index| stages[*index].lines);
        let can_run = |stage: &BuildStage| {
            !is_missing(&stage.base) && !stage.steps.iter().flat_map(|step| step.action.sources()).any(is_missing)
        };
        while let Some(position) = waiting.iter().position(|index| can_run(&stages[*index])) {
            Box::pin(self.run_stage(waiting.remove(position))).await?;
        }
        Ok(())
    }

    async fn run_stage(&self, index: usize) -> Result<()> {
        let (build, stage) = (self.build, &self.planned.plan.stages[index]);
        let base = self.files(&stage.base).await?;
        let mut state = base.state().expect("the planner turns FROM with a folder into COPY").clone();
        let mut listed = self.planned.listing.group(stage.lines.start).iter().peekable();
        let fetching = matches!(stage.base, FileSource::External(_)).then_some(&stage.title);
        if let Some(title) = listed.next().map(|(_, title)| title).or(fetching) {
            build.reporter.start(title).await.succeed(false).await;
        }
        for step in &stage.steps {
            while let Some((_, title)) = listed.next_if(|(line, _)| *line < step.lines.start) {
                self.report_setting(title, stage, &state).await;
            }
            let title = match listed.next_if(|(line, _)| *line == step.lines.start) {
                Some((_, title)) => title.as_str(),
                // A trigger of the base image has no number.
                None if build.request.reports_all_instructions => step.title.split_once("] ").unwrap_or_default().1,
                None => &step.title,
            };
            let mut sources = Vec::new();
            for source in step.action.sources() {
                sources.push((source.clone(), self.files(source).await?));
            }
            let active = Arc::new(ActiveStep {
                build: Arc::clone(build),
                reporter: build.reporter.start(title).await,
                step: step.clone(),
                platform: stage.platform.clone(),
                epoch_s: stage.image.epoch_seconds(),
                uses_cache: build.uses_cache(stage),
                before: state.clone(),
                sources,
            });
            let entry = Box::pin(active.execute()).await;
            state = state.after(entry.map_err(|error| self.planned.dockerfile.locate(error, step.lines))?);
        }
        for (_, title) in listed {
            self.report_setting(title, stage, &state).await;
        }
        let _ = self.results[index].set(state);
        Ok(())
    }

    /// Reports an instruction such as `ENV`. It needs no work, and counts as cached if an earlier build has
    /// reached the same state.
    async fn report_setting(&self, title: &str, stage: &BuildStage, state: &StageState) {
        let build = self.build;
        let follows = |recipe: &Recipe| recipe.parent.as_ref() == Some(&state.key);
        let next = build.host.cache.find(|entry| entry.header.recipe.as_ref().is_some_and(follows));
        let is_known = next.iter().chain(state.steps.last()).any(|entry| entry.header.created_ns < build.started_ns);
        build.reporter.start(title).await.succeed(is_known && build.uses_cache(stage)).await;
    }
}
