//! Answers the calls that the daemon makes during a build.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fs};

use anyhow::{Context, anyhow};
use bollard_buildkit_proto::moby::buildkit::secrets::v1::{GetSecretRequest, GetSecretResponse};
use bollard_buildkit_proto::moby::filesync::v1::{CredentialsRequest, CredentialsResponse};
use bollard_buildkit_proto::moby::sshforward::v1::CheckAgentRequest;
use futures_util::TryStreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;
use skep_wire::build::rpc::{self, Rpc, RpcHead, RpcInput, Transport};
use skep_wire::build::{BuildReport, FolderEntry, FolderQuery, list_folder, send_files, session as calls};
use skep_wire::registry::registry_name;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::PrivateFiles;
use super::agent::SshAgent;
use super::job::{BuildJob, FileOutput, SecretSource};
use super::progress::BuildProgress;
use crate::docker::spellings::UnpackedPaths;
use crate::docker::transfer::{archive_reader, save};
use crate::error::CommandError;
use crate::exit::Exit;
use crate::login::credentials_for;
use crate::output::prompt;

/// The things that the daemon may use.
pub(super) struct BuildSession {
    folders: BTreeMap<String, PathBuf>,
    private_files: PrivateFiles,
    /// The ignore file of the Dockerfile, which takes the place of that of the context.
    own_ignore_file: Option<PathBuf>,
    offers_stdin: bool,
    secrets: BTreeMap<String, Vec<u8>>,
    agents: BTreeMap<String, SshAgent>,
    outputs: Vec<FileOutput>,
}

impl BuildSession {
    /// Reads the secrets and finds the agents, so that a mistake shows before the first step.
    pub(super) fn new(job: &BuildJob, folders: BTreeMap<String, PathBuf>) -> anyhow::Result<Self> {
        let secrets = job.secrets.iter().map(|(id, source)| Ok((id.clone(), read_secret(id, source)?)));
        Ok(Self {
            folders,
            private_files: job.private_files.clone(),
            own_ignore_file: job.own_ignore_file(),
            offers_stdin: job.context == "-",
            secrets: secrets.collect::<anyhow::Result<_>>()?,
            agents: job.ssh.iter().map(|text| SshAgent::open(text)).collect::<anyhow::Result<_>>()?,
            outputs: job.files.clone(),
        })
    }

    /// Answers calls until the daemon reports the result. Returns the id of the image.
    pub(super) async fn serve(
        self,
        connection: Box<dyn Transport>,
        progress: &mut BuildProgress,
    ) -> anyhow::Result<String> {
        let (session, (report_calls, mut reports)) = (Arc::new(self), mpsc::channel(1));
        let handler: rpc::RpcHandler =
            Box::new(move |head, rpc| Box::pin(Arc::clone(&session).answer(head, rpc, report_calls.clone())));
        let serving = async {
            rpc::serve(connection, handler).await;
            // The reports that have already arrived must still be read.
            std::future::pending().await
        };
        let following = async {
            let lost =
                || anyhow!("finish the build: the connection broke; check that the daemon runs and the token is valid");
            let mut call = reports.recv().await.ok_or_else(lost)?;
            loop {
                let report: BuildReport = call.input.one().await.map_err(|_| lost())?;
                prompt(&(progress.lines(report.progress.unwrap_or_default()) + &report.excerpt))?;
                if let Some(message) = report.error {
                    return Err(CommandError { exit: Exit::Failed, message }.into());
                }
                if let Some(id) = report.image_id {
                    return Ok(id);
                }
            }
        };
        tokio::select! {
            result = following => result,
            result = serving => result,
        }
    }

    fn list(&self, root: &Path, query: &FolderQuery) -> anyhow::Result<Vec<(FolderEntry, PathBuf)>> {
        let with_path = |entry: FolderEntry| {
            let path = root.join(OsStr::from_bytes(&entry.path));
            (entry, path)
        };
        let mut entries = list_folder(root, query)?;
        self.private_files.withhold(root, query, &mut entries);
        let own = self.own_ignore_file.clone().filter(|_| query.name == "context");
        self.private_files.refuse_others(root, query, &entries, &own.unwrap_or_else(|| root.join(".dockerignore")))?;
        Ok(entries.into_iter().map(with_path).collect())
    }

