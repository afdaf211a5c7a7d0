//! A fake daemon: real gRPC and a real Docker API on real sockets, with replies that the test
//! defines.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};

use skep_proto::model::ObjectSpec;
use skep_proto::pb;
use skep_proto::pb::control_server::{Control, ControlServer};
use skep_proto::pb::local_server::{Local, LocalServer};
use skep_proto::pb::object_spec::Content;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::docker::{self, DockerAnswer};

/// State of the fake daemon, and its replies.
#[derive(Default)]
pub(crate) struct DaemonState {
    /// Services by name.
    pub(crate) services: BTreeMap<String, pb::Service>,
    /// Number of updates to reject as stale before an update is accepted.
    pub(crate) stale_updates: u32,
    /// Number of watches that fail before a watch succeeds.
    pub(crate) broken_watches: u32,
    /// The messages that each watch sends. After the last message, the watch stays open.
    pub(crate) progress: Vec<pb::ServiceProgress>,
    /// Replies of `service logs`.
    pub(crate) logs: Vec<pb::ServiceLogsReply>,
    /// Number of log streams that break after their first reply.
    pub(crate) broken_logs: u32,
    /// Configs and secrets with their data, in the order of their creation.
    pub(crate) objects: Vec<pb::Object>,
    /// Header and content of the last upload.
    pub(crate) uploaded: (pb::ImageUploadHeader, Vec<u8>),
    /// Predefined responses of the fake Docker API.
    pub(crate) docker: Vec<DockerAnswer>,
    /// Calls that the Docker API has received. Each entry holds the request line (method, path and
    /// query) and the request body.
    pub(crate) docker_calls: Vec<(String, String)>,
}

#[derive(Clone, Default)]
struct FakeService(Arc<Mutex<DaemonState>>);

/// A running fake daemon. It stops when this value is dropped.
pub(crate) struct FakeDaemon {
    service: FakeService,
    dir: TempDir,
    _runtime: Runtime,
}

impl FakeDaemon {
    /// Starts a daemon with this state.
    pub(crate) fn start(state: DaemonState) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let service = FakeService(Arc::new(Mutex::new(state)));
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(async { UnixListener::bind(dir.path().join("skep.sock")).unwrap() });
        let server = Server::builder()
            .add_service(ControlServer::new(service.clone()))
            .add_service(LocalServer::new(service.clone()))
            .serve_with_incoming(UnixListenerStream::new(listener));
        runtime.spawn(server);
        let docker = runtime.block_on(async { UnixListener::bind(dir.path().join("docker.sock")).unwrap() });
        runtime.spawn(docker::serve(docker, service.0.clone()));
        Self { service, dir, _runtime: runtime }
    }

    /// Returns the current state.
    pub(crate) fn state(&self) -> MutexGuard<'_, DaemonState> {
        self.service.state()
    }

    /// Returns the path of a file in the directory of the daemon's sockets.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command that runs `skep` with these arguments and this fake daemon.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = skep(&self.path("skep.sock"));
        command.args(line.split_whitespace());
        command
    }

    /// Runs a command line and returns its result.
    pub(crate) fn run(&self, line: &str) -> CommandResult {
        CommandResult::from(self.command(line).output().unwrap())
    }

    /// Runs a command line with this text as standard input, and returns its result.
    pub(crate) fn run_with(&self, line: &str, input: &str) -> CommandResult {
        let mut command = self.command(line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        CommandResult::from(child.wait_with_output().unwrap())
    }
}

/// Returns a command that runs the binary under test with the daemon at this socket.
pub(crate) fn skep(socket: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep"));
    command.env("SKEP_HOST", format!("unix://{}", socket.display())).stdin(Stdio::null());
    command
}

/// Result of a command.
#[derive(Debug)]
pub(crate) struct CommandResult {
    /// Exit code.
    pub(crate) code: Option<i32>,
    /// Standard output.
    pub(crate) out: String,
    /// Standard error.
    pub(crate) err: String,
}

impl From<Output> for CommandResult {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }
}

