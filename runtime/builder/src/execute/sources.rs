//! Loads the images and the contexts of a build.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use skep_image::oci::Platform;
use skep_image::registry::{LayerProgress, LayerState, PullRequest};
use skep_image::{DraftImage, ImageError, parse_reference};
use skep_image_reference::names_registry;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::build::Build;
use super::options::keeps_git_dir;
use super::planning::{IGNORE_FILE, PlannedBuild};
use super::state::SourceFiles;
use crate::cancel::blocking;
use crate::context::{ContextFiles, read_upload, receive_folder};
use crate::error::{BuildError, Result};
use crate::files::FileTree;
use crate::pattern::{PathFilter, ignore_patterns};
use crate::plan::{External, FileSource};
use crate::progress::{ByteMeter, StepReporter};
use crate::remote::GitSource;
use crate::{ClusterBase, ClusterSearch, ContextSource, FolderQuery, NoCache};

impl Build {
    /// Returns an image, or `None` for a named context that is no image.
    pub(super) async fn load_image(&self, external: &External) -> Result<Option<Arc<DraftImage>>> {
        let name = match self.request.named_contexts.get(&external.name).filter(|_| external.is_context) {
            None => &external.name,
            Some(ContextSource::Image(name)) => name,
            Some(ContextSource::Built(built)) => return Ok(Some(built.draft())),
            Some(_) => return Ok(None),
        };
        let step = self.reporter.start(&format!("[internal] load metadata for {name}")).await;
        let image = step.run(Box::pin(self.find_or_pull(name, external.platform.as_ref(), &step))).await?;
        Ok(Some(Arc::new(image)))
    }

    async fn hold_image(&self, name: &str) -> Result<Result<DraftImage, ImageError>> {
        let (store, name, client) = (self.host.images.store().clone(), name.to_owned(), Arc::clone(&self.client));
        blocking(move || {
            let held = store.hold_image(&name);
            if let (Ok(image), Some(limits)) = (&held, client.limits())
                && !limits.allows_image(&store.get(&image.config.digest().to_string())?)
                && !store.lost_name(image.config.digest()).is_some_and(|name| limits.owns_name(&name))
            {
                return Err(BuildError::invalid(format!(
                    "the image {name} is outside the stacks of this token; use an image of a registry or of your stack"
                )));
            }
            Ok(held)
        })
        .await
    }

    pub(super) fn check_git(&self) -> Result<()> {
        if self.client.limits().is_none_or(|limits| limits.allows_host_network()) {
            return Ok(());
        }
        Err(BuildError::invalid(
            "git would use the network of the node; clone the repository in a RUN, or ADD the URL of an archive",
        ))
    }

