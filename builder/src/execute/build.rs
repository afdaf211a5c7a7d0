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
        let reporter = BuildReporter::new(events, cancel.clone());
        Arc::new(Self { host, request, client, reporter, cancel, started_ns: now_ns() })
    }

    pub(crate) async fn execute(self: Arc<Self>) -> Result<BuiltImage> {
        let mut planned = Box::pin(self.plan()).await?;
        for stage in &planned.plan.stages {
            for step in &stage.steps {
                let allowed = check_allowed(&step.action, &stage.platform, &self.request.sandbox);
                allowed.map_err(|error| planned.dockerfile.locate(error, step.lines))?;
            }
        }
        Box::pin(self.load_contexts(&mut planned)).await?;
        let results = planned.plan.stages.iter().map(|_| SetOnce::new()).collect();
        let graph = StageGraph { build: &self, planned: &planned, results };
        let mut states = self.all((0..graph.results.len()).map(|index| graph.run_stage(index)).collect()).await?;
        let state = states.pop().expect("a plan has a target");
        BuiltImage::new(planned.plan.target().image.finish(&state.built_layers()), state)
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

    async fn run_stage(&self, index: usize) -> Result<StageState> {
        let (build, stage) = (self.build, &self.planned.plan.stages[index]);
        let base = self.files(&stage.base).await?;
        let mut state = base.state().expect("the planner turns FROM with a folder into COPY").clone();
        if matches!(stage.base, FileSource::External(_)) || build.request.reports_all_instructions {
            build.reporter.start(&stage.title).await.succeed(false).await;
        }
        for (position, step) in stage.steps.iter().enumerate() {
            self.report_settings(stage, position, &state).await;
            let mut sources = Vec::new();
            for source in step.action.sources() {
                sources.push((source.clone(), self.files(source).await?));
            }
            let active = Arc::new(ActiveStep {
                build: Arc::clone(build),
                reporter: build.reporter.start(&step.title).await,
                step: step.clone(),
                platform: stage.platform.clone(),
                uses_cache: build.uses_cache(stage),
                before: state.clone(),
                sources,
            });
            let entry = Box::pin(active.execute()).await;
            state = state.after(entry.map_err(|error| self.planned.dockerfile.locate(error, step.lines))?);
        }
        self.report_settings(stage, stage.steps.len(), &state).await;
        let _ = self.results[index].set(state.clone());
        Ok(state)
    }

    /// Reports instructions such as `ENV` that come before the step at `position`. They need no work,
    /// and count as cached if an earlier build has reached the same state.
    async fn report_settings(&self, stage: &BuildStage, position: usize, state: &StageState) {
        let build = self.build;
        if !build.request.reports_all_instructions {
            return;
        }
        let follows = |recipe: &Recipe| recipe.parent.as_ref() == Some(&state.key);
        let next = build.host.cache.find(|entry| entry.header.recipe.as_ref().is_some_and(follows));
        let is_known = next.iter().chain(state.steps.last()).any(|entry| entry.header.created_ns < build.started_ns);
        let parent =
            if let FileSource::Stage(index) = stage.base { Some(&self.planned.plan.stages[index].image) } else { None };
        for setting in stage.image.settings_between_steps(parent).get(position).copied().unwrap_or_default() {
            build.reporter.start(&setting.created_by).await.succeed(is_known && build.uses_cache(stage)).await;
        }
    }
}