/// Creates a service as the managers store it.
pub(crate) fn service(name: &str, spec: Option<pb::ServiceSpec>) -> pb::Service {
    let container = pb::ContainerSpec { image: "busybox:latest".into(), ..Default::default() };
    let task = pb::TaskSpec { container: Some(container), ..Default::default() };
    let mode = pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 1 });
    let plain = pb::ServiceSpec { name: name.into(), task: Some(task), mode: Some(mode), ..Default::default() };
    pb::Service { meta: Some(meta(name)), spec: Some(spec.unwrap_or(plain)), spec_version: 1, ..Default::default() }
}

/// Returns metadata with an id that is computed from the name. So different names have different
/// ids.
fn meta(name: &str) -> pb::Meta {
    let id = name.bytes().fold(1_u128, |id, byte| id.wrapping_mul(257).wrapping_add(byte.into()));
    pb::Meta { id: id.to_be_bytes().to_vec(), version: 7, created_at: 1, updated_at: 1 }
}

/// Returns the id of a service as text.
pub(crate) fn id(service: &pb::Service) -> String {
    let bytes = service.meta.as_ref().map(|meta| meta.id.clone()).unwrap_or_default();
    skep_proto::model::ServiceId::from_bytes(&bytes).unwrap().to_string()
}

impl FakeService {
    fn state(&self) -> MutexGuard<'_, DaemonState> {
        self.0.lock().unwrap()
    }

    fn find(&self, word: &str) -> Result<pb::Service, Status> {
        let found = self.state().services.values().find(|s| id(s) == word || name(s) == word).cloned();
        found.ok_or_else(|| Status::not_found(format!("failed to find service {word:?}: there is none")))
    }

    fn objects(&self, kind: pb::ObjectKind) -> Vec<pb::Object> {
        self.state().objects.iter().filter(|object| object_kind(object) == kind).cloned().collect()
    }

    fn find_object(&self, request: &pb::ObjectRequest) -> Result<pb::Object, Status> {
        let word = &request.r#ref;
        let found = self.objects(request.kind()).into_iter().find(|object| object_name(object) == word);
        found.ok_or_else(|| Status::not_found(format!("failed to find {word:?}: there is none")))
    }
}

fn object_name(object: &pb::Object) -> &str {
    object.spec.as_ref().map_or("", |spec| &spec.name)
}

fn object_kind(object: &pb::Object) -> pb::ObjectKind {
    match object.spec.as_ref().and_then(|spec| spec.content.as_ref()) {
        Some(Content::Secret(_)) => pb::ObjectKind::Secret,
        _ => pb::ObjectKind::Config,
    }
}

/// Returns the reply for a config or secret. The data of a secret is omitted, as on a real manager.
fn object_reply(mut object: pb::Object) -> pb::ObjectReply {
    if let Some(Content::Secret(file)) = object.spec.as_mut().and_then(|spec| spec.content.as_mut()) {
        file.data.clear();
    }
    pb::ObjectReply { object: Some(object), bytes: 0 }
}

fn name(service: &pb::Service) -> String {
    service.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default()
}

fn reply(service: pb::Service) -> Response<pb::ServiceReply> {
    Response::new(pb::ServiceReply { service: Some(service), warnings: Vec::new() })
}

type BoxedStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn stream<T: Send + 'static>(items: Vec<T>) -> Response<BoxedStream<T>> {
    Response::new(Box::pin(tokio_stream::iter(items).map(Ok)))
}

fn not_implemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("failed to answer: the fake daemon does not implement this call"))
}

#[tonic::async_trait]
impl Control for FakeService {
    type ListServicesStream = BoxedStream<pb::ServiceEntry>;
    type WatchServiceStream = BoxedStream<pb::ServiceProgress>;
    type ServiceLogsStream = BoxedStream<pb::ServiceLogsReply>;
    type WatchChangesStream = BoxedStream<pb::ChangeBatch>;
    type ListTasksStream = BoxedStream<pb::TaskEntry>;
    type ListNodesStream = BoxedStream<pb::NodeEntry>;
    type WatchNodeStream = BoxedStream<pb::NodeProgress>;
    type ListObjectsStream = BoxedStream<pb::ObjectReply>;
    type WatchObjectsStream = BoxedStream<pb::ObjectChange>;
    type GetBackupStream = BoxedStream<pb::BackupPart>;
    type WatchStackStream = BoxedStream<pb::StackProgress>;