    async fn answer(self: Arc<Self>, head: RpcHead, mut rpc: Rpc, reports: mpsc::Sender<Rpc>) -> Result<(), Status> {
        let unknown = || Status::not_found("the user has not offered it");
        match head.path.as_str() {
            calls::REPORT => reports.try_send(rpc).map_err(|_| unknown()),
            calls::READ_FOLDER => {
                let query = calls::folder_query(&head);
                let root = self.folders.get(&query.name).ok_or_else(unknown)?.clone();
                send_files(rpc, blocking(move || self.list(&root, &query)).await?).await.map(drop)
            }
            calls::READ_UPLOAD if self.offers_stdin => rpc.output.send_all(tokio::io::stdin()).await,
            calls::READ_SECRET => {
                let GetSecretRequest { id, .. } = rpc.input.one().await?;
                rpc.output.send(&GetSecretResponse { data: self.secrets.get(&id).ok_or_else(unknown)?.clone() }).await
            }
            calls::READ_LOGIN => {
                let CredentialsRequest { host } = rpc.input.one().await?;
                rpc.output.send(&blocking(move || login(&host)).await?).await
            }
            calls::CHECK_AGENT => {
                let CheckAgentRequest { id } = rpc.input.one().await?;
                self.agents.get(&id).ok_or_else(unknown)?;
                rpc.output.send(&()).await
            }
            calls::FORWARD_AGENT => {
                let agent = self.agents.get(&head.value(calls::AGENT_KEY)).ok_or_else(unknown)?;
                rpc.bridge(Box::new(UnixStream::connect(&agent.socket).await?)).await
            }
            calls::WRITE_OUTPUT => {
                let output = head.value(calls::OUTPUT_KEY).parse().ok().and_then(|at: usize| self.outputs.get(at));
                write_output(rpc.input, output.ok_or_else(unknown)?.clone()).await.map(drop).map_err(status)
            }
            _ => Err(Status::unimplemented("the client does not have this call; upgrade it")),
        }
    }
}

fn status(error: anyhow::Error) -> Status {
    Status::unknown(format!("{error:#}"))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> Result<T, Status> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into())).map_err(status)
}

/// Reads the value of a secret from this machine.
pub(crate) fn read_secret(id: &str, source: &SecretSource) -> anyhow::Result<Vec<u8>> {
    match source {
        SecretSource::Content(data) => Ok(data.clone()),
        SecretSource::File(path) => {
            fs::read(path).with_context(|| format!("read the secret {id} from {}", path.display()))
        }
        SecretSource::Variable(name) => {
            let value =
                env::var_os(name).with_context(|| format!("read the secret {id}: the variable {name} is not set"));
            value.map(OsStringExt::into_vec)
        }
    }
}

fn login(host: &str) -> anyhow::Result<CredentialsResponse> {
    let login = credentials_for(&registry_name(host)?)?.unwrap_or_default();
    let secret = if login.username.is_empty() { login.identity_token } else { login.password };
    Ok(CredentialsResponse { username: login.username, secret })
}

async fn write_output(archive: RpcInput, output: FileOutput) -> anyhow::Result<u64> {
    let body = StreamBody::new(archive.into_bytes().map_ok(Frame::data));
    match output {
        FileOutput::Archive(path) => save(hyper::Response::new(body), path.as_deref()).await,
        FileOutput::Folder(path) => archive_reader(body, move |archive| unpack(archive, &path)).await,
    }
}

/// Unpacks folders, files and links over the output of an earlier build.
fn unpack(archive: &mut dyn Read, folder: &Path) -> anyhow::Result<()> {
    let root = fs::create_dir_all(folder).and_then(|()| folder.canonicalize());
    let root = root.with_context(|| format!("create {}", folder.display()))?;
    let mut archive = tar::Archive::new(archive);
    let (mut paths, mut directories) = (UnpackedPaths::default(), Vec::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (kind, path) = (entry.header().entry_type(), root.join(entry.path()?));
        let is_inside = || path.parent().and_then(|it| it.canonicalize().ok()).is_some_and(|it| it.starts_with(&root));
        if !kind.is_dir() {
            paths.add(&path)?;
        }
        if kind.is_hard_link() && path.symlink_metadata().is_ok() && is_inside() {
            fs::remove_file(&path).with_context(|| format!("replace {}", path.display()))?;
        }
        if kind.is_dir() {
            directories.push(entry);
        } else if kind.is_file() || kind.is_symlink() || kind.is_hard_link() {
            entry.unpack_in(&root)?;
        }
    }
    // A directory gets its mode last, because the mode may forbid writing.
    for mut directory in directories.into_iter().rev() {
        directory.unpack_in(&root)?;
    }
    Ok(())
}
