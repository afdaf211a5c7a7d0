//! Translates the options of BuildKit's Dockerfile frontend to a request for the builder.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::thread::available_parallelism;

use skep_builder::{BuildNetwork, BuildRequest, BuiltImage, ContextSource, DockerfileSource, NoCache, Sandbox};
use skep_image::oci::Platform;
use skep_proto::model::confine::{CONFINE_LABEL, ConfineMark};
use skep_runtime::container::Ulimit;
use skep_wire::build::session::UPLOAD_URL;

use crate::error::HttpError;
use crate::model::{HostConfig, host_line, resources};

/// The warning for a build that names a cache to import or to export.
pub(super) const NO_CACHE_TRANSFER: &str =
    "--cache-from and --cache-to transfer no cache; a build has only the cache of its node";

/// The options of a build.
#[derive(Default)]
pub(super) struct FrontendOptions {
    pub(super) values: HashMap<String, String>,
    /// The results of other builds, for contexts of the form `input:KEY`.
    pub(super) inputs: HashMap<String, BuiltImage>,
    /// The values of `--allow`.
    pub(super) entitlements: Vec<String>,
}

impl FrontendOptions {
    /// Returns the request. `gateway` is the address for `host-gateway`.
    pub(super) fn request(&self, gateway: Ipv4Addr) -> Result<BuildRequest, HttpError> {
        if let Some(frontend) = self.get("source").or(self.get("build-arg:BUILDKIT_SYNTAX")) {
            skep_builder::dockerfile::check_frontend(frontend)
                .map_err(|error| HttpError::invalid(error.to_string()))?;
        }
        let context = match self.get("context") {
            Some(url) => self.context(url)?,
            None => ContextSource::Folder(self.get("contextkey").unwrap_or("context").to_owned()),
        };
        let path = self.get("filename").unwrap_or("Dockerfile").to_owned();
        let dockerfile = match (self.get("dockerfilekey"), &context) {
            (Some(folder), _) => DockerfileSource::InFolder { folder: folder.to_owned(), path },
            (None, ContextSource::Folder(_)) => DockerfileSource::InFolder { folder: "dockerfile".to_owned(), path },
            (None, _) => DockerfileSource::InContext(path),
        };
        let named = self.group("context:").into_iter().map(|(name, source)| Ok((name, self.context(&source)?)));
        Ok(BuildRequest {
            context,
            named_contexts: named.collect::<Result<_, HttpError>>()?,
            dockerfile,
            target: self.get("target").map(str::to_owned),
            arguments: self.group("build-arg:"),
            labels: self.group("label:"),
            platform: self.platform()?,
            no_cache: match self.values.get("no-cache").map(String::as_str) {
                None => NoCache::None,
                Some("") => NoCache::All,
                Some(stages) => NoCache::Stages(stages.split(',').map(str::to_lowercase).collect()),
            },
            pull: self.get("image-resolve-mode") == Some("pull"),
            sandbox: self.sandbox(gateway)?,
            client_command: Some("docker".to_owned()),
            ..BuildRequest::default()
        })
    }

