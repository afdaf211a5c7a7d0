//! The `swarm ca` command: shows the root certificate, or replaces it and shows the progress.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use skep_proto::model::moment::millis;
use skep_proto::pb;
use tonic::Code;

use super::NO_CLUSTER;
use crate::connect::Daemon;
use crate::error::usage;
use crate::format::units::parse_duration;
use crate::node;
use crate::output::{print, print_to_stderr};

/// Maximum number of consecutive failed attempts to watch a root certificate rotation. An attempt
/// can fail because the leader changes. Each attempt already waits a few seconds for a new leader.
const WATCHES_MAX: u32 = 10;

/// Maximum number of node names in one line of progress.
const NAMES_MAX: usize = 5;

/// Flags of `swarm ca`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CaFlags {
    /// Replace the root certificate; this cancels any rotation in progress
    #[arg(long)]
    rotate: bool,
    /// File with the new root certificate in PEM (default: a generated certificate)
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// File with the key of the new root certificate in PEM (PKCS 8)
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
    /// Validity period for new node certificates
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Do not wait for this node, which is down; it must join the swarm again
    #[arg(long, value_name = "NODE")]
    abandon: Vec<String>,
    /// Exit immediately instead of waiting until every node has a new certificate
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Shows the root certificate, or replaces it.
///
/// # Errors
/// If the flags cannot be used together, if a file cannot be read, or if the managers reject the
/// change.
pub(super) async fn run(daemon: &Daemon, flags: &CaFlags) -> anyhow::Result<()> {
    flags.check()?;
    if !flags.rotate && flags.abandon.is_empty() {
        let reply = daemon.control().get_cluster(pb::Empty {}).await?.into_inner();
        let cluster = reply.cluster.context(NO_CLUSTER)?;
        print(&cluster.root_certificate)?;
        return if flags.quiet || !is_admin(daemon).await? { Ok(()) } else { print_rotation_progress(daemon).await };
    }
    if flags.rotate {
        daemon.authority().rotate_root(flags.request()?).await?;
        warn_about_rules(daemon).await?;
    }
    if !flags.abandon.is_empty() {
        let mut nodes = Vec::new();
        for word in &flags.abandon {
            nodes.push(node::node_id(daemon, word).await?);
        }
        daemon.authority().abandon(pb::AbandonRequest { nodes }).await?;
    }
    if flags.detach {
        return Ok(());
    }
    let root = follow(daemon, flags.quiet).await?;
    if flags.quiet { Ok(()) } else { print(&root) }
}

/// The text of a rule for logins has the digest of the root.
async fn warn_about_rules(daemon: &Daemon) -> anyhow::Result<()> {
    let reply = daemon.rights().list_login_rules(pb::ListLoginRulesRequest {}).await;
    let names = Vec::from_iter(reply.into_iter().flat_map(|it| it.into_inner().rules).map(|rule| rule.name));
    if names.is_empty() {
        return Ok(());
    }
    print_to_stderr(&format!(
        "WARNING: the rotation changes the texts of these rules for logins: {}. Afterwards, get them from \
         `skep token ls --format '{{{{.Name}}}} {{{{.Text}}}}'`, and put them into each SKEP_TOKEN, or into \
         `skep context update NAME --token-stdin`.",
        names.join(", ")
    ))
}

/// Returns whether this user may see the progress of a rotation.
async fn is_admin(daemon: &Daemon) -> anyhow::Result<bool> {
    if crate::context::token().is_none() {
        return Ok(true);
    }
    let caller = daemon.rights().get_caller(pb::GetCallerRequest {}).await?.into_inner();
    Ok(caller.rights.is_some_and(|rights| rights.role() == pb::ApiRole::Admin))
}

impl CaFlags {
    fn check(&self) -> anyhow::Result<()> {
        let given = [self.ca_cert.is_some(), self.ca_key.is_some(), self.cert_expiry.is_some()];
        if !self.rotate && given.contains(&true) {
            return Err(usage(
                "failed to replace the root certificate: --ca-cert, --ca-key and --cert-expiry need --rotate",
            ));
        }
        if self.ca_cert.is_some() != self.ca_key.is_some() {
            return Err(usage("failed to replace the root certificate: --ca-cert and --ca-key must be used together"));
        }
        Ok(())
    }

    fn request(&self) -> anyhow::Result<pb::RotateRootRequest> {
        let text = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(String::new()), read);
        Ok(pb::RotateRootRequest {
            certificate: text(&self.ca_cert)?,
            key: text(&self.ca_key)?,
            certificate_life_ms: self.cert_expiry.map_or(0, millis),
        })
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    skep_common::text::read(path).with_context(|| format!("read {}", path.display()))
}

/// Prints the progress if the root certificate is being replaced, and nothing otherwise.
async fn print_rotation_progress(daemon: &Daemon) -> anyhow::Result<()> {
    let mut stream = daemon.authority().watch_rotation(pb::WatchRotationRequest {}).await?.into_inner();
    match stream.message().await? {
        Some(progress) if progress.running => {
            print_to_stderr(&format!("the root certificate is being replaced; {}", line(&progress)))
        }
        _ => Ok(()),
    }
}

