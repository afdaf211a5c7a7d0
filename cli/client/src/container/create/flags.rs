//! Defines the flags of `run` and `create`, and converts them to the request that creates a
//! container. This file does no I/O.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args, ValueEnum};
use skep_wire::bodies::{ContainerBody, Empty, HostConfig, LogConfig, RestartPolicy};

use super::isolation::{IsolationFlags, some};
use super::network::NetworkFlags;
use super::resources::{ResourceFlags, restart_policy};
use crate::error::usage;
use crate::flags::env::{Lookup, file_lines, variables};
use crate::flags::health::HealthFlags;
use crate::flags::labels::labels;
use crate::flags::mounts::{absolute_source, mount};

/// Flags of `run` and `create`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CreateFlags {
    /// Assign a name to the container
    #[arg(long)]
    pub(super) name: Option<String>,
    #[command(flatten)]
    program: ProgramFlags,
    #[command(flatten)]
    pub(in crate::container) attach: AttachFlags,
    /// Automatically remove the container and its associated anonymous volumes when it exits
    #[arg(long)]
    pub(in crate::container) rm: bool,
    /// Restart policy to apply when a container exits
    #[arg(long, value_name = "POLICY")]
    restart: Option<String>,
    /// Set meta data on a container
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Read in a line delimited file of labels
    #[arg(long, value_name = "FILE")]
    label_file: Vec<String>,
    /// Add an annotation to the container (passed through to the OCI runtime)
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
    /// Logging driver for the container
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Log driver options
    #[arg(long, value_name = "NAME=VALUE")]
    log_opt: Vec<String>,
    #[command(flatten)]
    mounts: MountFlags,
    #[command(flatten)]
    network: NetworkFlags,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    isolation: IsolationFlags,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    pub(super) image: ImageFlags,
    /// Write the container ID to the file
    #[arg(long, value_name = "FILE")]
    pub(super) cidfile: Option<PathBuf>,
    /// Print usage
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Image, and optionally the command to run in it
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    pub(super) words: Vec<String>,
}

/// Flags for the program in the container.
#[derive(Args, Clone, Debug, Default)]
struct ProgramFlags {
    /// Set environment variables
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long)]
    user: Option<String>,
    /// Container host name
    #[arg(short = 'h', long)]
    hostname: Option<String>,
    /// Container NIS domain name
    #[arg(long)]
    domainname: Option<String>,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long)]
    init: bool,
    /// Runtime to use for this container
    #[arg(long, value_name = "NAME")]
    runtime: Option<String>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Timeout (in seconds) to stop a container
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<i64>,
}

/// Flags that attach the user's terminal to the program in the container.
#[derive(Args, Clone, Debug, Default)]
pub(in crate::container) struct AttachFlags {
    /// Attach to STDIN, STDOUT or STDERR
    #[arg(short, long, value_enum, ignore_case = true, value_name = "STREAM")]
    attach: Vec<StreamName>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub(in crate::container) interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(in crate::container) tty: bool,
}

/// A standard stream of a program.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(in crate::container) enum StreamName {
    Stdin,
    Stdout,
    Stderr,
}

impl AttachFlags {
    /// Returns whether the flags attach the user's terminal to the given standard stream.
    pub(in crate::container) fn has(&self, stream: StreamName) -> bool {
        if self.attach.is_empty() {
            stream != StreamName::Stdin || self.interactive
        } else {
            self.attach.contains(&stream)
        }
    }
}

/// Flags for volumes and other mounts.
#[derive(Args, Clone, Debug, Default)]
struct MountFlags {
    /// Bind mount a volume
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volume: Vec<String>,
    /// Attach a filesystem mount to the container
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long, value_name = "TARGET[:OPTIONS]")]
    tmpfs: Vec<String>,
    /// Mount volumes from the specified container(s)
    #[arg(long, value_name = "CONTAINER")]
    volumes_from: Vec<String>,
}

/// Flags that control how the image is pulled.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct ImageFlags {
    /// Pull image before creating
    #[arg(long, value_enum, default_value = "missing")]
    pub(super) pull: PullPolicy,
    /// Set platform if server is multi-platform capable
    #[arg(long, value_name = "PLATFORM")]
    pub(super) platform: Option<String>,
    /// Suppress the pull output
    #[arg(short, long)]
    pub(super) quiet: bool,
}

/// Defines when the image is pulled.
#[derive(Clone, Copy, Debug, Default, PartialEq, ValueEnum)]
pub(super) enum PullPolicy {
    Always,
    #[default]
    Missing,
    Never,
}

/// Information from the client's machine that is needed to build the request.
pub(crate) struct ContainerClientContext<'a> {
    /// Returns a variable of the client's environment.
    pub(crate) lookup: Lookup<'a>,
    /// Returns the text of a file.
    pub(crate) read: &'a dyn Fn(&str) -> anyhow::Result<String>,
    /// The current directory, for relative paths.
    pub(crate) current_dir: &'a Path,
    /// Height and width of the terminal.
    pub(crate) terminal_size: (u16, u16),
}

