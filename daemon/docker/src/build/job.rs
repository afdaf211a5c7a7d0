//! Runs a build for a client, and delivers the result to its outputs.

use std::fmt;
use std::io::{BufWriter, Write};
use std::sync::Arc;

use skep_builder::{
    BuildClient, BuildError, BuildEvent, BuildRequest, Builder, BuiltImage, CheckReport, ErrorLocation,
    FolderEntryKind, StepNumber, StepOutcome, WHOLE_BUILD,
};
use skep_image::registry::PullProgress;
use skep_image_reference::ImageReference;
use skep_wire::build::session::{OUTPUT_KEY, WRITE_OUTPUT};
use skep_wire::build::{BuildOutput, PUSHED, send_files};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use super::exporter::Export;
use super::options::FrontendOptions;
use super::rpc::{CHUNK_BYTES, Rpc};
use super::session::SessionClient;
use crate::call::ApiState;
use crate::endpoint::blocking;
use crate::error::HttpError;

/// Maximum number of events that wait for a slow client. The build waits while the queue is full.
const EVENTS_MAX: usize = 256;

/// The number of the step that delivers the first output. The builder's numbers are lower.
const FIRST_OUTPUT_STEP: StepNumber = 1 << 31;

fn check_output(output: &BuildOutput) -> Result<(), HttpError> {
    match output {
        BuildOutput::Image { tags, push: true } if tags.is_empty() => {
            Err(HttpError::invalid("failed to push the image: it has no name; add --tag"))
        }
        BuildOutput::Image { tags, .. } => tags.iter().try_for_each(|tag| parse_tag(tag).map(drop)),
        BuildOutput::Folder | BuildOutput::Archive => Ok(()),
    }
}

fn parse_tag(tag: &str) -> Result<ImageReference, HttpError> {
    let name = skep_image::parse_reference(tag).map_err(|error| HttpError::invalid(format!("failed to {error}")))?;
    if name.digest().is_some() {
        return Err(HttpError::invalid(format!("failed to use {tag:?} as a tag: leave out the digest")));
    }
    Ok(name)
}

/// Returns a name with its registry, as BuildKit reports it.
pub(super) fn full_name(name: &ImageReference) -> String {
    format!("{}/{}:{}", name.registry(), name.path(), name.tag())
}

/// The reason why a client gets no result.
#[derive(Debug)]
pub(super) enum BuildFailure {
    Builder(BuildError),
    Call(HttpError),
}

impl BuildFailure {
    pub(super) fn location(&self) -> Option<&ErrorLocation> {
        match self {
            Self::Builder(error) => error.location.as_deref(),
            Self::Call(_) => None,
        }
    }
}

impl fmt::Display for BuildFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Builder(error) => error.fmt(f),
            Self::Call(error) => f.write_str(&error.message),
        }
    }
}

impl From<BuildError> for BuildFailure {
    fn from(error: BuildError) -> Self {
        Self::Builder(error)
    }
}

impl From<HttpError> for BuildFailure {
    fn from(error: HttpError) -> Self {
        Self::Call(error)
    }
}

/// One build of a client. Its events end when this value is dropped.
pub(super) struct ClientBuild {
    api: Arc<ApiState>,
    builder: Builder,
    client: Arc<SessionClient>,
    outputs: Vec<Export>,
    events: mpsc::Sender<BuildEvent>,
}

/// An image that has reached its outputs.
pub(super) struct Delivery {
    pub(super) id: String,
    /// The digest of the manifest, if the daemon has pushed the image.
    pub(super) pushed: Option<String>,
}

/// Returns the queue for the events of a build.
pub(super) fn event_queue() -> (mpsc::Sender<BuildEvent>, mpsc::Receiver<BuildEvent>) {
    mpsc::channel(EVENTS_MAX)
}

impl ClientBuild {
    pub(super) fn new(
        api: &Arc<ApiState>,
        client: SessionClient,
        outputs: Vec<Export>,
        events: mpsc::Sender<BuildEvent>,
    ) -> Result<Self, HttpError> {
        outputs.iter().try_for_each(|export| check_output(&export.output))?;
        let builder = api.builder.get().cloned().ok_or_else(|| HttpError::unsupported("this API has no builder"))?;
        let tags = outputs.iter().flat_map(|export| export.output.tags()).cloned().collect();
        let client = SessionClient { api: Some(Arc::clone(api)), tags, ..client };
        Ok(Self { api: Arc::clone(api), builder, client: Arc::new(client), outputs, events })
    }

    /// Returns the request for the builder, and warns of the options that have no effect.
    pub(super) async fn request(&self, options: &FrontendOptions) -> Result<BuildRequest, HttpError> {
        for text in options.warnings() {
            self.warn(text.to_owned()).await;
        }
        options.request(self.api.config.settings.bridge_address.addr())
    }

    /// Plans the build without running it.
    pub(super) async fn check(&self, request: BuildRequest) -> Result<CheckReport, BuildFailure> {
        Ok(self.builder.review(request, self.client.clone(), self.events.clone()).await?)
    }

