//! The calls of one build in BuildKit's protocol.
//!
//! `Control/Solve` opens a build and names its outputs. The client then runs the steps with
//! `LLBBridge/Solve`, and chooses the result with `LLBBridge/Return`. Only then `Control/Solve`
//! delivers the result and answers. Meanwhile, `Control/Status` streams the progress.

use std::collections::HashMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bollard_buildkit_proto::google;
use bollard_buildkit_proto::google::protobuf::Any;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{self, ReturnRequest, ReturnResponse, result};
use bollard_buildkit_proto::moby::buildkit::v1::{Exporter, SolveRequest, SolveResponse, StatusRequest};
use bollard_buildkit_proto::pb;
use prost::Message;
use serde_json::json;
use skep_builder::{BuildEvent, BuiltImage, CheckReport, StepOutcome};
use skep_image::Digest;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::exporter::Export;
use super::job::{BuildFailure, ClientBuild, Delivery, event_queue, full_name};
use super::options::{FrontendOptions, NO_CACHE_TRANSFER};
use super::progress::Vertexes;
use super::rendezvous::{ARRIVAL_TIME_MAX, Offered, Rendezvous};
use super::rpc::RpcOutput;
use super::session::SessionClient;
use super::{BuildOutput, remote_files};
use crate::call::ApiState;
use crate::error::HttpError;

/// The start of the source by which a graph refers to the result of a build.
const RESULT_URL: &str = "skep://";

/// The builds of one connection, by the ids that the client chose.
pub(super) struct Solver {
    pub(super) api: Arc<ApiState>,
    closed: CancellationToken,
    builds: Rendezvous<Arc<OpenBuild>>,
    progress: Rendezvous<Arc<Mutex<mpsc::Receiver<BuildEvent>>>>,
    results: Rendezvous<BuiltImage>,
}

/// A build that waits for `Return`.
struct OpenBuild {
    build: ClientBuild,
    entitlements: Vec<String>,
    results: Mutex<Vec<Offered<BuiltImage>>>,
    returns: mpsc::Sender<ReturnRequest>,
}

impl Solver {
    pub(super) fn new(api: Arc<ApiState>, closed: CancellationToken) -> Self {
        Self {
            api,
            closed,
            builds: Rendezvous::default(),
            progress: Rendezvous::default(),
            results: Rendezvous::default(),
        }
    }