impl CreateFlags {
    /// Builds the request that creates the container. If `is_detached` is set, the program in the
    /// container is not attached to the user's terminal.
    ///
    /// # Errors
    /// If the value of a flag is invalid, or if two flags contradict each other.
    pub(super) fn body(
        &self,
        is_detached: bool,
        context: &ContainerClientContext<'_>,
    ) -> anyhow::Result<ContainerBody> {
        let (image, command) = self.words.split_first().map_or(("", &[][..]), |(image, rest)| (image.as_str(), rest));
        let (program, attach, ports) = (&self.program, &self.attach, self.network.ports()?);
        let mut host_config = self.host_config(context)?;
        host_config.port_bindings = ports.bindings;
        let networking_config = self.network.apply(&mut host_config)?;
        let anonymous = self.mounts.volume.iter().filter(|text| !text.contains(':'));
        Ok(ContainerBody {
            image: image.to_owned(),
            cmd: some(command.to_vec()),
            entrypoint: program.entrypoint.clone().map(|program| vec![program]),
            env: some(environment(&program.env_file, &program.env, context)?),
            working_dir: program.workdir.clone().unwrap_or_default(),
            user: program.user.clone().unwrap_or_default(),
            hostname: program.hostname.clone().unwrap_or_default(),
            domainname: program.domainname.clone().unwrap_or_default(),
            labels: self.labels(context)?,
            tty: attach.tty,
            open_stdin: attach.interactive,
            stdin_once: attach.interactive && !is_detached,
            attach_stdin: !is_detached && attach.has(StreamName::Stdin),
            attach_stdout: !is_detached && attach.has(StreamName::Stdout),
            attach_stderr: !is_detached && attach.has(StreamName::Stderr),
            exposed_ports: ports.exposed,
            volumes: Some(anonymous.map(|target| (target.clone(), Empty {})).collect()),
            healthcheck: self.health.check()?,
            stop_signal: program.stop_signal.clone().unwrap_or_default(),
            stop_timeout: program.stop_timeout,
            host_config,
            networking_config,
            ..ContainerBody::default()
        })
    }

    fn host_config(&self, context: &ContainerClientContext<'_>) -> anyhow::Result<HostConfig> {
        let restart_policy = match &self.restart {
            Some(text) => restart_policy(text)?,
            None => RestartPolicy { name: "no".to_owned(), ..RestartPolicy::default() },
        };
        if self.rm && restart_policy.name != "no" {
            return Err(usage("failed to create the container: --rm cannot be used together with --restart"));
        }
        let binds = self.mounts.volume.iter().filter(|text| text.contains(':'));
        let tmpfs = self.mounts.tmpfs.iter().map(|text| text.split_once(':').unwrap_or((text, "")));
        let (height, width) = if self.attach.tty { context.terminal_size } else { (0, 0) };
        Ok(HostConfig {
            binds: some(binds.map(|text| absolute_source(text, context.current_dir)).collect()),
            container_id_file: self.cidfile.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
            mounts: self.mounts.mount.iter().map(|text| mount(text)).collect::<anyhow::Result<_>>()?,
            tmpfs: tmpfs.map(|(target, options)| (target.to_owned(), options.to_owned())).collect(),
            volumes_from: some(self.mounts.volumes_from.clone()),
            restart_policy,
            auto_remove: self.rm,
            annotations: labels(&self.annotation)?,
            log_config: LogConfig {
                r#type: self.log_driver.clone().unwrap_or_default(),
                config: labels(&self.log_opt)?,
            },
            console_size: [height.into(), width.into()],
            init: self.program.init.then_some(true),
            runtime: self.program.runtime.clone().unwrap_or_default(),
            ..self.isolation.apply(self.resources.resources())?
        })
    }

    fn labels(
        &self,
        context: &ContainerClientContext<'_>,
    ) -> anyhow::Result<std::collections::BTreeMap<String, String>> {
        let mut texts = Vec::new();
        for path in &self.label_file {
            texts.extend(file_lines(&(context.read)(path)?)?);
        }
        // Add the command-line labels last, so that they override the labels from files.
        texts.extend(self.label.iter().cloned());
        labels(&texts)
    }
}

/// Returns the environment variables from the files and from the command line. If a variable has
/// several values, only the last one is returned.
///
/// # Errors
/// If a file cannot be read, or if a variable has no name.
pub(crate) fn environment(
    files: &[String],
    given: &[String],
    context: &ContainerClientContext<'_>,
) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    for path in files {
        texts.extend(file_lines(&(context.read)(path)?)?);
    }
    texts.extend(given.iter().cloned());
    variables(&texts, context.lookup)
}
