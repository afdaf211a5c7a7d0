//! The flags of `build`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{ArgAction, Args};

use super::job::FileOutput;
use super::{BuildJob, SecretSource};
use crate::docker::transfer::check_output;
use crate::error::usage;
use crate::flags::env::variables;
use crate::flags::labels::labels;
use crate::flags::limits::{parse_swap, ulimit};
use crate::format::units::parse_size;
use crate::output::{client_variable, print_to_stderr};

/// Flags of `build`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BuildFlags {
    /// Add a line to /etc/hosts of the steps; can be repeated
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<String>,
    /// Allow RUN --network=host
    #[arg(long, value_name = "RIGHT", value_parser = ["network.host"])]
    allow: Vec<String>,
    /// Set a build argument; without a value, it comes from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Add a named context: a folder, a URL or docker-image://IMAGE
    #[arg(long, value_name = "NAME=SOURCE")]
    build_context: Vec<String>,
    /// Check the Dockerfile, and run no step
    #[arg(long)]
    check: bool,
    /// Path of the Dockerfile, or - for standard input (default: PATH/Dockerfile)
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Write the id of the image to a file
    #[arg(long, value_name = "FILE")]
    pub(super) iidfile: Option<PathBuf>,
    /// Set a label of the image; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Store the image, even if --output writes files
    #[arg(long)]
    load: bool,
    /// Write the id, the pushed digest and the names of the image to a file, as JSON
    #[arg(long, value_name = "FILE")]
    pub(super) metadata_file: Option<PathBuf>,
    /// Network of the steps: default, none, host, or the name of a network
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Run all steps again
    #[arg(long, conflicts_with = "no_cache_filter", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    no_cache: bool,
    /// Run the steps of these stages again
    #[arg(long, value_name = "STAGE", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// Place of the result: a folder, or type=local|tar,dest=PATH, or type=image|registry|cacheonly
    #[arg(short, long, value_name = "OUTPUT")]
    output: Vec<String>,
    /// Platform of the image, such as linux/arm64
    #[arg(long, value_name = "PLATFORM", env = "DOCKER_DEFAULT_PLATFORM")]
    platform: Option<String>,
    /// Show the progress as lines, or with quiet and none not at all
    #[arg(long, value_name = "MODE", default_value = "auto", value_parser = ["auto", "plain", "tty", "quiet", "none"])]
    progress: String,
    /// Ask the registries for newer base images
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    pull: bool,
    /// Push each tag to its registry
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    push: bool,
    /// Print only the id of the image
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// Offer a secret to RUN --mount=type=secret
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]")]
    secret: Vec<String>,
    /// Offer an SSH agent or keys to RUN --mount=type=ssh
    #[arg(long, value_name = "default|ID[=SOCKET|=KEY,...]")]
    ssh: Vec<String>,
    /// Name of the image; can be repeated
    #[arg(short, long, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// Stage to build (default: the last one)
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    #[command(flatten)]
    limits: StepLimitFlags,
    #[command(flatten)]
    compatibility: CompatibilityFlags,
    /// The context: a folder, a git repository, the URL of an archive, or - for standard input
    #[arg(value_name = "PATH|URL|-")]
    context: String,
}

/// The limits of each step.
#[derive(Args, Clone, Debug)]
struct StepLimitFlags {
    /// Period of --cpu-quota
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<u64>,
    /// Processor time of a step in each period
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_quota: Option<u64>,
    /// Relative weight of a step on the processors
    #[arg(short, long, value_name = "WEIGHT")]
    cpu_shares: Option<u64>,
    /// Processors that the steps may use, such as 0-3
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// Memory limit of each step
    #[arg(short, long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
    /// Limit of memory and swap together, or -1 for unlimited swap
    #[arg(long, value_name = "SIZE", value_parser = parse_swap)]
    memory_swap: Option<i64>,
    /// Size of /dev/shm
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    shm_size: Option<u64>,
    /// Limit of each process; can be repeated
    #[arg(long, value_name = "NAME=SOFT:HARD")]
    ulimit: Vec<String>,
}

/// Flags of Docker that scripts often have, and that do not change the image.
#[derive(Args, Clone, Debug)]
struct CompatibilityFlags {
    #[arg(long, hide = true, value_parser = ["default"])]
    builder: Option<String>,
    #[arg(long, hide = true)]
    cache_from: Vec<String>,
    #[arg(long, hide = true)]
    cache_to: Vec<String>,
    #[arg(long, hide = true, aliases = ["force-rm", "compress"], num_args = 0..=1, require_equals = true)]
    rm: Vec<bool>,
    #[arg(long, hide = true, value_parser = ["false"])]
    provenance: Option<String>,
    #[arg(long, hide = true, value_parser = ["false"])]
    sbom: Option<String>,
}

