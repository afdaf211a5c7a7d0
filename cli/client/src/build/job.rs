//! Describes a build, and runs it on the daemon.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use hyper::StatusCode;
use skep_common::disk::if_exists;
use skep_wire::build::session::UPLOAD_URL;
use skep_wire::build::{BuildOutput, ClientDockerfile, NativeBuild, OWN_BASES};

use super::progress::BuildProgress;
use super::session::BuildSession;
use crate::docker::error::status;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;

/// Maximum size of a Dockerfile, and of an ignore file. A larger file is refused.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// A build. The fields mean the same as the flags of `build`.
#[derive(Clone, Debug, Default)]
pub(crate) struct BuildJob {
    /// A folder, a URL, or `-` for standard input.
    pub(crate) context: String,
    /// A local file. If the context is no folder, a relative path is inside the context.
    pub(crate) dockerfile: Option<PathBuf>,
    pub(crate) dockerfile_inline: Option<String>,
    pub(crate) tags: Vec<String>,
    pub(crate) args: BTreeMap<String, String>,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) target: Option<String>,
    pub(crate) platform: Option<String>,
    pub(crate) network: Option<String>,
    pub(crate) no_cache: bool,
    pub(crate) pull: bool,
    pub(crate) contexts: BTreeMap<String, String>,
    pub(crate) secrets: BTreeMap<String, SecretSource>,
    pub(crate) private_files: super::PrivateFiles,
    pub(crate) ssh: Vec<String>,
    pub(crate) extra_hosts: Vec<String>,
    pub(crate) shm_size: Option<u64>,
    pub(crate) ulimits: Vec<String>,
    pub(crate) entitlements: Vec<String>,
    /// Further entries of [`NativeBuild::options`].
    pub(crate) more_options: Vec<(&'static str, Option<String>)>,
    pub(crate) push: bool,
    pub(crate) files: Vec<FileOutput>,
    pub(crate) stores_no_image: bool,
    pub(crate) only_checks: bool,
    /// The start of each line of the progress.
    pub(crate) title: String,
    /// Whether only a failed step is shown.
    pub(crate) quiet: bool,
}

/// The place of a secret on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SecretSource {
    File(PathBuf),
    Variable(String),
    Content(Vec<u8>),
}

/// A place on this machine for the files of the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FileOutput {
    Folder(PathBuf),
    /// A tar archive in a file, or on standard output.
    Archive(Option<PathBuf>),
}

/// Runs a build, and shows its progress on standard error. Returns the id of the image.
///
/// # Errors
/// If a local file cannot be read, or if the build fails.
pub(crate) async fn build(client: &DockerClient, job: &BuildJob) -> anyhow::Result<String> {
    build_with(client, job, &mut BuildProgress::new(&job.title, job.quiet)).await
}

/// Like [`build`], for a caller that reads the progress afterwards.
pub(super) async fn build_with(
    client: &DockerClient,
    job: &BuildJob,
    progress: &mut BuildProgress,
) -> anyhow::Result<String> {
    let session = BuildSession::new(job, job.folders()?)?;
    // The session unpacks an archive if the user wants a folder.
    let files = job.files.iter().map(|_| BuildOutput::Archive);
    let image = (!job.stores_no_image).then(|| BuildOutput::Image { tags: job.tags.clone(), push: job.push });
    let mut request = NativeBuild {
        options: job.options(),
        entitlements: job.entitlements.clone(),
        dockerfile: job.read_dockerfile()?,
        outputs: files.chain(image).collect(),
        only_checks: job.only_checks,
    };
    client.choose_manager().await?;
    let built = client.managers().and_then(|managers| managers.built_since_move());
    request.options.extend(built.map(|ids| (OWN_BASES.to_owned(), ids.join(" "))));
    let stream = match client.attach(ApiRequest::post("/skep/build", "").json(&request)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => {
            bail!("build the image: the daemon is too old; upgrade Skep on its node")
        }
        stream => stream?,
    };
    let id = session.serve(Box::new(stream.connection), progress).await?;
    if let Some(managers) = client.managers().filter(|_| !id.is_empty()) {
        managers.record_build(&id);
    }
    Ok(id)
}

fn is_folder(source: &str) -> bool {
    let is_git = source.split_once(':').is_some_and(|(login, _)| login.contains('@') && !login.contains('/'));
    let is_remote = source.contains("://") || is_git || source.starts_with("github.com/");
    source != "-" && (!is_remote || Path::new(source).is_dir())
}

/// Returns the name by which the daemon asks for the folder of a named context.
fn folder_name(context: &str) -> String {
    format!("context-{context}")
}

impl BuildJob {
    pub(super) fn writes_to_stdout(&self) -> bool {
        self.files.contains(&FileOutput::Archive(None))
    }

    /// Returns the ignore file that has the name of the Dockerfile, if it exists.
    pub(super) fn own_ignore_file(&self) -> Option<PathBuf> {
        let dockerfile = self.dockerfile.clone().unwrap_or_else(|| Path::new(&self.context).join("Dockerfile"));
        Some(dockerfile.with_added_extension("dockerignore")).filter(|path| path.is_file())
    }