/// Prints the progress until the root certificate is replaced. Returns the new root certificate.
async fn follow(daemon: &Daemon, quiet: bool) -> anyhow::Result<String> {
    let mut last_line = String::new();
    let mut failed_watches = 0;
    while failed_watches < WATCHES_MAX {
        let mut stream = daemon.authority().watch_rotation(pb::WatchRotationRequest {}).await?.into_inner();
        loop {
            let progress = match stream.message().await {
                Ok(Some(progress)) => progress,
                Err(status) if status.code() != Code::Unavailable && status.code() != Code::Aborted => {
                    return Err(status.into());
                }
                _ => break,
            };
            failed_watches = 0;
            let line = line(&progress);
            // At the beginning, the number of nodes is not known yet, so there is no progress to
            // print.
            if !quiet && line != last_line && (progress.nodes > 0 || !progress.running) {
                print_to_stderr(&line)?;
            }
            last_line = line;
            if !progress.running {
                return Ok(progress.certificate);
            }
        }
        failed_watches += 1;
    }
    bail!(
        "follow the replacement of the root certificate: the swarm has had no leader for a long time; the replacement continues in the \
         background, see `skep swarm ca`"
    )
}

/// Describes the progress in one line. If a node is down, the line also tells the user what to do.
fn line(progress: &pb::RotationProgress) -> String {
    if !progress.running {
        return "root certificate replaced; the join tokens have changed, see `skep swarm join-token`".to_owned();
    }
    let pb::RotationProgress { nodes, trusting, certified, waiting, .. } = progress;
    let mut line = format!(
        "rotated CA certificates: {trusting}/{nodes} nodes, rotated TLS certificates: {certified}/{nodes} nodes"
    );
    let down: Vec<&pb::RotationWait> = waiting.iter().filter(|wait| wait.down).collect();
    if let Some(first) = down.first() {
        let names = down.iter().take(NAMES_MAX).map(|wait| wait.name.as_str()).collect::<Vec<_>>().join(", ");
        let more = if down.len() > NAMES_MAX { format!(" and {} more", down.len() - NAMES_MAX) } else { String::new() };
        line +=
            &format!("; waiting for {names}{more} (down): start it, or give it up with `{}`", abandon_command(first));
    }
    // Running nodes renew their certificates automatically. If only a few of them have not done so
    // yet, list their names, because one of them may be stuck.
    if down.is_empty() && (1..=NAMES_MAX).contains(&waiting.len()) {
        let names: Vec<&str> = waiting.iter().map(|wait| wait.name.as_str()).collect();
        line += &format!("; waiting for {}", names.join(", "));
    }
    line
}

/// Returns the shell command that excludes a node from the root certificate rotation. For a
/// manager, the command first demotes the node, because a manager cannot vote without a valid
/// certificate.
fn abandon_command(wait: &pb::RotationWait) -> String {
    let name = &wait.name;
    let demote = if wait.manager { format!("skep node demote {name} && ") } else { String::new() };
    format!("{demote}skep swarm ca --abandon {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(name: &str, down: bool) -> pb::RotationWait {
        pb::RotationWait { name: name.into(), down, ..Default::default() }
    }

    #[test]
    fn progress_line_shows_which_nodes_delay_the_certificate_rotation() {
        let waiting = vec![wait("m2", true), wait("m3", false)];
        let progress =
            pb::RotationProgress { running: true, nodes: 3, trusting: 2, certified: 1, waiting, ..Default::default() };
        assert_eq!(
            line(&progress),
            "rotated CA certificates: 2/3 nodes, rotated TLS certificates: 1/3 nodes; waiting for m2 (down): start it, or give it \
             up with `skep swarm ca --abandon m2`"
        );
        let waiting = vec![pb::RotationWait { manager: true, ..wait("m1", true) }];
        let manager = pb::RotationProgress { waiting, ..progress };
        assert!(line(&manager).ends_with("give it up with `skep node demote m1 && skep swarm ca --abandon m1`"));
        let waiting = vec![wait("m3", false)];
        let last = pb::RotationProgress { running: true, nodes: 3, waiting, ..Default::default() };
        assert!(line(&last).ends_with("0/3 nodes; waiting for m3"));
        assert!(line(&pb::RotationProgress::default()).contains("join tokens have changed"));
    }

    #[test]
    fn conflicting_flags_cause_a_usage_error() {
        let alone = CaFlags { cert_expiry: Some(Duration::from_secs(3600)), ..CaFlags::default() };
        assert!(alone.check().is_err());
        let half = CaFlags { rotate: true, ca_key: Some("k".into()), ..CaFlags::default() };
        assert!(half.check().is_err());
        assert!(CaFlags { rotate: true, ..CaFlags::default() }.check().is_ok());
    }
}