    /// Returns a warning for each kind of option that has no effect.
    pub(super) fn warnings(&self) -> Vec<&'static str> {
        let attests = self.group("attest:").values().any(|value| !value.contains("disabled=true"));
        let cases = [
            (self.get("cache-from").or(self.get("cache-imports")).is_some(), NO_CACHE_TRANSFER),
            (
                self.get("cgroup-parent").is_some(),
                "--cgroup-parent has no effect; all steps run below that of the daemon",
            ),
            (attests, "the image gets no attestations; they need a builder from docker buildx create"),
        ];
        cases.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text).collect()
    }

    /// Returns the value of an option, unless it is empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &str> {
        self.get(key).into_iter().flat_map(|values| values.split(','))
    }

    fn number<N: std::str::FromStr + Default>(&self, key: &str) -> Result<N, HttpError> {
        let Some(text) = self.get(key) else { return Ok(N::default()) };
        text.parse().map_err(|_| HttpError::invalid(format!("invalid value for {key}: {text:?} is not a number")))
    }

    /// Returns the options that begin with `prefix`, without it.
    fn group(&self, prefix: &str) -> BTreeMap<String, String> {
        self.values
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(prefix)?.to_owned(), value.clone())))
            .collect()
    }

    fn context(&self, source: &str) -> Result<ContextSource, HttpError> {
        if let Some(name) = source.strip_prefix(UPLOAD_URL) {
            return Ok(ContextSource::Upload(name.to_owned()));
        }
        let refused = |why| HttpError::invalid(format!("failed to use the context {source}: {why}"));
        match source.split_once(':') {
            Some(("local", name)) => Ok(ContextSource::Folder(name.to_owned())),
            Some(("docker-image", "//scratch")) => Ok(ContextSource::Empty),
            Some(("docker-image", name)) => Ok(ContextSource::Image(name.trim_start_matches('/').to_owned())),
            Some(("input", key)) => self
                .inputs
                .get(key)
                .cloned()
                .map(ContextSource::Built)
                .ok_or_else(|| refused("no build has this result")),
            Some(("oci-layout", _)) => {
                Err(refused("Skep does not read OCI layouts in a build; load the image, and write docker-image://NAME"))
            }
            _ => Ok(ContextSource::Url(source.to_owned())),
        }
    }

    fn platform(&self) -> Result<Option<Platform>, HttpError> {
        match self.get("platform") {
            None | Some("local") => Ok(None),
            Some(several) if several.contains(',') => Err(HttpError::invalid(format!(
                "failed to build for {several}: an image has one platform; build once for each platform"
            ))),
            Some(text) => {
                Platform::parse(text).map(Some).map_err(|error| HttpError::invalid(format!("failed to {error}")))
            }
        }
    }

    fn sandbox(&self, gateway: Ipv4Addr) -> Result<Sandbox, HttpError> {
        let network = match self.get("force-network-mode") {
            None | Some("default" | "sandbox" | "bridge") => BuildNetwork::Default,
            Some("none") => BuildNetwork::None,
            Some("host") => BuildNetwork::Host,
            Some(name) => BuildNetwork::Named(name.to_owned()),
        };
        let limits = HostConfig {
            memory: self.number("memory")?,
            memory_swap: self.number("memswap")?,
            cpu_shares: self.number("cpushares")?,
            cpu_period: self.number("cpuperiod")?,
            cpu_quota: self.number("cpuquota")?,
            cpuset_cpus: self.get("cpusetcpus").unwrap_or_default().to_owned(),
            cpuset_mems: self.get("cpusetmems").unwrap_or_default().to_owned(),
            ..HostConfig::default()
        };
        let hosts = self.list("add-hosts").map(|host| host_line(&host.replacen('=', ":", 1), gateway));
        Ok(Sandbox {
            allows_host_network: network == BuildNetwork::Host
                || self.entitlements.iter().any(|it| it == "network.host"),
            network,
            hosts: hosts.map(|line| line.map(|line| line.replacen(' ', "\t", 1))).collect::<Result<_, _>>()?,
            hostname: self.get("build-arg:BUILDKIT_SANDBOX_HOSTNAME").or(self.get("hostname")).map(str::to_owned),
            shm_bytes: self.number("shm-size")?,
            ulimits: self.list("ulimit").map(ulimit).collect::<Result<_, _>>()?,
            resources: resources(&limits, available_parallelism().map_or(1, std::num::NonZero::get))?,
            confined: self.values.get(CONFINE_LABEL).map(|text| Vec::from_iter(ConfineMark::reaching(text).reach)),
        })
    }
}

fn ulimit(text: &str) -> Result<Ulimit, HttpError> {
    let parsed = text.split_once('=').and_then(|(name, limits)| {
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some(Ulimit { name: name.to_owned(), soft: soft.parse().ok()?, hard: hard.parse().ok()? })
    });
    parsed.ok_or_else(|| HttpError::invalid(format!("failed to use {text:?} as a ulimit: write NAME=SOFT:HARD")))
}
