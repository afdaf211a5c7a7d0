//! Runs one command of a follower in a container that has only Skep, a commit and the env files.

use std::fs::{self, DirBuilder};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context;
use prost::Message;
use skep_api::exit::Exit;
use skep_common::disk::remove_tree;
use skep_proto::model::BearerToken;
use skep_proto::model::follow::COMMIT_VARIABLE;
use skep_proto::pb;
use skep_runtime::container::{LogTarget, Mount, MountAccess, MountSource, NetworkMode, Propagation, StreamSelection};
use skep_runtime::{ContainerId, ContainerSpec, Runtime};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::log::StepLog;
use super::socket::StepSocket;
use crate::grpc::router::Router;
use crate::socket::listen;

/// A command is killed after this time.
pub(super) const COMMAND_TIME_MAX: Duration = Duration::from_secs(3600);

/// A longer line of the output is split.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The folder of the workspaces, in the data directory and in the run directory.
const FOLDER: &str = "follow";

/// Paths in the container.
const REPOSITORY: &str = "/repository";
const RUN_DIR: &str = "/run/skep";
const TIME_ZONES: &str = "/usr/share/zoneinfo";

/// The path of this program. The kernel forgets it when an upgrade replaces the file.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().unwrap_or_default());

/// The container and the files of one command. Dropping the value removes them.
pub(super) struct Workspace {
    runtime: Arc<Runtime>,
    id: ContainerId,
    files: PathBuf,
    /// The socket and the env files, in memory.
    private: PathBuf,
    folder: String,
    commit: String,
    input: pb::FollowerInput,
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let (runtime, id, paths) =
            (Arc::clone(&self.runtime), self.id.clone(), [&self.files, &self.private].map(Clone::clone));
        // The next daemon removes what stays.
        if let Ok(tokio) = tokio::runtime::Handle::try_current() {
            tokio.spawn(async move {
                _ = runtime.remove(&id).await;
                _ = spawn_blocking(move || paths.map(|path| remove_tree(&path))).await;
            });
        }
    }
}

fn parents(router: &Router) -> [PathBuf; 2] {
    let config = router.local.membership.config();
    [config.data_dir.join(FOLDER), config.run_dir.join(FOLDER)]
}

/// Returns a new path in memory. The next daemon removes what stays there.
pub(super) fn private_folder(router: &Router) -> PathBuf {
    let [_, private] = parents(router);
    private.join(uuid::Uuid::new_v4().simple().to_string())
}

fn read_only(path: &Path, target: &str) -> Mount {
    let source = MountSource::Path { path: path.to_owned(), subpath: String::new(), recursive: false };
    Mount { target: target.to_owned(), source, access: MountAccess::ReadOnly, propagation: Propagation::Private }
}

impl Workspace {
    /// Removes the files of an earlier daemon.
    pub(super) async fn prepare_node(router: &Router) {
        LazyLock::force(&PROGRAM);
        let paths = parents(router);
        // Most nodes have no such folders.
        _ = spawn_blocking(move || paths.map(|path| remove_tree(&path))).await;
    }

    pub(super) fn new(router: &Router) -> Self {
        let id = uuid::Uuid::new_v4().simple().to_string();
        // The path of a socket is short.
        let [files, private] = parents(router).map(|parent| parent.join(&id[..8]));
        let (runtime, id) = (Arc::clone(&router.local.runtime), ContainerId::new(id).expect("hex digits are an id"));
        Self {
            runtime,
            id,
            files,
            private,
            folder: String::new(),
            commit: String::new(),
            input: pb::FollowerInput::default(),
        }
    }

    /// Returns the place for the commit.
    pub(super) fn files(&self) -> &Path {
        &self.files
    }

    /// Returns the arguments that deploy the commit.
    pub(super) fn prepare_deploy(
        &mut self,
        follower: &pb::Follower,
        order: &pb::FollowerOrder,
        commit: &str,
    ) -> Vec<String> {
        let (spec, secrets) = (follower.spec(), follower.secrets.clone().unwrap_or_default());
        let pb::FollowerSecrets { env_files, env_sources, .. } = secrets;
        (self.folder, self.commit) = (spec.folder.clone(), commit.to_owned());
        let changed_variables = order.changed_variables.clone();
        // A new variable or setting is no occasion for the newer content of a tag.
        let resolves = match spec.resolve_image.as_str() {
            "" | "always" if !changed_variables.is_empty() || !order.commit.is_empty() => "changed",
            written => written,
        };
        self.input = pb::FollowerInput { follower: follower.name.clone(), env_files, env_sources, changed_variables };
        let mut arguments = ["stack", "deploy", "--build", &order.stack].map(str::to_owned).to_vec();
        arguments.push(format!("--follower-input={RUN_DIR}/input"));
        arguments.extend(spec.prune.then(|| "--prune".to_owned()));
        arguments.extend((!resolves.is_empty()).then(|| format!("--resolve-image={resolves}")));
        arguments.extend((!spec.http().is_empty()).then(|| format!("--http={}", spec.http())));
        arguments.extend(spec.compose_files.iter().map(|file| format!("--compose-file={file}")));
        arguments.extend(spec.profiles.iter().map(|profile| format!("--profile={profile}")));
        arguments
    }

