//! Finds the stages that the target needs, and plans them in the order of their dependencies.

use std::collections::BTreeMap;

use skep_image::oci::Platform;

use super::checks::{check_bases, check_stage};
use super::globals::GlobalScope;
use super::stage::StagePlanner;
use super::{BaseConfigs, BuildPlan, External, FileSource, ImageDraft, PlanOptions, Planned};
use crate::dockerfile::{
    Checks, Dockerfile, DockerfileError, LineRange, StageText, Statement, StatementKind, parse_trigger,
};

/// A longer chain of stages that depend on each other is refused.
const DEPTH_MAX: usize = 256;

/// Plans a build, or returns the images whose configurations are missing in `configs`. Adds warnings to `checks`.
///
/// # Errors
/// If an instruction of a needed stage is invalid, or if stages need each other.
pub fn plan(
    file: &Dockerfile,
    options: &PlanOptions,
    configs: &BaseConfigs,
    checks: &Checks,
) -> Result<Planned, DockerfileError> {
    let scope = GlobalScope::new(file, options, checks)?;
    let epoch = scope.epoch().map_err(DockerfileError::of_file)?;
    let mut graph =
        StageGraph { scope: &scope, configs, missing: BTreeMap::new(), path: Vec::new(), order: Vec::new() };
    graph.visit(scope.target)?;
    if checks.covers_all_stages {
        for index in 0..file.stages.len() {
            graph.visit(index)?;
        }
    }
    if !graph.missing.is_empty() {
        return Ok(Planned::Needs(graph.missing));
    }
    check_bases(&scope);
    let mut planners = Vec::new();
    for node in &graph.order {
        let lines = file.stages[node.index].lines;
        let mut planner = StagePlanner::new(&scope, node, &planners, configs).map_err(|reason| lines.error(reason))?;
        check_stage(&planner, node);
        for statement in &node.statements {
            planner.apply(statement).map_err(|reason| statement.lines.error(reason))?;
        }
        planner.image.epoch = epoch;
        if node.index == scope.target {
            planner.image.config.labels.extend(options.labels.clone());
            if options.target_platform.is_some() {
                planner.image.set_platform(&scope.target_platform);
            }
        }
        planners.push(planner);
    }
    Ok(Planned::Ready(BuildPlan { stages: planners.into_iter().map(StagePlanner::finish).collect() }))
}

/// A needed stage whose names are resolved.
pub(super) struct StageNode {
    /// The position in the Dockerfile.
    pub(super) index: usize,
    pub(super) base: FileSource,
    pub(super) platform: Option<Platform>,
    /// The triggers of the base, and then the stage's own instructions.
    pub(super) statements: Vec<Statement>,
    /// The meaning of each `--from` in the instructions.
    pub(super) sources: BTreeMap<String, FileSource>,
    /// Whether a named context replaces the stage.
    is_replaced: bool,
}

struct StageGraph<'a> {
    scope: &'a GlobalScope<'a>,
    configs: &'a BaseConfigs,
    missing: BTreeMap<External, LineRange>,
    /// The stages whose visits have not ended.
    path: Vec<usize>,
    order: Vec<StageNode>,
}

impl StageGraph<'_> {
    /// Adds a stage after its dependencies, and returns its position in the plan.
    fn visit(&mut self, index: usize) -> Result<usize, DockerfileError> {
        if let Some(position) = self.order.iter().position(|node| node.index == index) {
            return Ok(position);
        }
        self.path.push(index);
        let scope = self.scope;
        let StageText { lines, name, statements: own, .. } = &scope.file.stages[index];
        let platform = scope.platform_of(index).map_err(|reason| lines.error(reason))?;
        let replacement = name.as_ref().and_then(|name| scope.context(name, platform.as_ref()));
        let is_replaced = replacement.is_some();
        let base = replacement.map_or_else(|| scope.base_of(index, platform.as_ref()), Ok);
        let base = self.require(base.map_err(|reason| lines.error(reason))?, *lines)?;
        let (mut statements, mut sources) = (Vec::new(), BTreeMap::new());
        if !is_replaced {
            for trigger in self.triggers(&base) {
                scope.budget.spend(trigger.len() + size_of::<Statement>()).map_err(|reason| lines.error(reason))?;
                statements.push(parse_trigger(&trigger, *lines)?);
            }
            statements.extend_from_slice(own);
        }
        for statement in &statements {
            for name in statement.source_names() {
                let source = scope.source(name).map_err(|reason| statement.lines.error(reason))?;
                sources.insert(name.to_owned(), self.require(source, statement.lines)?);
            }
        }
        self.path.pop();
        self.order.push(StageNode { index, base, platform, statements, sources, is_replaced });
        Ok(self.order.len() - 1)
    }

    /// Adds a dependency. A stage gets its position in the plan instead of that in the Dockerfile.
    fn require(&mut self, source: FileSource, lines: LineRange) -> Result<FileSource, DockerfileError> {
        match &source {
            FileSource::Stage(index) if self.path.contains(index) => {
                let cycle = self.path.iter().skip_while(|it| *it != index).chain([index]);
                let names = cycle.map(|it| self.scope.stage_name(*it)).collect::<Vec<_>>().join(" -> ");
                Err(lines.error(format!("the stages form a cycle ({names}); remove one of these references")))
            }
            FileSource::Stage(_) if self.path.len() == DEPTH_MAX => {
                Err(lines.error(format!("more than {DEPTH_MAX} stages build on each other; merge some of them")))
            }
            FileSource::Stage(index) => self.visit(*index).map(FileSource::Stage),
            FileSource::External(external) if !self.configs.contains_key(external) => {
                self.missing.entry(external.clone()).or_insert(lines);
                Ok(source)
            }
            _ => Ok(source),
        }
    }

    fn triggers(&self, base: &FileSource) -> Vec<String> {
        match base {
            FileSource::Stage(position) if self.order[*position].is_replaced => {
                self.triggers(&self.order[*position].base)
            }
            FileSource::Stage(position) => {
                let trigger = |statement: &Statement| match &statement.kind {
                    StatementKind::Onbuild(text) => Some(text.clone()),
                    _ => None,
                };
                self.order[*position].statements.iter().filter_map(trigger).collect()
            }
            // The planner of the stage reports an invalid configuration.
            FileSource::External(external) => {
                let image = self.configs.get(external).and_then(|config| ImageDraft::inherit(config).ok());
                image.map(|image| image.config.on_build).unwrap_or_default()
            }
            FileSource::Scratch | FileSource::Context => Vec::new(),
        }
    }
}