    /// Returns the cluster's image for a name, and whether the machine's image with this name is another one.
    async fn find_in_cluster(
        &self,
        name: &str,
        platform: Option<&Platform>,
        search: ClusterSearch,
        step: &StepReporter,
    ) -> Result<(Option<DraftImage>, bool)> {
        let failed = |why: String| BuildError::failed(format!("failed to get {name} from the cluster: {why}"));
        let ClusterBase { digest, hides_local, note } = match self.client.cluster_base(name, platform, search).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                let note = format!("the managers do not answer, so the cluster was not searched for {name}");
                ClusterBase { note, ..ClusterBase::default() }
            }
            found => found.map_err(|why| failed(why.to_string()))?,
        };
        if !note.is_empty() {
            step.note(note).await;
        }
        let Some(digest) = digest else { return Ok((None, hides_local)) };
        let store = self.host.images.store().clone();
        let image = blocking(move || Ok(store.hold_image(&digest)?)).await?;
        match platform.map(|wanted| image.config.other_platform(wanted)).transpose()?.flatten().zip(platform) {
            Some((has, wanted)) => Err(failed(format!("it is for {has}, not {wanted}; push it for both"))),
            None => Ok((Some(image), hides_local)),
        }
    }

    async fn find_or_pull(&self, name: &str, platform: Option<&Platform>, step: &StepReporter) -> Result<DraftImage> {
        let (found, hides_local) = self.find_in_cluster(name, platform, ClusterSearch::Pushed, step).await?;
        if let Some(image) = found {
            return Ok(image);
        }
        let mut local_platform = None;
        if !hides_local {
            match self.hold_image(name).await? {
                Ok(image) => {
                    local_platform = platform.map(|wanted| image.config.other_platform(wanted)).transpose()?.flatten();
                    if local_platform.is_none() && (!self.request.pull || name.starts_with("sha256:")) {
                        return Ok(image);
                    }
                }
                Err(ImageError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let has_own = self.host.images.store().own_image(name).is_some();
        let keeps_name = has_own && (hides_local || self.client.limits().is_some());
        let pulled = self.pull(name, platform, keeps_name, step).await;
        let needs_registry = (has_own && !hides_local) || (self.request.pull && names_registry(name));
        if pulled.is_err()
            && !needs_registry
            && let (Some(image), _) = self.find_in_cluster(name, platform, ClusterSearch::Nodes, step).await?
        {
            return Ok(image);
        }
        let id = pulled.map_err(|error| match local_platform.zip(platform) {
            Some((has, wanted)) => {
                BuildError::failed(format!("the local image {name} is for {has}, not {wanted}; {error}"))
            }
            None => error,
        })?;
        Ok(self.hold_image(&id).await??)
    }

    /// Pulls an image and returns its id. With `keeps_name`, the name stays with the machine's own image.
    async fn pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        keeps_name: bool,
        step: &StepReporter,
    ) -> Result<String> {
        let (registries, mut name) = (self.host.images.registries(), parse_reference(name)?);
        let credentials = self.client.credentials(name.registry()).await;
        // A pull by tag would give the local name to an image that cannot run here.
        let is_foreign = platform.is_some_and(|wanted| Platform::of_this_processor().distance(wanted).is_none());
        if name.digest().is_none() && (keeps_name || is_foreign) {
            let digest = registries.resolve(&name, credentials.as_ref()).await.map_err(BuildError::failed_to)?;
            name = parse_reference(&format!("{}@{digest}", name.repository()))?;
        }
        let pull = registries.pull(PullRequest { name, platform: platform.cloned(), credentials });
        let (mut progress, mut meter) = (pull.progress(), step.meter("pulling".to_owned()));
        let mut pulling = Box::pin(pull.finish());
        loop {
            tokio::select! {
                biased;
                Ok(()) = progress.changed() => show_pull(&progress.borrow().layers, &mut meter),
                pulled = &mut pulling => return Ok(pulled.map_err(BuildError::failed_to)?.image.id),
            }
        }
    }

    /// Loads the parts of the contexts that the steps read.
    pub(super) async fn load_contexts(&self, planned: &mut PlannedBuild) -> Result<()> {
        if let Some(paths) = planned.plan.paths_in(&FileSource::Context) {
            let ignore = planned.dockerfile.ignore.take();
            let files = match planned.whole_context.take() {
                Some(whole) => without_ignored(whole, ignore).await?,
                None => self.load_context(&self.request.context, "[internal]", paths, ignore).await?,
            };
            planned.sources.insert(FileSource::Context, SourceFiles::Context(Arc::new(files)));
        }
        for external in &planned.contexts {
            let (source, name) = (FileSource::External(external.clone()), &external.name);
            let Some(paths) = planned.plan.paths_in(&source) else { continue };
            let files = self
                .load_context(&self.request.named_contexts[name], &format!("[context {name}]"), paths, None)
                .await?;
            planned.sources.insert(source, SourceFiles::Context(Arc::new(files)));
        }
        Ok(())
    }

    async fn load_context(
        &self,
        source: &ContextSource,
        prefix: &str,
        paths: Vec<String>,
        ignore: Option<Vec<u8>>,
    ) -> Result<ContextFiles> {
        let title = format!("{prefix} load build context");
        let ContextSource::Folder(name) = source else {
            return without_ignored(self.load_whole(source, &title).await?, ignore).await;
        };
        let (cache, client) = (&self.host.cache, &*self.client);
        let excludes = self.ignored_in(name, prefix, ignore).await?;
        ignore_filter(&excludes)?;
        let step = self.reporter.start(&title).await;
        let query = FolderQuery { name: name.clone(), excludes, paths };
        step.run(receive_folder(cache, client, query, &step, self.request.no_cache == NoCache::None)).await
    }

    /// Returns the patterns of `ignore`, or else those of the `.dockerignore` in the client's folder `name`.
    pub(super) async fn ignored_in(
        &self,
        name: &str,
        prefix: &str,
        mut ignore: Option<Vec<u8>>,
    ) -> Result<Vec<String>> {
        if ignore.is_none() {
            let step = self.reporter.start(&format!("{prefix} load {IGNORE_FILE}")).await;
            let query =
                FolderQuery { name: name.to_owned(), excludes: Vec::new(), paths: vec![IGNORE_FILE.to_owned()] };
            let files = step.run(receive_folder(&self.host.cache, &*self.client, query, &step, false)).await?;
            ignore = files.tree.read(IGNORE_FILE)?;
        }
        Ok(ignore_patterns(&ignore.unwrap_or_default()))
    }

    /// Loads a context that is no folder of the client.
    pub(super) async fn load_whole(&self, source: &ContextSource, title: &str) -> Result<ContextFiles> {
        let step = self.reporter.start(title).await;
        step.run(Box::pin(self.fetch_whole(source, &step))).await
    }

    async fn fetch_whole(&self, source: &ContextSource, step: &StepReporter) -> Result<ContextFiles> {
        let (folder, cancel) = (self.host.cache.new_folder()?, self.cancel.clone());
        let input: Box<dyn Read + Send> = match source {
            ContextSource::Upload(name) => {
                let chunks = ReceiverStream::new(self.client.open_upload(name).await?);
                let mut meter = step.meter("transferring context".to_owned());
                let chunks = chunks.inspect_ok(move |chunk| meter.add(chunk.len() as u64));
                // A cancelled build must not wait for a stalled client.
                let chunks = chunks.take_until(Box::pin(cancel.clone().cancelled_owned()));
                Box::new(SyncIoBridge::new(StreamReader::new(chunks)))
            }
            ContextSource::Url(url) => {
                if let Some(mut repository) = GitSource::parse(url).map_err(BuildError::failed_to)? {
                    if matches!(&self.request.context, ContextSource::Url(main) if main == url) {
                        repository.keep_git_dir |= keeps_git_dir(&self.request)?;
                    }
                    return self.checkout(&repository).await;
                }
                let file = folder.path.join("download");
                self.download(url, None, &file).await?;
                Box::new(File::open(file)?)
            }
            ContextSource::Empty => return Ok(ContextFiles::new(FileTree::empty(), None)),
            _ => {
                return Err(BuildError::invalid(
                    "an image cannot be the main context; give it a name with --build-context",
                ));
            }
        };
        blocking(move || read_upload(input, folder, &cancel)).await
    }
}

fn show_pull(layers: &[LayerProgress], meter: &mut ByteMeter) {
    let received = |layer: &LayerProgress| match layer.state {
        LayerState::Waiting => 0,
        LayerState::Downloading(bytes) => bytes,
        _ => layer.size_bytes,
    };
    let total_bytes = layers.iter().map(|layer| layer.size_bytes).fold(0, u64::saturating_add);
    meter.set(layers.iter().map(received).fold(0, u64::saturating_add), total_bytes);
}

pub(super) fn ignore_filter(patterns: &[String]) -> Result<PathFilter> {
    PathFilter::new(patterns).map_err(|error| BuildError::invalid(format!("{IGNORE_FILE}: {error}")))
}

/// Applies `ignore`, or else the `.dockerignore` of the context.
async fn without_ignored(mut context: ContextFiles, ignore: Option<Vec<u8>>) -> Result<ContextFiles> {
    blocking(move || {
        let text = ignore.or(context.tree.read(IGNORE_FILE)?).unwrap_or_default();
        let files = context.tree.walk_filtered(Path::new(""), &ignore_filter(&ignore_patterns(&text))?)?;
        context.tree = FileTree::Listed(files.into_iter().collect());
        Ok(context)
    })
    .await
}
