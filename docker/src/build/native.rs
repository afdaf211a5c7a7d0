//! The protocol of `skep build`. One request describes the build, and its connection becomes the
//! session. So a remote client needs one SSH or TLS handshake, and one check of its rights.

use std::collections::HashMap;
use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::StatusResponse;
use serde::{Deserialize, Serialize};
use skep_builder::{BuildEvent, DockerfileSource, ErrorLocation};
use skep_proto::model::stack::NAMESPACE_LABEL;
use tokio::sync::mpsc;

use super::job::{BuildFailure, BuildOutput, ClientBuild, event_queue};
use super::options::FrontendOptions;
use super::progress::Vertexes;
use super::rights::BuildRights;
use super::rpc::{RpcCaller, Transport};
use super::session::{REPORT, SessionClient};
use crate::call::ApiState;

/// The body of `POST /skep/build`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NativeBuild {
    /// The options of BuildKit's Dockerfile frontend, such as `target` or `build-arg:NAME`.
    pub options: HashMap<String, String>,
    /// The values of `--allow`.
    pub entitlements: Vec<String>,
    /// The Dockerfile, unless it is in an archive or a repository.
    pub dockerfile: Option<ClientDockerfile>,
    /// The places for the result.
    pub outputs: Vec<BuildOutput>,
    /// Whether the daemon only checks the Dockerfile.
    pub only_checks: bool,
}

/// A Dockerfile that the client has read.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientDockerfile {
    /// The name for error messages.
    pub name: String,
    /// The content.
    pub text: Vec<u8>,
    /// The content of the ignore file. With `None`, the daemon looks for it in the context.
    pub ignore: Option<Vec<u8>>,
}

/// A message to the client. The last one has `image_id` or `error`.
#[derive(prost::Message)]
pub struct BuildReport {
    /// An event.
    #[prost(message, optional, tag = 1)]
    pub progress: Option<StatusResponse>,
    /// The id of the built image. It is empty after a check.
    #[prost(string, optional, tag = 2)]
    pub image_id: Option<String>,
    /// The reason why the build has failed.
    #[prost(string, optional, tag = 3)]
    pub error: Option<String>,
    /// The lines of the Dockerfile that caused the error, with their numbers.
    #[prost(string, tag = 4)]
    pub excerpt: String,
}

/// The answer of `POST /skep/files`, which stores the files of a stack as an image.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredFiles {
    /// The id of the image.
    pub id: String,
    /// A message for the user, or an empty text.
    pub warning: String,
}

impl NativeBuild {
    /// Returns the word "image" and the tags, for the audit log.
    pub(crate) fn title(&self) -> String {
        self.outputs.iter().flat_map(BuildOutput::tags).fold("image".to_owned(), |text, tag| text + " " + tag)
    }

    /// Runs the build until it ends or the client disconnects.
    /// Sets `built` to the image id as soon as the build has succeeded.
    pub(crate) async fn serve(
        self,
        api: Arc<ApiState>,
        connection: Box<dyn Transport>,
        rights: Option<BuildRights>,
        built: &mut Option<String>,
    ) {
        let Some((session, driver)) = RpcCaller::connect(connection).await else { return };
        let reports = session.call(REPORT, &[]);
        let work = async {
            let ((events, mut progress), output) = (event_queue(), &reports.output);
            // A send fails only if the client has disconnected. Then the driver ends.
            let forward = async {
                let mut vertexes = Vertexes::new("");
                while let Some(event) = progress.recv().await {
                    let _ = output
                        .send(&BuildReport { progress: Some(vertexes.translate(event)), ..Default::default() })
                        .await;
                }
            };
            let last = match tokio::join!(self.run(&api, session.clone(), rights, events), forward).0 {
                Ok(id) => BuildReport { image_id: Some(built.insert(id).clone()), ..Default::default() },
                Err(failure) => {
                    let excerpt = failure.location().map(excerpt).unwrap_or_default();
                    BuildReport { error: Some(failure.to_string()), excerpt, ..Default::default() }
                }
            };
            let _ = output.send(&last).await;
            let _ = reports.finish().await;
        };
        tokio::select! {
            () = work => {}
            _ = driver => {}
        }
    }

    async fn run(
        mut self,
        api: &Arc<ApiState>,
        session: RpcCaller,
        rights: Option<BuildRights>,
        events: mpsc::Sender<BuildEvent>,
    ) -> Result<String, BuildFailure> {
        let stack = self.options.remove(NAMESPACE_LABEL).unwrap_or_default();
        let client = SessionClient { session: Some(session), rights, stack, ..SessionClient::default() };
        let build = ClientBuild::new(api, client, self.outputs.into_iter().map(Into::into).collect(), events)?;
        let options = FrontendOptions { values: self.options, entitlements: self.entitlements, ..Default::default() };
        let mut request = build.request(&options).await?;
        request.client_command = None;
        if let Some(ClientDockerfile { name, text, ignore }) = self.dockerfile {
            request.dockerfile = DockerfileSource::Text { name, text, ignore };
        }
        if !self.only_checks {
            return Ok(build.run(request).await?.id);
        }
        let report = build.check(request).await?;
        for warning in &report.warnings {
            build.warn(warning.to_string()).await;
        }
        report.verdict()?;
        Ok(String::new())
    }
}

fn excerpt(place: &ErrorLocation) -> String {
    let text = String::from_utf8_lossy(&place.text);
    let lines = (1..).zip(text.lines()).filter(|(number, _)| (place.first_line..=place.last_line).contains(number));
    lines.map(|(number, line)| format!("{number:>4} | {line}\n")).collect()
}