    /// Runs `skep` with these arguments, and returns its exit code. The log of the socket gets its output.
    pub(super) async fn run(self, socket: StepSocket, arguments: Vec<String>) -> u32 {
        let log = Arc::clone(&socket.log);
        Box::pin(self.run_in_container(socket, arguments)).await.unwrap_or_else(|error| {
            log.add(&format!("skep: failed to run the command of the follower: {error:#}"));
            Exit::Failed.into()
        })
    }

    fn container_spec(&self, socket: &StepSocket, arguments: Vec<String>) -> ContainerSpec {
        let mut mounts =
            vec![read_only(&PROGRAM, "/skep"), read_only(&self.files, REPOSITORY), read_only(&self.private, RUN_DIR)];
        mounts.extend(Path::new(TIME_ZONES).is_dir().then(|| read_only(Path::new(TIME_ZONES), TIME_ZONES)));
        let mut spec = ContainerSpec {
            name: format!("follow-{}", self.id),
            args: ["/skep".to_owned()].into_iter().chain(arguments).collect(),
            env: vec![
                // With a token, the command does not take its paths for those of the node. This one is worthless.
                format!("SKEP_TOKEN={}", BearerToken { secret: 0, ..socket.token }),
                format!("SKEP_HOST=unix://{RUN_DIR}/skep.sock"),
                format!("COMPOSE_PROJECT_NAME={}", socket.stored.rights.stacks.concat()),
                format!("{COMMIT_VARIABLE}={}", self.commit),
            ],
            workdir: Some(format!("{REPOSITORY}/{}", self.folder).trim_end_matches('/').to_owned()),
            mounts,
            cap_drop: vec!["ALL".to_owned()],
            no_new_privileges: true,
            // The policy keeps containers from the sockets of daemons.
            selinux: vec!["disable".to_owned()],
            log: LogTarget::None,
            ..ContainerSpec::default()
        };
        spec.namespaces.network = NetworkMode::None;
        spec
    }

    async fn run_in_container(&self, socket: StepSocket, arguments: Vec<String>) -> anyhow::Result<u32> {
        for folder in [&self.files, &self.private] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder).context("create a folder")?;
        }
        fs::write(self.private.join("input"), self.input.encode_to_vec()).context("write the env files")?;
        let log = Arc::clone(&socket.log);
        let listener = listen(&self.private.join("skep.sock"))?;
        let Self { runtime, id, .. } = self;
        // Like the step of a build, the container needs no image, is in no list, and ends with its daemon.
        runtime.create_build_step(id, self.container_spec(&socket, arguments), Vec::new()).await?;
        let streams = runtime.attach(id, StreamSelection { stdin: false, stdout: true, stderr: true }).await?;
        runtime.start(id).await?;
        let ending = async {
            let exit = timeout(COMMAND_TIME_MAX, runtime.wait(id)).await;
            if exit.is_err() {
                _ = runtime.stop(id, Duration::ZERO).await;
            }
            exit
        };
        let (exit, (), ()) = tokio::select! {
            ended = async { tokio::join!(ending, copy_lines(streams.stdout, &log), copy_lines(streams.stderr, &log)) } => ended,
            never = socket.accept(listener) => match never {},
        };
        let Ok(exit) = exit else {
            log.add("skep: failed to deploy: it has taken more than an hour");
            return Ok(Exit::TimedOut.into());
        };
        let code = exit?.code;
        let verdict =
            [Exit::Done, Exit::RolledBack, Exit::TimedOut].into_iter().find(|it| code == i32::from(it.number()));
        Ok(verdict.unwrap_or(Exit::Failed).into())
    }
}

/// Adds the lines of a stream to a log.
async fn copy_lines(pipe: Option<OwnedFd>, log: &StepLog) {
    let Some(Ok(pipe)) = pipe.map(Receiver::from_owned_fd) else { return };
    let (mut pipe, mut line) = (BufReader::new(pipe), Vec::new());
    while (&mut pipe).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.is_ok_and(|count| count > 0) {
        log.add(String::from_utf8_lossy(&line).trim_end_matches('\n'));
        line.clear();
    }
}