    async fn create_service(
        &self,
        request: Request<pb::CreateServiceRequest>,
    ) -> Result<Response<pb::CreateServiceReply>, Status> {
        let spec = *request.into_inner().spec.unwrap_or_default();
        let made = service(&spec.name.clone(), Some(spec));
        self.state().services.insert(name(&made), made.clone());
        Ok(Response::new(pb::CreateServiceReply { meta: made.meta, warnings: Vec::new() }))
    }

    async fn scale_service(&self, _: Request<pb::ScaleServiceRequest>) -> Result<Response<pb::ServiceReply>, Status> {
        Err(Status::unimplemented("the fake daemon does not have this call"))
    }

    async fn note_failed_deploy(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::Empty>, Status> {
        not_implemented()
    }

    async fn restart_service(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::ServiceReply>, Status> {
        Err(Status::unimplemented("the fake daemon does not have this call"))
    }

    async fn watch_changes(
        &self,
        _: Request<pb::WatchChangesRequest>,
    ) -> Result<Response<Self::WatchChangesStream>, Status> {
        Err(Status::unimplemented("the fake daemon does not have this call"))
    }

    async fn update_service(
        &self,
        request: Request<pb::UpdateServiceRequest>,
    ) -> Result<Response<pb::ServiceReply>, Status> {
        let request = request.into_inner();
        let mut found = self.find(&request.r#ref)?;
        let mut state = self.state();
        if state.stale_updates > 0 {
            state.stale_updates -= 1;
            return Err(Status::aborted("failed to update the service: another change was faster"));
        }
        found.spec = request.spec;
        found.spec_version += 1;
        state.services.insert(name(&found), found.clone());
        Ok(reply(found))
    }

    async fn rollback_service(
        &self,
        _: Request<pb::RollbackServiceRequest>,
    ) -> Result<Response<pb::ServiceReply>, Status> {
        not_implemented()
    }

    async fn control_update(&self, _: Request<pb::ControlUpdateRequest>) -> Result<Response<pb::ServiceReply>, Status> {
        not_implemented()
    }

    async fn get_service_history(
        &self,
        _: Request<pb::RefRequest>,
    ) -> Result<Response<pb::ServiceHistoryReply>, Status> {
        not_implemented()
    }

    async fn get_service_usage(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::ServiceUsageReply>, Status> {
        not_implemented()
    }

    async fn remove_service(&self, request: Request<pb::RefRequest>) -> Result<Response<pb::Empty>, Status> {
        let found = self.find(&request.into_inner().r#ref)?;
        self.state().services.remove(&name(&found));
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_service(&self, request: Request<pb::RefRequest>) -> Result<Response<pb::ServiceReply>, Status> {
        self.find(&request.into_inner().r#ref).map(reply)
    }

    async fn run_job(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::RunJobReply>, Status> {
        Err(Status::unimplemented("the fake daemon has no jobs"))
    }

    async fn set_notify_url(&self, _: Request<pb::SetNotifyUrlRequest>) -> Result<Response<pb::Empty>, Status> {
        Err(Status::unimplemented("the fake daemon posts nothing"))
    }

    async fn rebind_data(
        &self,
        request: Request<pb::RebindDataRequest>,
    ) -> Result<Response<pb::RebindDataReply>, Status> {
        let request = request.into_inner();
        let changes = vec![format!("{:?} for slot {} on {:?}", request.choice(), request.slot, request.node)];
        Ok(Response::new(pb::RebindDataReply { changes }))
    }

    async fn rebalance_service(
        &self,
        _: Request<pb::RebalanceRequest>,
    ) -> Result<Response<pb::RebalanceReply>, Status> {
        Err(Status::unimplemented("the fake daemon moves no tasks"))
    }

    async fn list_services(
        &self,
        _: Request<pb::ListServicesRequest>,
    ) -> Result<Response<Self::ListServicesStream>, Status> {
        let entry = |service: &pb::Service| pb::ServiceEntry {
            service: Some(service.clone()),
            running: 1,
            desired: 1,
            ..Default::default()
        };
        Ok(stream(self.state().services.values().map(entry).collect()))
    }

    async fn watch_service(
        &self,
        _: Request<pb::WatchServiceRequest>,
    ) -> Result<Response<Self::WatchServiceStream>, Status> {
        let mut state = self.state();
        if state.broken_watches > 0 {
            state.broken_watches -= 1;
            return Err(Status::unavailable("failed to reach the leader"));
        }
        let messages = tokio_stream::iter(state.progress.clone()).map(Ok);
        Ok(Response::new(Box::pin(messages.chain(tokio_stream::pending()))))
    }

    async fn service_logs(
        &self,
        _: Request<pb::ServiceLogsRequest>,
    ) -> Result<Response<Self::ServiceLogsStream>, Status> {
        let mut state = self.state();
        let mut messages: Vec<_> = state.logs.iter().cloned().map(Ok).collect();
        if state.broken_logs > 0 {
            state.broken_logs -= 1;
            messages.splice(1.., [Err(Status::unavailable("failed to go on: the leader has changed"))]);
        }
        Ok(Response::new(Box::pin(tokio_stream::iter(messages))))
    }

    async fn list_tasks(&self, _: Request<pb::ListTasksRequest>) -> Result<Response<Self::ListTasksStream>, Status> {
        not_implemented()
    }

    async fn get_task(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::TaskEntry>, Status> {
        not_implemented()
    }

    async fn list_nodes(&self, _: Request<pb::ListNodesRequest>) -> Result<Response<Self::ListNodesStream>, Status> {
        not_implemented()
    }

    async fn get_node(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::NodeEntry>, Status> {
        not_implemented()
    }

    async fn watch_node(&self, _: Request<pb::RefRequest>) -> Result<Response<Self::WatchNodeStream>, Status> {
        not_implemented()
    }

    async fn update_node(&self, _: Request<pb::UpdateNodeRequest>) -> Result<Response<pb::NodeEntry>, Status> {
        not_implemented()
    }

    async fn remove_node(&self, _: Request<pb::RemoveNodeRequest>) -> Result<Response<pb::Empty>, Status> {
        not_implemented()
    }

    async fn get_cluster(&self, _: Request<pb::Empty>) -> Result<Response<pb::ClusterReply>, Status> {
        not_implemented()
    }

    async fn update_cluster(&self, _: Request<pb::UpdateClusterRequest>) -> Result<Response<pb::ClusterReply>, Status> {
        not_implemented()
    }

    async fn rotate_token(&self, _: Request<pb::TokenRequest>) -> Result<Response<pb::TokenReply>, Status> {
        not_implemented()
    }

    async fn get_unlock_key(&self, _: Request<pb::UnlockKeyRequest>) -> Result<Response<pb::UnlockKeyReply>, Status> {
        not_implemented()
    }

    async fn rotate_unlock_key(&self, _: Request<pb::Empty>) -> Result<Response<pb::UnlockKeyReply>, Status> {
        not_implemented()
    }

    async fn create_object(
        &self,
        request: Request<pb::CreateObjectRequest>,
    ) -> Result<Response<pb::ObjectReply>, Status> {
        let spec = request.into_inner().spec.unwrap_or_default();
        let refused = |error: &dyn std::fmt::Display| Status::invalid_argument(format!("failed to {error}"));
        let checked = ObjectSpec::try_from(spec.clone()).map_err(|error| refused(&error))?;
        checked.check().map_err(|error| refused(&error))?;
        let created = pb::Object { meta: Some(meta(&spec.name)), spec: Some(spec), content_updates: 0 };
        self.state().objects.push(created.clone());
        Ok(Response::new(object_reply(created)))
    }

    async fn get_object(&self, request: Request<pb::ObjectRequest>) -> Result<Response<pb::ObjectReply>, Status> {
        Ok(Response::new(object_reply(self.find_object(request.get_ref())?)))
    }

    async fn list_objects(
        &self,
        request: Request<pb::ListObjectsRequest>,
    ) -> Result<Response<Self::ListObjectsStream>, Status> {
        Ok(stream(self.objects(request.get_ref().kind()).into_iter().map(object_reply).collect()))
    }

    async fn watch_objects(
        &self,
        _: Request<pb::ListObjectsRequest>,
    ) -> Result<Response<Self::WatchObjectsStream>, Status> {
        not_implemented()
    }

    async fn update_object(&self, _: Request<pb::UpdateObjectRequest>) -> Result<Response<pb::ObjectReply>, Status> {
        not_implemented()
    }

    async fn add_object_version(
        &self,
        _: Request<pb::AddObjectVersionRequest>,
    ) -> Result<Response<pb::AddObjectVersionReply>, Status> {
        not_implemented()
    }

    async fn remove_object(&self, request: Request<pb::ObjectRequest>) -> Result<Response<pb::Empty>, Status> {
        let found = self.find_object(request.get_ref())?;
        self.state().objects.retain(|object| *object != found);
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_stack_plan(&self, _: Request<pb::DeployStackRequest>) -> Result<Response<pb::StackPlan>, Status> {
        not_implemented()
    }

    async fn deploy_stack(&self, _: Request<pb::DeployStackRequest>) -> Result<Response<pb::StackPlan>, Status> {
        not_implemented()
    }

    async fn get_rollback_plan(&self, _: Request<pb::RollbackStackRequest>) -> Result<Response<pb::StackPlan>, Status> {
        not_implemented()
    }

    async fn rollback_stack(&self, _: Request<pb::RollbackStackRequest>) -> Result<Response<pb::StackPlan>, Status> {
        not_implemented()
    }

    async fn remove_stack(&self, _: Request<pb::RefRequest>) -> Result<Response<pb::Empty>, Status> {
        not_implemented()
    }

    async fn watch_stack(&self, _: Request<pb::RefRequest>) -> Result<Response<Self::WatchStackStream>, Status> {
        not_implemented()
    }

    async fn get_backup(&self, _: Request<pb::Empty>) -> Result<Response<Self::GetBackupStream>, Status> {
        not_implemented()
    }

    async fn create_token(&self, _: Request<pb::TokenRequest>) -> Result<Response<pb::TokenReply>, Status> {
        not_implemented()
    }
}

#[tonic::async_trait]
impl Local for FakeService {
    type ListContainersStream = BoxedStream<pb::Container>;
    type ContainerLogsStream = BoxedStream<pb::ContainerLogsReply>;
    type ListImagesStream = BoxedStream<pb::Image>;
    type PullImageStream = BoxedStream<pb::PullImageReply>;

    async fn info(&self, _: Request<pb::InfoRequest>) -> Result<Response<pb::InfoReply>, Status> {
        Ok(Response::new(pb::InfoReply { version: "9.9.9".into(), ..Default::default() }))
    }

    async fn swarm_init(&self, _: Request<pb::SwarmInitRequest>) -> Result<Response<pb::SwarmInitReply>, Status> {
        not_implemented()
    }

    async fn swarm_join(&self, _: Request<pb::SwarmJoinRequest>) -> Result<Response<pb::SwarmJoinReply>, Status> {
        not_implemented()
    }

    async fn swarm_leave(&self, _: Request<pb::SwarmLeaveRequest>) -> Result<Response<pb::SwarmLeaveReply>, Status> {
        not_implemented()
    }

    async fn swarm_restore(
        &self,
        _: Request<Streaming<pb::SwarmRestoreRequest>>,
    ) -> Result<Response<pb::SwarmInitReply>, Status> {
        not_implemented()
    }

    async fn swarm_unlock(&self, _: Request<pb::SwarmUnlockRequest>) -> Result<Response<pb::SwarmUnlockReply>, Status> {
        not_implemented()
    }

    async fn examine_network(&self, _: Request<pb::Empty>) -> Result<Response<pb::NetworkReport>, Status> {
        Ok(Response::new(pb::NetworkReport::default()))
    }

    async fn list_containers(
        &self,
        _: Request<pb::ListContainersRequest>,
    ) -> Result<Response<Self::ListContainersStream>, Status> {
        not_implemented()
    }

    async fn inspect_container(&self, _: Request<pb::ContainerRef>) -> Result<Response<pb::Container>, Status> {
        not_implemented()
    }

    async fn container_logs(
        &self,
        _: Request<pb::ContainerLogsRequest>,
    ) -> Result<Response<Self::ContainerLogsStream>, Status> {
        not_implemented()
    }

    async fn list_images(&self, _: Request<pb::ListImagesRequest>) -> Result<Response<Self::ListImagesStream>, Status> {
        not_implemented()
    }

    async fn inspect_image(&self, _: Request<pb::ImageRef>) -> Result<Response<pb::Image>, Status> {
        Err(Status::not_found("failed to find the image"))
    }

    async fn pull_image(&self, _: Request<pb::PullImageRequest>) -> Result<Response<Self::PullImageStream>, Status> {
        not_implemented()
    }

    async fn resolve_image(
        &self,
        request: Request<pb::ResolveImageRequest>,
    ) -> Result<Response<pb::ResolveImageReply>, Status> {
        let name = request.get_ref().reference.split(':').next().unwrap_or_default();
        let content = format!("{name}@sha256:{}", "ab".repeat(32));
        Ok(Response::new(pb::ResolveImageReply { content, ..Default::default() }))
    }

    async fn list_image_volumes(
        &self,
        _: Request<pb::ListImageVolumesRequest>,
    ) -> Result<Response<pb::ImageVolumes>, Status> {
        not_implemented()
    }

    /// Accepts only the password `secret`.
    async fn check_registry_login(
        &self,
        request: Request<pb::CheckRegistryLoginRequest>,
    ) -> Result<Response<pb::CheckRegistryLoginReply>, Status> {
        match request.into_inner().credentials {
            Some(credentials) if credentials.password == "secret" => Ok(Response::new(pb::CheckRegistryLoginReply {})),
            _ => Err(Status::failed_precondition("failed to log in to reg.io: it refuses the password")),
        }
    }

    async fn remove_image(&self, _: Request<pb::RemoveImageRequest>) -> Result<Response<pb::RemoveImageReply>, Status> {
        not_implemented()
    }

    async fn tag_image(&self, _: Request<pb::TagImageRequest>) -> Result<Response<pb::TagImageReply>, Status> {
        not_implemented()
    }

    async fn import_image(
        &self,
        request: Request<Streaming<pb::ImageUpload>>,
    ) -> Result<Response<pb::ImageUploadReply>, Status> {
        let mut upload = request.into_inner();
        let (mut header, mut bytes) = (pb::ImageUploadHeader::default(), Vec::new());
        while let Some(message) = upload.message().await? {
            match message.part {
                Some(pb::image_upload::Part::Header(part)) => header = part,
                Some(pb::image_upload::Part::Data(part)) => bytes.extend_from_slice(&part),
                None => return Err(Status::invalid_argument("failed to read an empty piece")),
            }
        }
        self.state().uploaded = (header, bytes);
        let image = pb::Image { id: "sha256:00".into(), ..Default::default() };
        Ok(Response::new(pb::ImageUploadReply { images: vec![image], skipped: Vec::new() }))
    }

    async fn load_image(
        &self,
        request: Request<Streaming<pb::ImageUpload>>,
    ) -> Result<Response<pb::ImageUploadReply>, Status> {
        self.import_image(request).await
    }
}
