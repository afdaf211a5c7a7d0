//! The commands that remove unused objects: `container prune`, `image prune`, `network prune`,
//! `volume prune` and `system prune`.

use std::io;

use anyhow::Context;
use clap::Args;
use serde::Deserialize;
use tokio::task::spawn_blocking;

use super::docker::{ApiRequest, DockerClient, null_as_default};
use super::format::filter::ListFilters;
use super::format::units::decimal_size;
use super::output::{print, prompt};
use crate::exit::Exit;

/// Filters that all `prune` commands accept.
const FILTERS: [&str; 3] = ["until", "label", "label!"];

/// Flags of all `prune` commands.
#[derive(Args, Clone, Debug)]
pub(crate) struct PruneFlags {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values (e.g. "until=<timestamp>"); can be repeated
    #[arg(long = "filter", value_name = "NAME=VALUE")]
    filters: Vec<String>,
}

/// Flags of `image prune` and `volume prune`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PruneAllFlags {
    /// Remove all unused objects, not just those without a name
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    flags: PruneFlags,
}

/// Flags of `system prune`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SystemPruneFlags {
    /// Remove all unused images not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// Prune anonymous volumes
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    flags: PruneFlags,
}

/// The daemon's report about the removed objects. Each call removes objects of one kind, so only
/// one of the lists is filled.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Pruned {
    #[serde(deserialize_with = "null_as_default")]
    containers_deleted: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    networks_deleted: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    volumes_deleted: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    images_deleted: Vec<RemovedImage>,
    #[serde(deserialize_with = "null_as_default")]
    caches_deleted: Vec<String>,
    space_reclaimed: u64,
}

/// One entry of a prune report: either an image name that was untagged, or an image that was
/// deleted. Only one of the two fields is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RemovedImage {
    untagged: String,
    deleted: String,
}

impl Pruned {
    /// Formats each non-empty list of removed objects, with a title.
    fn lists(&self) -> String {
        let image = |image: &RemovedImage| match image {
            RemovedImage { untagged, .. } if !untagged.is_empty() => format!("untagged: {untagged}"),
            RemovedImage { deleted, .. } => format!("deleted: {deleted}"),
        };
        let lists = [
            ("Containers", self.containers_deleted.clone()),
            ("Networks", self.networks_deleted.clone()),
            ("Volumes", self.volumes_deleted.clone()),
            ("Images", self.images_deleted.iter().map(image).collect()),
            ("build cache objects", self.caches_deleted.clone()),
        ];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        lists.map(|(title, list)| format!("Deleted {title}:\n{}\n\n", list.join("\n"))).collect()
    }
}

/// A call of the Docker API that removes the unused objects of one kind.
struct PruneCall {
    path: &'static str,
    /// Filter that this program adds to the filters of the user.
    filter: Option<(&'static str, &'static str)>,
}

const CONTAINERS: PruneCall = PruneCall { path: "/containers/prune", filter: None };
const NETWORKS: PruneCall = PruneCall { path: "/networks/prune", filter: None };
const BUILD_CACHE: PruneCall = PruneCall { path: "/build/prune", filter: None };

fn images(all: bool) -> PruneCall {
    PruneCall { path: "/images/prune", filter: Some(("dangling", if all { "false" } else { "true" })) }
}

fn volumes(all: bool) -> PruneCall {
    PruneCall { path: "/volumes/prune", filter: all.then_some(("all", "true")) }
}

/// Removes all containers that are not running.
///
/// # Errors
/// If the user does not confirm, or if a filter is invalid.
pub(crate) async fn prune_containers(client: &DockerClient, flags: &PruneFlags) -> anyhow::Result<Exit> {
    prune(client, flags, &["all stopped containers"], &[CONTAINERS]).await
}

/// Removes unused images. Unless `--all` is set, removes only unnamed images.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_images(client: &DockerClient, flags: &PruneAllFlags) -> anyhow::Result<Exit> {
    let what =
        if flags.all { "all images without at least one container associated to them" } else { "all dangling images" };
    prune(client, &flags.flags, &[what], &[images(flags.all)]).await
}

