//! Reads the Dockerfile of a build, and gives the planner the images that it asks for.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use skep_image::oci::Platform;

use super::build::Build;
use super::listing::Listing;
use super::options::{CHECK_ARGUMENT, unused_options};
use super::sources::ignore_filter;
use super::state::{SourceFiles, StageState};
use crate::cancel::blocking;
use crate::context::{ContextFiles, receive_folder};
use crate::dockerfile::{CheckWarning, Checks, Dockerfile, DockerfileError, LineRange};
use crate::error::{BuildError, ErrorLocation, Result};
use crate::files::FileTree;
use crate::pattern::{PathFilter, ignore_patterns};
use crate::plan::{BaseConfigs, BuildPlan, External, FileSource, PlanOptions, Planned, plan};
use crate::{ContextSource, DockerfileSource, FolderQuery};

pub(super) const IGNORE_FILE: &str = ".dockerignore";

/// A plan, and the sources that are loaded so far.
pub(crate) struct PlannedBuild {
    pub(super) plan: BuildPlan,
    pub(super) dockerfile: DockerfileText,
    pub(super) sources: BTreeMap<FileSource, SourceFiles>,
    /// The named contexts that are no images.
    pub(super) contexts: Vec<External>,
    /// The main context, if it can only be loaded as a whole.
    pub(super) whole_context: Option<ContextFiles>,
    /// Empty unless the client wants to see all instructions.
    pub(super) listing: Listing,
    pub(super) warnings: Vec<CheckWarning>,
    /// Whether a warning fails the build.
    pub(super) has_binding_rules: bool,
}

impl PlannedBuild {
    /// Returns the result of the checks.
    pub(crate) fn report(&self) -> CheckReport {
        CheckReport {
            file: self.dockerfile.name.clone(),
            text: self.dockerfile.text.clone(),
            warnings: self.warnings.clone(),
        }
    }
}

/// The result of the checks of a Dockerfile that has no errors.
#[derive(Debug)]
pub struct CheckReport {
    /// The name of the Dockerfile.
    pub file: String,
    /// The whole Dockerfile.
    pub text: Vec<u8>,
    /// The broken rules, in the order of their lines.
    pub warnings: Vec<CheckWarning>,
}

impl CheckReport {
    /// Treats the warnings as a failure.
    ///
    /// # Errors
    /// If there is a warning.
    pub fn verdict(&self) -> Result<()> {
        if self.warnings.is_empty() {
            return Ok(());
        }
        let rules: BTreeSet<_> = self.warnings.iter().map(|warning| warning.rule).collect();
        let rules = Vec::from_iter(rules).join(", ");
        Err(BuildError::failed(format!(
            "{} fails the checks {rules}; correct it, or name them in # check=skip=RULE,RULE",
            self.file
        )))
    }
}

/// Parses, checks and plans a Dockerfile. `ignored` is set if the build only checks it.
fn plan_text(
    text: &[u8],
    options: &PlanOptions,
    configs: &BaseConfigs,
    ignored: Option<PathFilter>,
) -> Result<(Dockerfile, Planned, Checks), DockerfileError> {
    let file = Dockerfile::parse(text)?;
    let argument = options.build_args.get(CHECK_ARGUMENT).filter(|text| !text.is_empty());
    let mut checks = Checks::of_text(text, argument.map(String::as_str))?;
    checks.covers_all_stages = ignored.is_some() && options.target.is_none();
    checks.ignored = ignored;
    let planned = plan(&file, options, configs, &checks)?;
    Ok((file, planned, checks))
}

/// A Dockerfile as the user wrote it.
pub(super) struct DockerfileText {
    name: String,
    text: Vec<u8>,
    /// The patterns that replace the `.dockerignore` of the context.
    pub(super) ignore: Option<Vec<u8>>,
}

impl DockerfileText {
    /// Returns the names under which a Dockerfile is searched.
    fn names(path: &str) -> Vec<String> {
        let lowercase = path.strip_suffix("Dockerfile").map(|folder| format!("{folder}dockerfile"));
        [path.to_owned()].into_iter().chain(lowercase).collect()
    }

    fn read(tree: &FileTree, path: &str) -> Result<Self> {
        for name in Self::names(path) {
            if let Some(text) = tree.read(&name)? {
                return Ok(Self { ignore: tree.read(&format!("{name}{IGNORE_FILE}"))?, name, text });
            }
        }
        Err(BuildError::invalid(format!(
            "failed to read the Dockerfile {path:?}: no such file; name another one with -f"
        )))
    }

    pub(super) fn locate(&self, error: BuildError, lines: LineRange) -> BuildError {
        let [first_line, last_line] = [lines.start, lines.end].map(|line| u32::try_from(line).unwrap_or(u32::MAX));
        let location = ErrorLocation { file: self.name.clone(), text: self.text.clone(), first_line, last_line };
        BuildError { location: Some(Box::new(location)), ..error }
    }