impl BuildFlags {
    /// Returns the build that the flags describe.
    pub(super) fn job(&self) -> anyhow::Result<BuildJob> {
        if !self.compatibility.cache_from.is_empty() || !self.compatibility.cache_to.is_empty() {
            print_to_stderr(
                "WARNING: --cache-from and --cache-to have no effect; the build uses the cache of the node",
            )?;
        }
        self.limits.ulimit.iter().try_for_each(|text| ulimit(text).map(drop))?;
        let mut job = BuildJob {
            context: self.context.clone(),
            dockerfile: self.file.clone(),
            tags: self.tag.clone(),
            args: pairs(&variables(&self.build_arg, &client_variable)?, "--build-arg")?,
            labels: labels(&self.label)?,
            target: self.target.clone(),
            platform: self.platform.clone(),
            network: self.network.clone(),
            no_cache: self.no_cache,
            pull: self.pull,
            contexts: pairs(&self.build_context, "--build-context")?,
            secrets: self.secret.iter().map(|text| parse_secret(text)).collect::<anyhow::Result<_>>()?,
            ssh: self.ssh.clone(),
            extra_hosts: self.add_host.clone(),
            shm_size: self.limits.shm_size,
            ulimits: self.limits.ulimit.clone(),
            quiet: self.quiet || ["quiet", "none"].contains(&self.progress.as_str()),
            entitlements: self.allow.clone(),
            more_options: self.more_options(),
            push: self.push,
            stores_no_image: !self.output.is_empty() && !self.load && !self.push,
            only_checks: self.check,
            ..BuildJob::default()
        };
        self.output.iter().try_for_each(|text| add_output(&mut job, text))?;
        let needs_image = !job.tags.is_empty() || self.iidfile.is_some() || self.metadata_file.is_some();
        if self.check && (needs_image || self.load || self.push || !self.output.is_empty()) {
            print_to_stderr(
                "WARNING: --check builds nothing, so --tag, --output, --load, --push, --iidfile and --metadata-file \
                 have no effect",
            )?;
        } else if job.stores_no_image && needs_image {
            print_to_stderr(
                "WARNING: --tag, --iidfile and --metadata-file have no effect without an image; add --load",
            )?;
        }
        if job.writes_to_stdout() {
            check_output(None)?;
        }
        Ok(job)
    }

    fn more_options(&self) -> Vec<(&'static str, Option<String>)> {
        let (limits, text) = (&self.limits, |number: Option<u64>| number.map(|number| number.to_string()));
        vec![
            ("no-cache", Some(self.no_cache_filter.join(",")).filter(|stages| !stages.is_empty())),
            ("cpuperiod", text(limits.cpu_period)),
            ("cpuquota", text(limits.cpu_quota)),
            ("cpushares", text(limits.cpu_shares)),
            ("cpusetcpus", limits.cpuset_cpus.clone()),
            ("memory", text(limits.memory)),
            ("memswap", limits.memory_swap.map(|bytes| bytes.to_string())),
        ]
    }
}

fn pairs(texts: &[impl AsRef<str>], flag: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let pairs = texts.iter().map(AsRef::as_ref).map(|text| match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(usage(format!("failed to use {text:?} in {flag}: write NAME=VALUE"))),
    });
    pairs.collect()
}

/// Parses `KEY=VALUE,...`. A field in quotation marks can have commas.
fn fields(text: &str, flag: &str, known: &[&str]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut is_quoted = false;
    let parts = text.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    let fields = pairs(&parts.map(|part| part.replace('"', "")).collect::<Vec<_>>(), flag)?;
    match fields.keys().find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(usage(format!("failed to use {key:?} in {flag}: the keys are {}", known.join(", ")))),
        None => Ok(fields),
    }
}

/// Parses the value of `--secret`.
pub(crate) fn parse_secret(text: &str) -> anyhow::Result<(String, SecretSource)> {
    let mut fields = fields(text, "--secret", &["id", "src", "source", "env", "type"])?;
    let invalid = || usage(format!("failed to use {text:?} as a secret: write id=ID,src=FILE or id=ID,env=NAME"));
    let id = fields.remove("id").ok_or_else(invalid)?;
    let source = fields.remove("src").or(fields.remove("source"));
    let source = match (fields.remove("type").as_deref(), fields.remove("env"), source) {
        (None | Some("env"), Some(name), None) | (Some("env"), None, Some(name)) => SecretSource::Variable(name),
        (Some("env"), None, None) => SecretSource::Variable(id.clone()),
        (None, None, None) if client_variable(&id).is_some() => SecretSource::Variable(id.clone()),
        (None | Some("file"), None, path) => SecretSource::File(path.unwrap_or_else(|| id.clone()).into()),
        _ => return Err(invalid()),
    };
    Ok((id, source))
}

fn add_output(job: &mut BuildJob, text: &str) -> anyhow::Result<()> {
    if !text.contains('=') {
        job.files.push(if text == "-" { FileOutput::Archive(None) } else { FileOutput::Folder(text.into()) });
        return Ok(());
    }
    let fields = fields(text, "--output", &["type", "dest", "name", "push"])?;
    let field = |key: &str| fields.get(key).map(String::as_str);
    if matches!(field("type"), Some("local" | "tar" | "cacheonly")) && field("name").or(field("push")).is_some() {
        print_to_stderr("WARNING: name and push have no effect in an output that is no image")?;
    }
    let push = match field("push").map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "t" | "1") => true,
        None | Some("false" | "f" | "0" | "") => false,
        Some(other) => return Err(usage(format!("failed to use push={other:?} in --output: write true or false"))),
    };
    match (field("type").unwrap_or_default(), field("dest")) {
        ("local", Some(path)) if !["", "-"].contains(&path) => job.files.push(FileOutput::Folder(path.into())),
        ("tar", path) => job.files.push(FileOutput::Archive(path.filter(|path| *path != "-").map(PathBuf::from))),
        (kind @ ("image" | "docker" | "registry"), None) => {
            job.stores_no_image = false;
            job.push |= kind == "registry" || push;
            job.tags.extend(field("name").into_iter().flat_map(|names| names.split(',')).map(str::to_owned));
        }
        ("cacheonly", None) => {}
        _ => {
            return Err(usage(format!(
                "failed to use {text:?} as an output: write type=local,dest=FOLDER, type=tar,dest=FILE, type=image or \
                 type=registry; `skep save` writes an image to a file"
            )));
        }
    }
    Ok(())
}
