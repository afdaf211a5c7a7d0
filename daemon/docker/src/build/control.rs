//! Serves BuildKit's services `Control` and `LLBBridge` on the connection of one client.

use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::apicaps::ApiCap;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{PongResponse, ReadFileRequest, StatFileRequest};
use bollard_buildkit_proto::moby::buildkit::v1::types::{BuildkitVersion, WorkerRecord};
use bollard_buildkit_proto::moby::buildkit::v1::{DiskUsageResponse, InfoResponse, ListWorkersResponse};
use bollard_buildkit_proto::pb;
use skep_image::oci::Platform;
use tonic::Status;

use super::rpc::{self, CHUNK_BYTES, Rpc, RpcHead, Transport};
use super::solve::Solver;
use super::{cache, remote_files, session};
use crate::call::ApiState;

/// The header and the metadata with the id of a session.
pub(crate) const SESSION_KEY: &str = "x-docker-expose-session-uuid";
/// The header and the metadata with the name of the project of a session.
pub(crate) const PROJECT_KEY: &str = "x-docker-expose-session-sharedkey";

/// The features of `LLBBridge` that clients need for Dockerfiles and for linked targets.
const BRIDGE_CAPABILITIES: &str = "solve.base return returnmap importcaches proto.refarray reference.output \
    frontend.inputs gateway.evaluate gateway.solve.evaluate readfile statfile";

/// Answers calls until the client disconnects or the API closes.
pub(crate) async fn serve(api: Arc<ApiState>, connection: Box<dyn Transport>) {
    let closed = api.stop.child_token();
    let _close = closed.clone().drop_guard();
    let solver = Arc::new(Solver::new(api, closed.clone()));
    let serving = rpc::serve(connection, Box::new(move |head, rpc| Box::pin(answer(Arc::clone(&solver), head, rpc))));
    closed.run_until_cancelled(serving).await;
}

async fn answer(solver: Arc<Solver>, head: RpcHead, mut rpc: Rpc) -> Result<(), Status> {
    let (api, build) = (&solver.api, head.value("buildkit-controlapi-buildid"));
    let Rpc { input, output } = &mut rpc;
    match head.path.strip_prefix("/moby.buildkit.v1.").unwrap_or_default() {
        "Control/Info" => output.send(&InfoResponse { buildkit_version: Some(version()) }).await,
        "Control/ListWorkers" => output.send(&ListWorkersResponse { record: vec![worker(api)] }).await,
        "Control/Solve" => output.send(&solver.solve(input.one().await?).await?).await,
        "Control/Status" => solver.send_progress(input.one().await?, output).await,
        "Control/Session" => {
            let ((near, far), id) = (tokio::io::duplex(CHUNK_BYTES), head.value(SESSION_KEY));
            tokio::select! {
                result = rpc.bridge(Box::new(far)) => result,
                () = session::hold(api, &id, head.value(PROJECT_KEY), Box::new(near)) => Ok(()),
            }
        }
        "Control/DiskUsage" => {
            output.send(&DiskUsageResponse { record: cache::list_for_buildx(api, input.one().await?).await? }).await
        }
        "Control/Prune" => {
            for record in cache::prune_for_buildx(api, input.one().await?).await? {
                output.send(&record).await?;
            }
            Ok(())
        }
        "frontend.LLBBridge/Ping" => {
            let frontend_api_caps = capabilities(BRIDGE_CAPABILITIES);
            let llb_caps =
                ["exporter.multiple gc.freespacefilter", remote_files::CAPABILITIES].map(capabilities).concat();
            output.send(&PongResponse { frontend_api_caps, llb_caps, workers: vec![worker(api)] }).await
        }
        "frontend.LLBBridge/Solve" => output.send(&solver.build(&build, input.one().await?).await?).await,
        "frontend.LLBBridge/StatFile" => {
            let request: StatFileRequest = input.one().await?;
            output.send(&remote_files::stat(solver.result(&request.r#ref).await?, request.path).await?).await
        }
        "frontend.LLBBridge/ReadFile" => {
            let request: ReadFileRequest = input.one().await?;
            output.send(&remote_files::read(solver.result(&request.r#ref).await?, request).await?).await
        }
        // The steps have already run in `Solve`.
        "frontend.LLBBridge/Evaluate" => output.send(&()).await,
        "frontend.LLBBridge/Return" => output.send(&solver.finish(&build, input.one().await?).await?).await,
        _ => Err(Status::unimplemented(format!("Skep's builder does not have the call {}", head.path))),
    }
}

fn capabilities(names: &str) -> Vec<ApiCap> {
    names.split(' ').map(|id| ApiCap { id: id.to_owned(), enabled: true, ..ApiCap::default() }).collect()
}

/// Returns the version of BuildKit whose protocol Skep speaks. Clients choose features by it.
fn version() -> BuildkitVersion {
    BuildkitVersion { package: "skep".to_owned(), version: "v0.25.2+skep".to_owned(), ..BuildkitVersion::default() }
}

/// Describes this machine. It has no label for a snapshotter, so the client itself refuses several
/// platforms, attestations and exports of the cache.
fn worker(api: &ApiState) -> WorkerRecord {
    let Platform { os, architecture, variant } = Platform::of_this_machine();
    let gateway = api.config.settings.bridge_address.addr().to_string();
    WorkerRecord {
        id: api.config.settings.id.clone(),
        labels: [("org.mobyproject.buildkit.worker.moby.host-gateway-ip".to_owned(), gateway)].into(),
        platforms: vec![pb::Platform { os, architecture, variant, ..pb::Platform::default() }],
        buildkit_version: Some(version()),
        ..WorkerRecord::default()
    }
}
