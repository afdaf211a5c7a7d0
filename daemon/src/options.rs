//! Options of the command `skep daemon`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use skep_image::registry::RegistrySettings;
use skep_manager::feature::{NEWEST, OLDEST};
use skep_proto::model::FeatureLevel;
use skep_proto::model::text::ENGINE_LABELS_BYTES_MAX;

use super::container_logs::ContainerLogOptions;
use super::docker::DockerOptions;
use crate::socket_group::GroupOptions;
use crate::telemetry::LogFormat;

/// Options of `skep daemon`.
#[derive(Args, Clone, Debug)]
pub struct DaemonOptions {
    /// Directory for everything that must survive a reboot
    #[arg(long, default_value = "/var/lib/skep", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Directory for sockets and the state of running containers
    #[arg(long, default_value = "/run/skep", value_name = "DIR")]
    pub run_dir: PathBuf,
    /// The node's name (default: the machine's hostname)
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Label of this engine, for constraints on engine.labels; all labels together have at most 16
    /// KiB
    #[arg(long, value_name = "KEY=VALUE")]
    pub label: Vec<String>,
    /// Generic resource of this node, such as gpu=2, or gpu=NAME for each unit; may be given several
    /// times
    #[arg(long, value_name = "KIND=VALUE")]
    pub node_generic_resource: Vec<String>,
    /// Directory with CDI files that describe GPUs and other devices; may be given several times
    #[arg(long, default_values = ["/etc/cdi", "/var/run/cdi"], value_name = "DIR")]
    pub cdi_spec_dir: Vec<PathBuf>,
    /// New address of this node, if it has moved: IP or INTERFACE, with or without :PORT
    #[arg(long, value_name = "ADDR")]
    pub advertise_addr: Option<String>,
    /// Address of a manager, if all managers that this node knows have moved; may be given several
    /// times
    #[arg(long, value_name = "HOST:PORT")]
    pub manager: Vec<String>,
    /// Newest feature level that this manager uses. The swarm stays at this level, so that all
    /// managers can go back to an older version of skep
    #[arg(long, value_name = "LEVEL")]
    pub feature_level_max: Option<u32>,
    /// Parent cgroup of new containers, in each cgroup hierarchy; keep it outside the cgroup of
    /// skep.service, or systemd cannot start the daemon again
    #[arg(long, default_value = "skep", value_name = "NAME")]
    pub cgroup_parent: String,
    /// Send all packets between containers through their bridge, so that the firewall and tcpdump see them
    #[arg(long)]
    pub no_fast_path: bool,
    #[command(flatten)]
    pub(crate) network: crate::machine_network::NetworkOptions,
    /// Mirror of Docker's registry, as a URL; may be given several times
    #[arg(long, value_name = "URL")]
    pub registry_mirror: Vec<String>,
    /// Registry without TLS or with an invalid certificate; may be given several times
    #[arg(long, value_name = "HOST[:PORT]|NETWORK")]
    pub insecure_registry: Vec<String>,
    #[command(flatten)]
    pub(crate) docker: DockerOptions,
    #[command(flatten)]
    pub(crate) group: GroupOptions,
    #[command(flatten)]
    pub(crate) api: crate::remote::ApiOptions,
    /// Serve Prometheus metrics at this address, without TLS or a login
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_addr: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) container_logs: ContainerLogOptions,
    #[command(flatten)]
    pub(crate) history: crate::history::HistoryOptions,
    /// Format of the log on standard error
    #[arg(long, value_enum, default_value = "text")]
    pub(crate) log_format: LogFormat,
    /// Detach from the terminal
    #[arg(long, hide = true)]
    pub background: bool,
}

/// Maximum length of a hostname on Linux (`HOST_NAME_MAX`).
const HOSTNAME_LEN_MAX: usize = 64;

impl DaemonOptions {
    /// Checks the values that clap has only read as text.
    ///
    /// # Errors
    /// If a value is invalid.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.labels()?;
        self.node_name()?;
        self.newest_level()?;
        self.registry_settings()?;
        self.container_logs.choice()?;
        self.group.read()?;
        self.checked_cgroup_parent().map(drop)
    }

    /// Returns the labels of the engine.
    ///
    /// # Errors
    /// If a label has no key, or if all labels together are too long for the managers.
    pub(crate) fn labels(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let pair = |text: &String| {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            if key.is_empty() {
                bail!("use {text:?} as a label: write KEY=VALUE");
            }
            Ok((key.to_owned(), value.to_owned()))
        };
        let labels: BTreeMap<String, String> = self.label.iter().map(pair).collect::<anyhow::Result<_>>()?;
        let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > ENGINE_LABELS_BYTES_MAX {
            bail!(
                "use labels of {bytes} bytes: at most {ENGINE_LABELS_BYTES_MAX} are allowed, because every list of nodes contains them"
            );
        }
        Ok(labels)
    }

    /// Returns the hostname of the node: the name from the options, or else the hostname of the
    /// machine.
    ///
    /// # Errors
    /// If the name is not a valid hostname.
    pub(crate) fn node_name(&self) -> anyhow::Result<String> {
        let name = match &self.hostname {
            Some(name) => name.clone(),
            None => nix::unistd::gethostname().context("read the hostname")?.to_string_lossy().into_owned(),
        };
        let clean = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'));
        if name.is_empty() || name.len() > HOSTNAME_LEN_MAX || !clean {
            bail!("use {name:?} as the hostname: it has 1 to {HOSTNAME_LEN_MAX} letters, digits, '-', '.' or '_'");
        }
        Ok(name)
    }

    /// Returns the newest feature level that this manager supports.
    ///
    /// # Errors
    /// If this version does not support the given level.
    pub(crate) fn newest_level(&self) -> anyhow::Result<FeatureLevel> {
        match self.feature_level_max.map(FeatureLevel) {
            None => Ok(NEWEST),
            Some(level) if (OLDEST..=NEWEST).contains(&level) => Ok(level),
            Some(level) => {
                bail!("use feature level {level} as the maximum: this skep supports the levels {OLDEST} to {NEWEST}")
            }
        }
    }

    /// Returns the settings for registries.
    ///
    /// # Errors
    /// If a mirror or an insecure registry is malformed.
    pub(crate) fn registry_settings(&self) -> anyhow::Result<RegistrySettings> {
        Ok(RegistrySettings::new(&self.registry_mirror, &self.insecure_registry)?)
    }

    /// Returns the name of the cgroup parent. Removes slashes at the beginning and the end.
    ///
    /// # Errors
    /// If the name is empty, or if a part of it is empty, `.` or `..`.
    pub(crate) fn checked_cgroup_parent(&self) -> anyhow::Result<String> {
        let name = self.cgroup_parent.trim_matches('/');
        if name.is_empty() || name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            bail!("use {:?} as the cgroup parent: name a group, as in skep or machines/skep", self.cgroup_parent);
        }
        Ok(name.to_owned())
    }
}
