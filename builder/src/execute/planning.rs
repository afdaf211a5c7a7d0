//! Reads the Dockerfile of a build, and gives the planner the images that it asks for.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_image::oci::Platform;

use super::build::Build;
use super::state::{SourceFiles, StageState};
use crate::cancel::blocking;
use crate::context::{ContextFiles, receive_folder};
use crate::dockerfile::{Dockerfile, DockerfileError, LineRange};
use crate::error::{BuildError, ErrorLocation, Result};
use crate::files::FileTree;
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
    pub(crate) async fn plan(&self) -> Result<PlannedBuild> {
        let request = &self.request;
        let whole_context = match &request.context {
            ContextSource::Folder(_) => None,
            source => Some(self.load_whole(source, "[internal] load build context").await?),
        };
        let dockerfile = self.read_dockerfile(whole_context.as_ref()).await?;
        let options = PlanOptions {
            target: request.target.clone(),
            build_args: request.arguments.clone(),
            labels: request.labels.clone(),
            contexts: request.named_contexts.keys().cloned().collect(),
            build_platform: Platform::of_this_machine(),
            target_platform: request.platform.clone(),
        };
        let (mut configs, mut sources, mut contexts) = (BaseConfigs::new(), BTreeMap::new(), Vec::new());
        loop {
            let (text, options, known) = (dockerfile.text.clone(), options.clone(), configs.clone());
            let planned = blocking(move || Ok(Dockerfile::parse(&text).and_then(|file| plan(&file, &options, &known))));
            let needs = match planned.await?.map_err(|error| dockerfile.refuse(error))? {
                Planned::Ready(plan) => return Ok(PlannedBuild { plan, dockerfile, sources, contexts, whole_context }),
                Planned::Needs(needs) => needs,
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
        }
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