    fn refuse(&self, error: DockerfileError) -> BuildError {
        match error.lines {
            Some(lines) => self.locate(BuildError::invalid(error.reason), lines),
            None => BuildError::invalid(error.reason),
        }
    }
}

impl Build {
    /// Plans the build. With `only_checks`, more checks run, and the plan must not run.
    pub(crate) async fn plan(&self, only_checks: bool) -> Result<PlannedBuild> {
        let request = &self.request;
        let whole_context = match &request.context {
            ContextSource::Folder(_) => None,
            source => Some(self.load_whole(source, "[internal] load build context").await?),
        };
        let dockerfile = self.read_dockerfile(whole_context.as_ref()).await?;
        let ignored = if only_checks { Some(self.ignored(&dockerfile, whole_context.as_ref()).await?) } else { None };
        let options = PlanOptions {
            target: request.target.clone(),
            build_args: request.arguments.clone(),
            labels: request.labels.clone(),
            contexts: request.named_contexts.keys().cloned().collect(),
            build_platform: Platform::of_this_machine(),
            target_platform: request.platform.clone(),
        };
        let (mut configs, mut sources, mut contexts) = (BaseConfigs::new(), BTreeMap::new(), Vec::new());
        let (file, plan, checks) = loop {
            let (text, options, known) = (dockerfile.text.clone(), options.clone(), configs.clone());
            let ignored = ignored.clone();
            let planned = blocking(move || Ok(plan_text(&text, &options, &known, ignored)));
            let needs = match planned.await?.map_err(|error| dockerfile.refuse(error))? {
                (file, Planned::Ready(plan), checks) => break (file, plan, checks),
                (_, Planned::Needs(needs), _) => needs,
            };
            let mut loading = Vec::new();
            for (external, lines) in &needs {
                loading
                    .push(async { self.load_image(external).await.map_err(|error| dockerfile.locate(error, *lines)) });
            }
            let images = self.all(loading).await?;
            for (external, image) in needs.into_keys().zip(images) {
                configs.insert(external.clone(), image.as_ref().map_or(Ok(Value::Null), |image| image.config.json())?);
                match image.map(|image| SourceFiles::Layers(StageState::of_image(image.layers.clone()))) {
                    Some(files) => drop(sources.insert(FileSource::External(external), files)),
                    None => contexts.push(external),
                }
            }
        };
        let has_binding_rules = checks.is_error();
        let warnings = checks.warnings.into_inner().into_iter().collect();
        for text in unused_options(request, &file).into_iter().chain(checks.notices.into_inner()) {
            self.reporter.warn(text).await;
        }
        let listing = if request.reports_all_instructions {
            Listing::new(&file, &plan, &request.labels)
        } else {
            Listing::default()
        };
        Ok(PlannedBuild { plan, dockerfile, sources, contexts, whole_context, listing, warnings, has_binding_rules })
    }

    /// Returns the filter of the main context.
    async fn ignored(&self, dockerfile: &DockerfileText, whole: Option<&ContextFiles>) -> Result<PathFilter> {
        let own = dockerfile.ignore.clone();
        if let ContextSource::Folder(name) = &self.request.context {
            return ignore_filter(&self.ignored_in(name, "[internal]", own).await?);
        }
        let text = whole.map(|context| context.tree.read(IGNORE_FILE)).transpose()?.flatten();
        ignore_filter(&ignore_patterns(&own.or(text).unwrap_or_default()))
    }

    async fn read_dockerfile(&self, context: Option<&ContextFiles>) -> Result<DockerfileText> {
        let (folder, path) = match (&self.request.dockerfile, &self.request.context) {
            (DockerfileSource::Text { name, text, ignore }, _) => {
                return Ok(DockerfileText { name: name.clone(), text: text.clone(), ignore: ignore.clone() });
            }
            (DockerfileSource::InFolder { folder, path }, _)
            | (DockerfileSource::InContext(path), ContextSource::Folder(folder)) => (folder, path),
            (DockerfileSource::InContext(path), _) => {
                let context = context.expect("only a folder is loaded later");
                return DockerfileText::read(&context.tree, if context.is_dockerfile { "Dockerfile" } else { path });
            }
        };
        let paths =
            DockerfileText::names(path).into_iter().flat_map(|name| [format!("{name}{IGNORE_FILE}"), name]).collect();
        let query = FolderQuery { name: folder.clone(), excludes: Vec::new(), paths };
        let step = self.reporter.start(&format!("[internal] load build definition from {path}")).await;
        let files = step.run(receive_folder(&self.host.cache, &*self.client, query, &step, false)).await?;
        DockerfileText::read(&files.tree, path)
    }
}