/// Removes the networks that no running container uses.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_networks(client: &DockerClient, flags: &PruneFlags) -> anyhow::Result<Exit> {
    prune(client, flags, &["all custom networks not used by at least one container"], &[NETWORKS]).await
}

/// Removes unused volumes. Unless `--all` is set, removes only anonymous volumes.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_volumes(client: &DockerClient, flags: &PruneAllFlags) -> anyhow::Result<Exit> {
    let what = if flags.all { "all" } else { "anonymous" };
    let what = format!("{what} local volumes not used by at least one container");
    prune(client, &flags.flags, &[&what], &[volumes(flags.all)]).await
}

/// Removes unused containers, networks, images and build cache. With `--volumes`, also removes
/// unused volumes.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_system(client: &DockerClient, flags: &SystemPruneFlags) -> anyhow::Result<Exit> {
    let mut what = vec!["all stopped containers", "all networks not used by at least one container"];
    let mut calls = vec![CONTAINERS, NETWORKS];
    if flags.volumes {
        what.push("all anonymous volumes not used by at least one container");
        calls.push(volumes(false));
    }
    what.push(if flags.all {
        "all images without at least one container associated to them"
    } else {
        "all dangling images"
    });
    what.push("unused build cache");
    calls.extend([images(flags.all), BUILD_CACHE]);
    prune(client, &flags.flags, &what, &calls).await
}

async fn prune(client: &DockerClient, flags: &PruneFlags, what: &[&str], calls: &[PruneCall]) -> anyhow::Result<Exit> {
    let filters = ListFilters::parse(&flags.filters, &FILTERS)?;
    if !flags.force && !is_confirmed(what).await? {
        anyhow::bail!("remove anything: you did not confirm with y; scripts can use --force");
    }
    let mut reclaimed = 0;
    for call in calls {
        let mut filters = filters.clone();
        if let Some((name, value)) = call.filter {
            filters.add(name, value);
        }
        let request = ApiRequest::post(call.path, "").with_non_empty("filters", &filters.to_json());
        let pruned: Pruned = client.json(request).await?;
        print(&pruned.lists())?;
        reclaimed += pruned.space_reclaimed;
    }
    if calls.iter().any(|call| call.path != NETWORKS.path) {
        print(&format!("Total reclaimed space: {}\n", decimal_size(reclaimed)))?;
    }
    Ok(Exit::Done)
}

/// Asks the user to confirm the removal of these objects. Returns whether the user agreed.
async fn is_confirmed(what: &[&str]) -> anyhow::Result<bool> {
    prompt(&warning(what))?;
    let answer = spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().read_line(&mut line).map(|_| line)
    });
    let answer = answer.await.map_err(io::Error::other).and_then(|line| line).context("read the confirmation")?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

fn warning(what: &[&str]) -> String {
    let list = match what {
        [only] => format!(" {only}.\n"),
        several => format!(":\n{}\n", several.iter().map(|line| format!("  - {line}\n")).collect::<String>()),
    };
    format!("WARNING! This will remove{list}Are you sure you want to continue? [y/N] ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_removed_objects_looks_the_same_as_in_docker() {
        let pruned = r#"{"ImagesDeleted":[{"Untagged":"a:1"},{"Deleted":"sha256:ab"}],"SpaceReclaimed":5}"#;
        let pruned: Pruned = serde_json::from_str(pruned).unwrap();
        assert_eq!(pruned.lists(), "Deleted Images:\nuntagged: a:1\ndeleted: sha256:ab\n\n");
        let nothing: Pruned = serde_json::from_str(r#"{"ContainersDeleted":null,"SpaceReclaimed":0}"#).unwrap();
        assert_eq!(nothing.lists(), "");
    }

    #[test]
    fn prune_warning_shows_what_will_be_removed() {
        let question = "Are you sure you want to continue? [y/N] ";
        assert_eq!(warning(&["all x"]), format!("WARNING! This will remove all x.\n{question}"));
        assert_eq!(warning(&["a", "b"]), format!("WARNING! This will remove:\n  - a\n  - b\n\n{question}"));
    }
}