    /// Answers `Control/Solve`.
    pub(super) async fn solve(&self, mut request: SolveRequest) -> Result<SolveResponse, Status> {
        let (events, progress) = event_queue();
        self.keep_for_late_calls(self.progress.offer(&request.r#ref, Arc::new(Mutex::new(progress))));
        if request.source_policy.is_some_and(|policy| !policy.rules.is_empty()) {
            return Err(Status::unknown("Skep's builder cannot enforce a source policy; build without the policy"));
        }
        if request.exporters.is_empty() && !request.exporter_deprecated.is_empty() {
            request
                .exporters
                .push(Exporter { r#type: request.exporter_deprecated, attrs: request.exporter_attrs_deprecated });
        }
        let outputs = request.exporters.into_iter().map(|it| Export::parse(&it.r#type, it.attrs));
        let outputs = outputs.collect::<Result<Vec<_>, _>>()?;
        let has_session = !request.session.is_empty();
        let session = if has_session { self.api.build_sessions.find(&request.session).await } else { None };
        let client = SessionClient { session, ..SessionClient::default() };
        let build = ClientBuild::new(&self.api, client, outputs.clone(), events)?;
        // buildx offers a policy for every remote context, even if it has no rules. So this is no error.
        if !request.source_policy_session.is_empty() {
            let name = "[internal] this builder ignores policy files, such as Dockerfile.rego".to_owned();
            build.report(BuildEvent::Started { step: 0, name }).await;
            build.report(BuildEvent::Finished { step: 0, outcome: StepOutcome::Done }).await;
        }
        if request.cache.is_some_and(|cache| !cache.imports.is_empty() || !cache.exports.is_empty()) {
            build.warn(NO_CACHE_TRANSFER.to_owned()).await;
        }
        let delivery = if request.frontend.is_empty() && request.definition.is_none() {
            self.follow_client(&request.r#ref, build, request.entitlements).await?
        } else {
            let options = self.options(&request.frontend, request.frontend_attrs, request.frontend_inputs).await?;
            let options = FrontendOptions { entitlements: request.entitlements, ..options };
            Some(build.run(build.request(&options).await?).await?)
        };
        let mut exporter_response = HashMap::new();
        for export in outputs {
            if let (BuildOutput::Image { tags, .. }, Some(Delivery { id, pushed })) = (export.output, &delivery) {
                let names = tags.iter().filter_map(|tag| Some(full_name(&skep_image::parse_reference(tag).ok()?)));
                exporter_response.insert("image.name".to_owned(), names.collect::<Vec<_>>().join(","));
                exporter_response.insert("containerimage.digest".to_owned(), pushed.as_ref().unwrap_or(id).clone());
                exporter_response.insert("containerimage.config.digest".to_owned(), id.clone());
            }
        }
        Ok(SolveResponse { exporter_response })
    }

    /// Waits for `Return`, and delivers its result, if there is one.
    async fn follow_client(
        &self,
        id: &str,
        build: ClientBuild,
        entitlements: Vec<String>,
    ) -> Result<Option<Delivery>, Status> {
        let (returns, mut returned) = mpsc::channel(1);
        let open = Arc::new(OpenBuild { build, entitlements, results: Mutex::default(), returns });
        let _offered = self.builds.offer(id, Arc::clone(&open));
        let ReturnRequest { result, error } = returned.recv().await.unwrap_or_default();
        if let Some(error) = error {
            return Err(with_details(&error));
        }
        let image = match result.and_then(|result| result.result) {
            Some(result::Result::Ref(reference)) if !reference.id.is_empty() => self.result(&reference.id).await?,
            _ => return Ok(None),
        };
        let delivery = open.build.deliver(&image).await?;
        self.keep_for_late_calls(std::mem::take(&mut *open.results.lock().await));
        Ok(Some(delivery))
    }

    /// Drops an offer only when no further call can be expected to need it.
    fn keep_for_late_calls(&self, offered: impl Send + 'static) {
        let closed = self.closed.clone();
        tokio::spawn(async move {
            closed.run_until_cancelled(tokio::time::sleep(ARRIVAL_TIME_MAX)).await;
            drop(offered);
        });
    }

    /// Answers `Control/Status`.
    pub(super) async fn send_progress(&self, request: StatusRequest, output: &RpcOutput) -> Result<(), Status> {
        let events = self.progress.find(&request.r#ref).await.ok_or_else(|| unknown_build(&request.r#ref))?;
        let (mut events, mut vertexes) = (events.lock().await, Vertexes::new(&request.r#ref));
        while let Some(event) = events.recv().await {
            output.send(&vertexes.translate(event)).await?;
        }
        Ok(())
    }

    /// Answers `LLBBridge/Solve`.
    pub(super) async fn build(
        &self,
        id: &str,
        call: frontend::SolveRequest,
    ) -> Result<frontend::SolveResponse, Status> {
        let open = self.builds.find(id).await.ok_or_else(|| unknown_build(id))?;
        let (request, options) = match call.definition {
            Some(graph) => (remote_files::request_for(&graph).ok_or_else(raw_graph)?, FrontendOptions::default()),
            None => {
                let options = self.options(&call.frontend, call.frontend_opt, call.frontend_inputs).await?;
                let options = FrontendOptions { entitlements: open.entitlements.clone(), ..options };
                (open.build.request(&options).await?, options)
            }
        };
        let mut result = frontend::Result::default();
        match options.get("requestid") {
            None => {
                let image = open.build.build(request).await?;
                let mut results = open.results.lock().await;
                let id = format!("{id}-{}", results.len());
                result.metadata.insert("containerimage.config".to_owned(), image.config().to_vec());
                results.push(self.results.offer(&id, image));
                result.result = Some(result::Result::Ref(frontend::Ref { def: Some(graph_of(&id)), id }));
            }
            Some("frontend.lint") => result.metadata = check_result(&open.build.check(request).await?),
            Some(other) => {
                let name = other.trim_start_matches("frontend.");
                return Err(Status::unknown(format!(
                    "Skep's builder does not have --call {name}; choose build or check"
                )));
            }
        }
        Ok(frontend::SolveResponse { r#ref: String::new(), result: Some(result) })
    }

    /// Answers `LLBBridge/Return`.
    pub(super) async fn finish(&self, id: &str, request: ReturnRequest) -> Result<ReturnResponse, Status> {
        let open = self.builds.find(id).await.ok_or_else(|| unknown_build(id))?;
        open.returns.try_send(request).map(|()| ReturnResponse {}).map_err(|_| unknown_build(id))
    }

    pub(super) async fn result(&self, id: &str) -> Result<BuiltImage, Status> {
        self.results.find(id).await.ok_or_else(|| unknown_build(id))
    }

    async fn options(
        &self,
        frontend: &str,
        values: HashMap<String, String>,
        inputs: HashMap<String, pb::Definition>,
    ) -> Result<FrontendOptions, Status> {
        if !["dockerfile.v0", "gateway.v0"].contains(&frontend) {
            return Err(raw_graph());
        }
        let mut options = FrontendOptions { values, ..FrontendOptions::default() };
        for (key, graph) in inputs {
            options.inputs.insert(key, self.result(&result_in(&graph).ok_or_else(raw_graph)?).await?);
        }
        Ok(options)
    }
}

/// Returns the answer from which the client prints the warnings and takes its exit code.
fn check_result(report: &CheckReport) -> HashMap<String, Vec<u8>> {
    let mut warnings = Vec::new();
    for warning in &report.warnings {
        let range = json!({"start": {"line": warning.lines.start}, "end": {"line": warning.lines.end}});
        warnings.push(json!({"ruleName": warning.rule, "detail": warning.text, "location": {"ranges": [range]}}));
    }
    let source = json!({"filename": report.file, "data": BASE64_STANDARD.encode(&report.text)});
    let code = if warnings.is_empty() { "0" } else { "1" };
    let document = json!({"warnings": warnings, "sources": [source]}).to_string();
    [("result.json".to_owned(), document.into()), ("result.statuscode".to_owned(), code.into())].into()
}

fn unknown_build(id: &str) -> Status {
    Status::not_found(format!("the build {id} has not begun, or has already ended"))
}

fn raw_graph() -> Status {
    Status::unknown("Skep builds Dockerfiles and no raw LLB; if the bake file is remote, download its project first")
}

/// Returns a graph that only refers to the result `id`. A client passes it on to linked targets.
fn graph_of(id: &str) -> pb::Definition {
    let source = pb::SourceOp { identifier: format!("{RESULT_URL}{id}"), ..pb::SourceOp::default() };
    let source = pb::Op { op: Some(pb::op::Op::Source(source)), ..pb::Op::default() }.encode_to_vec();
    let digest = Digest::of(&source).to_string();
    let end = pb::Op { inputs: vec![pb::Input { digest: digest.clone(), index: 0 }], ..pb::Op::default() };
    // Without an entry in the metadata, the client treats the graph as missing.
    let metadata = [(digest, pb::OpMetadata::default())].into();
    pb::Definition { def: vec![source, end.encode_to_vec()], metadata, source: None }
}

/// Reverses [`graph_of`].
fn result_in(graph: &pb::Definition) -> Option<String> {
    let [source, _] = graph.def.as_slice() else { return None };
    let pb::op::Op::Source(source) = pb::Op::decode(source.as_slice()).ok()?.op? else { return None };
    source.identifier.strip_prefix(RESULT_URL).map(str::to_owned)
}

fn with_details(status: &google::rpc::Status) -> Status {
    Status::with_details(status.code.into(), &status.message, status.encode_to_vec().into())
}

impl From<HttpError> for Status {
    fn from(error: HttpError) -> Self {
        Self::unknown(error.message)
    }
}

/// Adds the detail from which the client prints the marked lines of the Dockerfile.
impl From<BuildFailure> for Status {
    fn from(failure: BuildFailure) -> Self {
        let source = failure.location().map(|place| {
            let value = json!({
                "info": {"filename": place.file, "data": BASE64_STANDARD.encode(&place.text)},
                "ranges": [{"start": {"line": place.first_line}, "end": {"line": place.last_line}}],
            });
            Any { type_url: "github.com/moby/buildkit/errdefs.Source+json".to_owned(), value: value.to_string().into() }
        });
        let (message, details) = (failure.to_string(), Vec::from_iter(source));
        with_details(&google::rpc::Status { code: Code::Unknown.into(), message, details })
    }
}
