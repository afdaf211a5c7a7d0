//! Runs one command of a follower in a container that has only Skep, a commit and the env files.

use std::fs::{self, DirBuilder};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context;
use skep_common::disk::remove_tree;
use skep_proto::model::BearerToken;
use skep_proto::pb;
use skep_runtime::container::{LogTarget, Mount, MountAccess, MountSource, NetworkMode, Propagation, StreamSelection};
use skep_runtime::{ContainerId, ContainerSpec, Runtime};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::socket::StepSocket;
use crate::grpc::router::Router;
use crate::socket::listen;

/// A command is killed after this time.
pub(super) const COMMAND_TIME_MAX: Duration = Duration::from_secs(3600);

/// The leader stores so many bytes of the end of the output.
const LOG_BYTES_MAX: usize = 4 << 10;

/// The folder of the workspaces, in the data directory and in the run directory.
const FOLDER: &str = "follow";

/// Paths in the container.
const REPOSITORY: &str = "/repository";
const RUN_DIR: &str = "/run/skep";
const TIME_ZONES: &str = "/usr/share/zoneinfo";

/// The path of this program. The kernel forgets it when an upgrade replaces the file.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().unwrap_or_default());

/// The exit code of a command, and the end of its output.
#[derive(Default)]
pub(super) struct CommandEnd {
    pub exit_code: u32,
    pub log: String,
}

impl CommandEnd {
    pub(super) fn failed(log: String) -> Self {
        Self { exit_code: 1, log }
    }
}

/// The container and the files of one command. Dropping the value removes them.
pub(super) struct Workspace {
    runtime: Arc<Runtime>,
    id: ContainerId,
    files: PathBuf,
    /// The socket and the env files, in memory.
    private: PathBuf,
    folder: String,
    env_files: Vec<Vec<u8>>,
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
        Self { runtime, id, files, private, folder: String::new(), env_files: Vec::new() }
    }

    /// Returns the place for the commit.
    pub(super) fn files(&self) -> &Path {
        &self.files
    }

    /// Returns the arguments that deploy the commit.
    pub(super) fn prepare_deploy(&mut self, follower: &pb::Follower, stack: &str) -> Vec<String> {
        let spec = follower.spec();
        self.folder.clone_from(&spec.folder);
        self.env_files = follower.secrets.as_ref().map(|secrets| secrets.env_files.clone()).unwrap_or_default();
        let mut arguments = ["stack", "deploy", "--build", stack].map(str::to_owned).to_vec();
        arguments.extend(spec.prune.then(|| "--prune".to_owned()));
        arguments.extend(spec.compose_files.iter().map(|file| format!("--compose-file={file}")));
        arguments.extend(spec.profiles.iter().map(|profile| format!("--profile={profile}")));
        // With an env file, the command would skip that of the repository.
        let own = Path::new(spec.compose_files.first().map_or(".env", String::as_str)).with_file_name(".env");
        let found = self.files.join(&spec.folder).join(&own).canonicalize().ok().zip(self.files.canonicalize().ok());
        if !self.env_files.is_empty() && found.is_some_and(|(file, top)| file.starts_with(top) && file.is_file()) {
            arguments.push(format!("--env-file={}", own.display()));
        }
        arguments.extend((1..=self.env_files.len()).map(|number| format!("--env-file={RUN_DIR}/{number}.env")));
        arguments
    }

    /// Runs `skep` with these arguments.
    pub(super) async fn run(self, socket: StepSocket, arguments: Vec<String>) -> CommandEnd {
        let ended = Box::pin(self.run_in_container(socket, arguments)).await;
        ended
            .unwrap_or_else(|error| CommandEnd::failed(format!("failed to run the command of the follower: {error:#}")))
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

    async fn run_in_container(&self, socket: StepSocket, arguments: Vec<String>) -> anyhow::Result<CommandEnd> {
        for folder in [&self.files, &self.private] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder).context("create a folder")?;
        }
        for (content, number) in self.env_files.iter().zip(1..) {
            fs::write(self.private.join(format!("{number}.env")), content).context("write an env file")?;
        }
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
        let (exit, output, errors) = tokio::select! {
            ended = async { tokio::join!(ending, last_bytes(streams.stdout), last_bytes(streams.stderr)) } => ended,
            never = socket.accept(listener) => match never {},
        };
        let Ok(exit) = exit else {
            let late = b"\nfailed to deploy: it has taken more than an hour\n".to_vec();
            return Ok(CommandEnd { exit_code: 4, log: last_lines(&[output, errors, late].concat()) });
        };
        // A success ends with the addresses of the stack, and a failure with its reason.
        Ok(match exit?.code {
            0 => CommandEnd { exit_code: 0, log: last_lines(&[errors, output].concat()) },
            code @ (3 | 4) => {
                CommandEnd { exit_code: code.unsigned_abs(), log: last_lines(&[output, errors].concat()) }
            }
            _ => CommandEnd::failed(last_lines(&[output, errors].concat())),
        })
    }
}

/// Reads a stream to its end, and returns more bytes than a log has room for.
async fn last_bytes(pipe: Option<OwnedFd>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let Some(Ok(mut pipe)) = pipe.map(Receiver::from_owned_fd) else { return bytes };
    while pipe.read_buf(&mut bytes).await.is_ok_and(|count| count > 0) {
        bytes.drain(..bytes.len().saturating_sub(2 * LOG_BYTES_MAX));
    }
    bytes
}

/// Returns the lines at the end that fit into a log, or the end of a longer last line.
fn last_lines(output: &[u8]) -> String {
    let end = String::from_utf8_lossy(&output[output.len().saturating_sub(LOG_BYTES_MAX)..]);
    let whole = end.trim_end().split_once('\n').filter(|_| output.len() > LOG_BYTES_MAX);
    whole.map_or(end.trim_end(), |(_, rest)| rest).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_has_the_last_whole_lines() {
        let long = "x".repeat(LOG_BYTES_MAX);
        for (output, log) in [("a\nb\n".to_owned(), "a\nb"), (format!("{long}\nb\n"), "b"), (format!("a{long}"), &long)]
        {
            assert_eq!(last_lines(output.as_bytes()), log);
        }
    }
}
