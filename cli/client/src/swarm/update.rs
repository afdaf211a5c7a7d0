//! The `swarm update` command: changes the settings of the whole cluster.

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use skep_proto::model::danger::DangerousOption;
use skep_proto::model::moment::millis;
use skep_proto::pb;
use tonic::Code;

use super::{NO_CLUSTER, lock};
use crate::connect::{Daemon, TRIES_MAX};
use crate::error::usage;
use crate::flags::values::set;
use crate::format::units::parse_duration;
use crate::output::print;

/// Flags of `swarm update`. If a flag is omitted, its setting does not change.
#[derive(Args, Clone, Debug, Default, PartialEq)]
pub(crate) struct SwarmUpdateFlags {
    /// Interval between two heartbeats of a node; a node is down after three intervals without a
    /// heartbeat
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    dispatcher_heartbeat: Option<Duration>,
    /// Time for which a node keeps its tasks while only its daemon is away
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    daemon_grace_period: Option<Duration>,
    /// Task history retention limit: number of tasks to keep for each slot, including the current
    /// one (negative: all)
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    task_history_limit: Option<i32>,
    /// Validity period for node certificates, at least 1h; it applies when a node renews its
    /// certificate
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    #[command(flatten)]
    acme: super::acme::AcmeFlags,
    /// Whether autolock is enabled; if so, a restarted manager needs an unlock key
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Whether overlays and published ports use the encrypted tunnel while a node has a public address
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypt_data_path: Option<bool>,
    /// Post each new problem and its end to this webhook of Slack, Mattermost, Discord, Teams, Google Chat,
    /// ntfy (your own server: ntfy+URL) or another program; - reads the URL from standard input
    #[arg(long, value_name = "URL|off")]
    notify: Option<String>,
    #[command(flatten)]
    edge: crate::route::EdgeFlags,
    /// Refuse services that newly use these options: privileged, capabilities, devices,
    /// host-namespaces, bind-mounts
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    deny_option: Vec<DangerousOption>,
    /// Allow a denied group of options again
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    allow_option: Vec<DangerousOption>,
}

/// Updates the cluster.
///
/// # Errors
/// If no flag is given, or if the managers reject the change.
pub(super) async fn run(daemon: &Daemon, flags: &SwarmUpdateFlags) -> anyhow::Result<()> {
    if !flags.changes_anything() {
        return Err(usage("failed to update the swarm: no change was given; see `skep swarm update --help`"));
    }
    if flags.acme.is_given() {
        flags.acme.apply(daemon).await?;
    }
    flags.edge.send(daemon).await?;
    if let Some(value) = &flags.notify {
        super::notify::set(daemon, value).await?;
    }
    change(daemon, flags).await?;
    print("Swarm updated.\n")?;
    if flags.autolock == Some(true) {
        lock::show(daemon).await?;
    }
    if flags.autolock.is_some() { lock::wait_for_managers(daemon, false).await } else { Ok(()) }
}

async fn change(daemon: &Daemon, flags: &SwarmUpdateFlags) -> anyhow::Result<()> {
    let mut tries = 1;
    loop {
        let cluster = daemon.control().get_cluster(pb::Empty {}).await?.into_inner().cluster;
        let cluster = cluster.context(NO_CLUSTER)?;
        let version = cluster.meta.map_or(0, |meta| meta.version);
        let spec = flags.edit(cluster.spec.unwrap_or_default());
        let request = pb::UpdateClusterRequest { version, spec: Some(spec) };
        match daemon.control().update_cluster(request).await {
            Ok(_) => return Ok(()),
            Err(status) if status.code() == Code::Aborted && tries < TRIES_MAX => tries += 1,
            Err(status) => return Err(status.into()),
        }
    }
}

impl SwarmUpdateFlags {
    fn changes_anything(&self) -> bool {
        *self != Self::default()
    }

    /// Applies the flags to the spec.
    fn edit(&self, mut spec: pb::ClusterSpec) -> pb::ClusterSpec {
        set(&mut spec.heartbeat_ms, self.dispatcher_heartbeat.map(millis));
        spec.daemon_grace_ms = self.daemon_grace_period.map(millis).or(spec.daemon_grace_ms);
        set(&mut spec.task_history_limit, self.task_history_limit);
        set(&mut spec.certificate_life_ms, self.cert_expiry.map(millis));
        set(&mut spec.autolock, self.autolock);
        if let Some(is_on) = self.encrypt_data_path {
            spec.set_encryption(if is_on { pb::DataPathEncryption::On } else { pb::DataPathEncryption::Off });
        }
        spec.denied_options.retain(|word| !self.allow_option.iter().any(|option| option.word() == word));
        spec.denied_options.extend(self.deny_option.iter().map(ToString::to_string));
        spec
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: SwarmUpdateFlags,
    }

    fn flags(line: &str) -> SwarmUpdateFlags {
        TestCommand::try_parse_from(["update"].into_iter().chain(line.split_whitespace())).unwrap().flags
    }

    #[test]
    fn swarm_update_keeps_settings_that_are_not_given() {
        let spec = || pb::ClusterSpec {
            task_history_limit: 5,
            heartbeat_ms: 1_000,
            certificate_life_ms: 7,
            ..Default::default()
        };
        let changed = flags("--dispatcher-heartbeat 10s").edit(spec());
        assert_eq!(changed, pb::ClusterSpec { heartbeat_ms: 10_000, ..spec() });
        let changed = flags("--daemon-grace-period 0s").edit(spec());
        assert_eq!(changed, pb::ClusterSpec { daemon_grace_ms: Some(0), ..spec() });
        let changed = flags("--task-history-limit -1").edit(spec());
        assert_eq!(changed, pb::ClusterSpec { task_history_limit: -1, ..spec() });
        let changed = flags("--cert-expiry 720h").edit(spec());
        assert_eq!(changed, pb::ClusterSpec { certificate_life_ms: 2_592_000_000, ..spec() });
        for line in ["--autolock", "--autolock=true"] {
            assert_eq!(flags(line).edit(spec()), pb::ClusterSpec { autolock: true, ..spec() });
        }
        assert!(!flags("--autolock=false").edit(pb::ClusterSpec { autolock: true, ..spec() }).autolock);
        assert!(flags("--task-history-limit 0").changes_anything() && !flags("").changes_anything());
    }
}