    /// Runs the steps.
    pub(super) async fn build(&self, request: BuildRequest) -> Result<BuiltImage, BuildFailure> {
        match self.builder.build(request, self.client.clone(), self.events.clone(), self.api.stop.child_token()).await {
            Err(_) if self.api.stop.is_cancelled() => {
                Err(HttpError::unavailable("the daemon is stopping; build again after its start").into())
            }
            built => Ok(built?),
        }
    }

    /// Runs the steps and delivers the result.
    pub(super) async fn run(&self, request: BuildRequest) -> Result<Delivery, BuildFailure> {
        self.deliver(&self.build(request).await?).await
    }

    /// Delivers an image to all outputs.
    pub(super) async fn deliver(&self, image: &BuiltImage) -> Result<Delivery, BuildFailure> {
        let mut pushed = None;
        for (step, Export { output, splits_platforms, ignored }) in (FIRST_OUTPUT_STEP..).zip(&self.outputs) {
            for key in ignored {
                self.warn(format!("the output option {key:?} has no effect in Skep's builder")).await;
            }
            let place = if matches!(output, BuildOutput::Image { .. }) { "image" } else { "client" };
            self.report(BuildEvent::Started { step, name: format!("exporting to {place}") }).await;
            let result = match output {
                BuildOutput::Image { tags, push } => {
                    self.store(step, image, tags, *push).await.map(|digest| pushed = digest.or(pushed.take()))
                }
                BuildOutput::Folder if *splits_platforms => {
                    send_folder(self.open_output(step)?, image.in_platform_folder()).await
                }
                BuildOutput::Folder => send_folder(self.open_output(step)?, image.clone()).await,
                BuildOutput::Archive => send_archive(self.open_output(step)?, image.clone()).await,
            };
            let outcome =
                result.as_ref().map_or_else(|error| StepOutcome::Failed(error.to_string()), |()| StepOutcome::Done);
            self.report(BuildEvent::Finished { step, outcome }).await;
            result?;
        }
        Ok(Delivery { id: image.id().to_string(), pushed })
    }

    /// Shows a warning about the whole build.
    pub(super) async fn warn(&self, text: String) {
        self.report(BuildEvent::Note { step: WHOLE_BUILD, text }).await;
    }

    pub(super) async fn report(&self, event: BuildEvent) {
        // A client does not have to read the progress.
        let _ = self.events.send(event).await;
    }

    async fn report_done(&self, step: StepNumber, name: String) {
        self.report(BuildEvent::Transfer { step, name, bytes: 0, total_bytes: 0, is_done: true }).await;
    }

    /// Stores an image. Returns the digest of its manifest after a push.
    async fn store(
        &self,
        step: StepNumber,
        image: &BuiltImage,
        tags: &[String],
        push: bool,
    ) -> Result<Option<String>, BuildFailure> {
        let mut digest = None;
        let names = self.client.rights.as_ref().map_or_else(|| tags.to_vec(), |rights| rights.local_names(tags));
        self.builder.store(image, &names).await?;
        if !self.client.stack.is_empty() {
            self.builder.mark_for_stack(image, names).await?;
        }
        self.report_done(step, format!("writing image {}", image.id())).await;
        for tag in tags {
            let name = parse_tag(tag)?;
            self.report_done(step, format!("naming to {}", full_name(&name))).await;
            if push {
                self.report(BuildEvent::Note { step, text: format!("pushing {name}") }).await;
                let login = self.client.credentials(name.registry()).await;
                let progress = watch::Sender::new(PullProgress::default());
                let pushed =
                    self.api.config.images.push(tag, login.as_ref(), &progress).await.map_err(HttpError::from)?;
                self.report_done(step, format!("{PUSHED}{name}@{}", pushed.digest)).await;
                digest = Some(pushed.digest.to_string());
            }
        }
        Ok(digest)
    }

    fn open_output(&self, step: StepNumber) -> Result<Rpc, BuildFailure> {
        let session = self.client.session().map_err(|error| output_failure(error.into()))?;
        Ok(session.call(WRITE_OUTPUT, &[(OUTPUT_KEY, &[(step - FIRST_OUTPUT_STEP).to_string()])]))
    }
}

fn output_failure(status: Status) -> BuildFailure {
    HttpError::internal(format!("failed to write the output: {}", status.message())).into()
}

async fn send_folder(rpc: Rpc, image: BuiltImage) -> Result<(), BuildFailure> {
    let mut files = blocking(move || image.files()).await?;
    files.retain(|(entry, _)| entry.kind != FolderEntryKind::Other);
    send_files(rpc, files).await.map_err(output_failure)?.finish().await.map_err(output_failure)
}

async fn send_archive(rpc: Rpc, image: BuiltImage) -> Result<(), BuildFailure> {
    let mut writer = BufWriter::with_capacity(CHUNK_BYTES, rpc.output.clone());
    let written = blocking(move || {
        image.write_tar(&mut writer)?;
        writer.flush().map_err(|error| output_failure(error.into()))
    });
    let written = written.await;
    // If the client has ended the call, its reason says more than the broken pipe.
    if written.is_err() && !rpc.output.is_closed() {
        rpc.output.fail(Status::internal("the archive is incomplete")).await;
        return written;
    }
    rpc.finish().await.map_err(output_failure).and(written)
}
