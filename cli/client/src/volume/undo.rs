//! Tells the user about safety snapshots, and asks before a removal that has got none.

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

/// Removes a volume through the managers. Returns the volumes that have got a snapshot.
///
/// # Errors
/// If the volume stays.
pub(crate) async fn remove_on_node(
    daemon: &Daemon,
    request: &pb::RemoveClusterVolumeRequest,
) -> anyhow::Result<Vec<String>> {
    let send = |wish: RemovalSnapshot| async move {
        let wish = if request.snapshot() == RemovalSnapshot::Skip { RemovalSnapshot::Skip } else { wish };
        let request = pb::RemoveClusterVolumeRequest { snapshot: wish.into(), ..request.clone() };
        anyhow::Ok(daemon.volumes().remove_cluster_volume(request).await?.into_inner().snapshot)
    };
    remove(&request.volume, send).await
}

/// Removes a volume of this machine.
///
/// # Errors
/// If the volume stays.
pub(super) async fn remove_here(client: &DockerClient, name: &str, force: bool) -> anyhow::Result<()> {
    let send = |wish: RemovalSnapshot| async move {
        let wish = match wish {
            RemovalSnapshot::Try => "try",
            RemovalSnapshot::Require => "require",
            RemovalSnapshot::Skip => "skip",
        };
        let request = ApiRequest::new(Method::DELETE, "/volumes/{}", name).with_flag("force", force);
        let answer = client.send(request.with("snapshot", wish)).await?;
        if answer.status() == StatusCode::NO_CONTENT {
            return anyhow::Ok(None);
        }
        let VolumeSnapshotReport { command, message } =
            serde_json::from_slice(&document(answer).await?).context("read the daemon's answer")?;
        Ok(Some(pb::SafetySnapshot { command, message, ..Default::default() }))
    };
    remove(name, send).await.map(drop)
}

async fn remove<F>(name: &str, send: impl Fn(RemovalSnapshot) -> F) -> anyhow::Result<Vec<String>>
where
    F: Future<Output = anyhow::Result<Option<pb::SafetySnapshot>>>,
{
    let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
    let wish = if can_ask { RemovalSnapshot::Require } else { RemovalSnapshot::Try };
    let Some(snapshot) = send(wish).await? else { return Ok(Vec::new()) };
    show(&snapshot)?;
    if !snapshot.has_failed() {
        return Ok(snapshot.volumes);
    }
    if can_ask {
        let question = format!("Remove volume {name} without a snapshot? [y/N] ");
        ensure!(agrees(&question).await?, "remove volume {name}: it has got no snapshot, so it stays");
        send(RemovalSnapshot::Skip).await?;
    }
    Ok(Vec::new())
}