    /// Fails if a context folder or the Dockerfile is missing.
    pub(crate) fn check_sources(&self) -> anyhow::Result<()> {
        self.folders()?;
        self.read_dockerfile().map(drop)
    }

    /// Returns the folders that the daemon may read, by their names.
    fn folders(&self) -> anyhow::Result<BTreeMap<String, PathBuf>> {
        let named = self.contexts.iter().map(|(name, source)| (folder_name(name), source));
        let all = named.chain([("context".to_owned(), &self.context)]).filter(|(_, source)| is_folder(source));
        let resolved = all.map(|(name, source)| {
            let path = fs::canonicalize(source).with_context(|| format!("use {source:?} as a build context"))?;
            if !path.is_dir() {
                bail!("use {source:?} as a build context: it is no folder; name a Dockerfile with --file");
            }
            Ok((name, path))
        });
        resolved.collect()
    }

    fn options(&self) -> HashMap<String, String> {
        let context = if self.context == "-" { UPLOAD_URL } else { &self.context };
        let single = [
            ("context", (!is_folder(&self.context)).then(|| context.to_owned())),
            ("filename", self.dockerfile.as_ref().map(|path| path.display().to_string())),
            ("target", self.target.clone()),
            ("platform", self.platform.clone()),
            ("force-network-mode", self.network.clone()),
            ("no-cache", self.no_cache.then(String::new)),
            ("image-resolve-mode", self.pull.then(|| "pull".to_owned())),
            ("add-hosts", Some(self.extra_hosts.join(","))),
            ("shm-size", self.shm_size.map(|bytes| bytes.to_string())),
            ("ulimit", Some(self.ulimits.join(","))),
        ];
        let single = single.into_iter().chain(self.more_options.clone());
        let mut options: HashMap<_, _> = single.filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
        options.extend(std::env::var("SOURCE_DATE_EPOCH").map(|time| ("build-arg:SOURCE_DATE_EPOCH".to_owned(), time)));
        options.extend(self.args.iter().map(|(name, value)| (format!("build-arg:{name}"), value.clone())));
        options.extend(self.labels.iter().map(|(name, value)| (format!("label:{name}"), value.clone())));
        for (name, source) in &self.contexts {
            let source = if is_folder(source) { format!("local:{}", folder_name(name)) } else { source.clone() };
            options.insert(format!("context:{name}"), source);
        }
        options
    }

    /// Reads the Dockerfile and its ignore file, unless they are in an archive or a repository.
    fn read_dockerfile(&self) -> anyhow::Result<Option<ClientDockerfile>> {
        let folder = is_folder(&self.context).then(|| Path::new(&self.context));
        let unnamed = |text| ClientDockerfile { name: "Dockerfile".to_owned(), text, ignore: None };
        let mut dockerfile = match (&self.dockerfile_inline, self.dockerfile.as_deref(), folder) {
            (Some(text), ..) => unnamed(text.clone().into()),
            (None, Some(path), _) if path == Path::new("-") => {
                if self.context == "-" {
                    return Err(usage("failed to build: standard input cannot be both the context and the Dockerfile"));
                }
                unnamed(read_text(io::stdin()).context("read the Dockerfile from standard input")?)
            }
            (None, Some(path), _) if folder.is_some() || path.is_absolute() => read_file(path)?,
            (None, None, Some(folder)) => {
                let mut paths = ["Dockerfile", "dockerfile", "Containerfile"].into_iter().map(|name| folder.join(name));
                let missing = || format!("build {:?}: it has no Dockerfile; name one with --file", self.context);
                read_file(&paths.find(|path| path.exists()).with_context(missing)?)?
            }
            (None, ..) => return Ok(None),
        };
        if let (Some(folder), None) = (folder, &dockerfile.ignore) {
            dockerfile.ignore = Some(read_ignore_file(&folder.join(".dockerignore"))?.unwrap_or_default());
        }
        Ok(Some(dockerfile))
    }
}

fn read_file(path: &Path) -> anyhow::Result<ClientDockerfile> {
    let name = path.strip_prefix(".").unwrap_or(path).display().to_string();
    let text = fs::File::open(path).and_then(read_text).with_context(|| format!("read the Dockerfile {name}"))?;
    let mut ignore_file = path.as_os_str().to_owned();
    ignore_file.push(".dockerignore");
    Ok(ClientDockerfile { name, text, ignore: read_ignore_file(ignore_file.as_ref())? })
}

fn read_ignore_file(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    if_exists(fs::File::open(path).and_then(read_text)).with_context(|| format!("read {}", path.display()))
}

fn read_text(source: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if source.take(TEXT_BYTES_MAX + 1).read_to_end(&mut text)? as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::other("it is larger than 1 MiB; move large content into files, and COPY them"));
    }
    Ok(text)
}
