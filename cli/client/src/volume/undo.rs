//! Tells the user about safety snapshots. A removal that has got none needs a yes on a terminal, or else `--force`.

use std::io::{self, IsTerminal};

use anyhow::{Context, ensure};
use hyper::{Method, StatusCode};
use skep_proto::pb::{self, RemovalSnapshot};
use skep_wire::bodies::VolumeSnapshotReport;

use crate::connect::Daemon;
use crate::docker::client::document;
use crate::docker::{ApiRequest, DockerClient};
use crate::output::print_to_stderr;
use crate::prune::agrees;

/// Prints the command that returns to a safety snapshot, or a warning if it has failed.
pub(crate) fn show(snapshot: &pb::SafetySnapshot) -> anyhow::Result<()> {
    print_to_stderr(&format!("{}: {}", if snapshot.has_failed() { "WARNING" } else { "NOTICE" }, snapshot.message))
}

/// The user's decision on a removal whose snapshot fails.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forcing<'a> {
    /// Whether the command has `--force`.
    pub(crate) is_given: bool,
    /// How the user can give it.
    pub(crate) advice: &'a str,
}

impl Forcing<'_> {
    /// Returns the decision of `volume rm`.
    pub(super) fn by_flag(is_given: bool) -> Self {
        Self { is_given, advice: "add --force" }
    }
}

/// Removes a volume through the managers. Returns the volumes that have got a snapshot.
///
/// # Errors
/// If the volume stays.
pub(crate) async fn remove_on_node(
    daemon: &Daemon,
    request: &pb::RemoveClusterVolumeRequest,
    forcing: Forcing<'_>,
) -> anyhow::Result<Vec<String>> {
    let send = |wish: RemovalSnapshot| async move {
        let wish = if request.snapshot() == RemovalSnapshot::Skip { RemovalSnapshot::Skip } else { wish };
        let request = pb::RemoveClusterVolumeRequest { snapshot: wish.into(), ..request.clone() };
        anyhow::Ok(daemon.volumes().remove_cluster_volume(request).await?.into_inner().snapshot)
    };
    remove(&request.volume, forcing, send).await
}

/// Removes a volume of this machine.
///
/// # Errors
/// If the volume stays.
pub(super) async fn remove_here(client: &DockerClient, name: &str, force: bool) -> anyhow::Result<()> {
    let send = |wish: RemovalSnapshot| async move {
        let wish = if wish == RemovalSnapshot::Skip { "skip" } else { "require" };
        let request = ApiRequest::new(Method::DELETE, "/volumes/{}", name).with_flag("force", force);
        let answer = client.send(request.with("snapshot", wish)).await?;
        if answer.status() == StatusCode::NO_CONTENT {
            return anyhow::Ok(None);
        }
        let VolumeSnapshotReport { command, message } =
            serde_json::from_slice(&document(answer).await?).context("read the daemon's answer")?;
        Ok(Some(pb::SafetySnapshot { command, message, ..Default::default() }))
    };
    remove(name, Forcing::by_flag(force), send).await.map(drop)
}

async fn remove<F>(name: &str, forcing: Forcing<'_>, send: impl Fn(RemovalSnapshot) -> F) -> anyhow::Result<Vec<String>>
where
    F: Future<Output = anyhow::Result<Option<pb::SafetySnapshot>>>,
{
    let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
    let Some(snapshot) = send(RemovalSnapshot::Require).await? else { return Ok(Vec::new()) };
    if !snapshot.has_failed() {
        show(&snapshot)?;
        return Ok(snapshot.volumes);
    }
    ensure!(can_ask || forcing.is_given, "remove volume {name}: {}", snapshot.refusal(forcing.advice));
    show(&snapshot)?;
    if can_ask {
        let question = format!("Remove volume {name} without a snapshot? [y/N] ");
        ensure!(agrees(&question).await?, "remove volume {name}: it has got no snapshot, so it stays");
    }
    send(RemovalSnapshot::Skip).await?;
    Ok(Vec::new())
}
