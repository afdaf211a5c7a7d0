//! The protocol of `skep build`. One request describes the build, and its connection becomes the
//! session. So a remote client needs one SSH or TLS handshake, and one check of its rights.

use std::sync::Arc;

use skep_builder::{BuildEvent, DockerfileSource, ErrorLocation};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_wire::build::session::REPORT;
use skep_wire::build::{BuildReport, ClientDockerfile, NativeBuild, OWN_BASES};
use tokio::sync::mpsc;

use super::job::{BuildFailure, ClientBuild, event_queue};
use super::options::FrontendOptions;
use super::progress::Vertexes;
use super::rights::BuildRights;
use super::rpc::{RpcCaller, Transport};
use super::session::SessionClient;
use crate::call::ApiState;

/// Runs the build until it ends or the client disconnects.
/// Sets `built` to the image id as soon as the build has succeeded.
pub(crate) async fn serve(
    wanted: NativeBuild,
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
                let _ =
                    output.send(&BuildReport { progress: Some(vertexes.translate(event)), ..Default::default() }).await;
            }
        };
        let last = match tokio::join!(run(wanted, &api, session.clone(), rights, events), forward).0 {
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
    mut wanted: NativeBuild,
    api: &Arc<ApiState>,
    session: RpcCaller,
    rights: Option<BuildRights>,
    events: mpsc::Sender<BuildEvent>,
) -> Result<String, BuildFailure> {
    let stack = wanted.options.remove(NAMESPACE_LABEL).unwrap_or_default();
    let own_bases = wanted.options.remove(OWN_BASES);
    let client = SessionClient { session: Some(session), rights, stack, own_bases, ..SessionClient::default() };
    let build = ClientBuild::new(api, client, wanted.outputs.into_iter().map(Into::into).collect(), events)?;
    let options = FrontendOptions { values: wanted.options, entitlements: wanted.entitlements, ..Default::default() };
    let mut request = build.request(&options).await?;
    request.client_command = None;
    if let Some(ClientDockerfile { name, text, ignore }) = wanted.dockerfile {
        request.dockerfile = DockerfileSource::Text { name, text, ignore };
    }
    if !wanted.only_checks {
        return Ok(build.run(request).await?.id);
    }
    let report = build.check(request).await?;
    for warning in &report.warnings {
        build.warn(warning.to_string()).await;
    }
    report.verdict()?;
    Ok(String::new())
}

fn excerpt(place: &ErrorLocation) -> String {
    let text = String::from_utf8_lossy(&place.text);
    let lines = (1..).zip(text.lines()).filter(|(number, _)| (place.first_line..=place.last_line).contains(number));
    lines.map(|(number, line)| format!("{number:>4} | {line}\n")).collect()
}
