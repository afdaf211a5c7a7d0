//! The commands that remove unused objects: `container prune`, `image prune`, `network prune`,
//! `volume prune`, `builder prune` and `system prune`.

use std::io;

use anyhow::Context;
use clap::Args;
use skep_wire::bodies::{CachesPruned, ContainersPruned, DeletedItem, ImagesPruned, NetworksPruned, VolumePruneReport};
use tokio::task::spawn_blocking;

use super::docker::{ApiRequest, DockerClient};
use super::format::filter::ListFilters;
use super::format::units::{decimal_size, parse_size};
use super::output::{print, print_to_stderr, prompt};

/// Filters of the `prune` commands for objects with labels.
const FILTERS: [&str; 3] = ["until", "label", "label!"];
/// Filters of `builder prune`.
const CACHE_FILTERS: [&str; 3] = ["until", "id", "type"];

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

/// Flags of `builder prune`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BuilderPruneFlags {
    /// Also remove the steps that are part of an image; the image stays
    #[arg(short, long)]
    all: bool,
    /// Keep this much of the most recently used cache
    #[arg(long, visible_alias = "reserved-space", alias = "max-used-space", value_name = "SIZE", value_parser = parse_size)]
    keep_storage: Option<u64>,
    #[command(flatten)]
    flags: PruneFlags,
}

/// The objects that one call has removed.
struct Pruned {
    title: &'static str,
    names: Vec<String>,
    reclaimed_bytes: u64,
}

impl Pruned {
    fn new(title: &'static str, names: Option<Vec<String>>, reclaimed_bytes: u64) -> Self {
        Self { title, names: names.unwrap_or_default(), reclaimed_bytes }
    }

    fn images(reply: ImagesPruned) -> Self {
        let line = |item: &DeletedItem| match item {
            DeletedItem::Untagged(name) => format!("untagged: {name}"),
            DeletedItem::Deleted(id) => format!("deleted: {id}"),
        };
        Self::new("Images", reply.images_deleted.map(|items| items.iter().map(line).collect()), reply.space_reclaimed)
    }

    /// Formats the removed objects with a title. Returns an empty text if there are none.
    fn list(&self) -> String {
        if self.names.is_empty() {
            String::new()
        } else {
            format!("Deleted {}:\n{}\n\n", self.title, self.names.join("\n"))
        }
    }
}

/// A call of the Docker API that removes the unused objects of one kind.
#[derive(Clone, Copy, PartialEq)]
enum PruneCall {
    Containers,
    Networks,
    Volumes { all: bool },
    Images { all: bool },
    BuildCache { all: bool, keep_bytes: u64 },
}

impl PruneCall {
    async fn send(self, client: &DockerClient, mut filters: ListFilters) -> anyhow::Result<Pruned> {
        match self {
            Self::Volumes { all: true } => filters.add("all", "true"),
            Self::Images { all } => filters.add("dangling", if all { "false" } else { "true" }),
            _ => {}
        }
        let request = |path| ApiRequest::post(path, "").with_non_empty("filters", &filters.to_json());
        Ok(match self {
            Self::Containers => {
                let reply: ContainersPruned = client.json(request("/containers/prune")).await?;
                Pruned::new("Containers", reply.containers_deleted, reply.space_reclaimed)
            }
            Self::Networks => {
                let reply: NetworksPruned = client.json(request("/networks/prune")).await?;
                Pruned::new("Networks", reply.networks_deleted, 0)
            }
            Self::Volumes { .. } => {
                let VolumePruneReport { pruned, volumes_kept } = client.json(request("/volumes/prune")).await?;
                for (name, services) in volumes_kept {
                    let reason = if services.is_empty() {
                        "it may hold the data of a service".to_owned()
                    } else {
                        format!("it holds the data of service {}", services.join(", "))
                    };
                    print_to_stderr(&format!("Kept volume {name}: {reason}. `skep volume rm {name}` deletes it."))?;
                }
                Pruned::new("Volumes", Some(pruned.volumes_deleted), pruned.space_reclaimed)
            }
            Self::Images { .. } => Pruned::images(client.json(request("/images/prune")).await?),
            Self::BuildCache { all, keep_bytes } => {
                let request =
                    request("/build/prune").with_flag("all", all).with("reserved-space", &keep_bytes.to_string());
                let reply: CachesPruned = client.json(request).await?;
                Pruned::new("build cache objects", reply.caches_deleted, reply.space_reclaimed)
            }
        })
    }
}

/// Removes all containers that are not running.
///
/// # Errors
/// If the user does not confirm, or if a filter is invalid.
pub(crate) async fn prune_containers(client: &DockerClient, flags: &PruneFlags) -> anyhow::Result<()> {
    prune(client, flags, &["all stopped containers"], &[PruneCall::Containers]).await
}

/// Removes unused images. Unless `--all` is set, removes only unnamed images.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_images(client: &DockerClient, flags: &PruneAllFlags) -> anyhow::Result<()> {
    let what =
        if flags.all { "all images without at least one container associated to them" } else { "all dangling images" };
    prune(client, &flags.flags, &[what], &[PruneCall::Images { all: flags.all }]).await
}

/// Removes the networks that no running container uses.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_networks(client: &DockerClient, flags: &PruneFlags) -> anyhow::Result<()> {
    prune(client, flags, &["all custom networks not used by at least one container"], &[PruneCall::Networks]).await
}

/// Removes unused volumes. Unless `--all` is set, removes only anonymous volumes.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_volumes(client: &DockerClient, flags: &PruneAllFlags) -> anyhow::Result<()> {
    let what = if flags.all { "all" } else { "anonymous" };
    let what = format!("{what} local volumes not used by at least one container");
    prune(client, &flags.flags, &[&what], &[PruneCall::Volumes { all: flags.all }]).await
}

/// Removes the build cache that no build uses.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_build_cache(client: &DockerClient, flags: &BuilderPruneFlags) -> anyhow::Result<()> {
    let what = if flags.all { "all build cache" } else { "all dangling build cache" };
    let call = PruneCall::BuildCache { all: flags.all, keep_bytes: flags.keep_storage.unwrap_or_default() };
    prune(client, &flags.flags, &[what], &[call]).await
}

/// Removes unused containers, networks, images and build cache. With `--volumes`, also removes
/// unused volumes.
///
/// # Errors
/// Same as [`prune_containers`].
pub(crate) async fn prune_system(client: &DockerClient, flags: &SystemPruneFlags) -> anyhow::Result<()> {
    let mut what = vec!["all stopped containers", "all networks not used by at least one container"];
    let mut calls = vec![PruneCall::Containers, PruneCall::Networks];
    if flags.volumes {
        what.push("all anonymous volumes not used by at least one container");
        calls.push(PruneCall::Volumes { all: false });
    }
    what.push(if flags.all {
        "all images without at least one container associated to them"
    } else {
        "all dangling images"
    });
    what.push("unused build cache");
    calls.extend([PruneCall::Images { all: flags.all }, PruneCall::BuildCache { all: flags.all, keep_bytes: 0 }]);
    prune(client, &flags.flags, &what, &calls).await
}

async fn prune(client: &DockerClient, flags: &PruneFlags, what: &[&str], calls: &[PruneCall]) -> anyhow::Result<()> {
    let known = if matches!(calls, [PruneCall::BuildCache { .. }]) { CACHE_FILTERS } else { FILTERS };
    let filters = ListFilters::parse(&flags.filters, &known)?;
    if !flags.force && !is_confirmed(what).await? {
        anyhow::bail!("remove anything: you did not confirm with y; scripts can use --force");
    }
    let mut reclaimed = 0;
    for call in calls {
        let pruned = call.send(client, filters.clone()).await?;
        print(&pruned.list())?;
        reclaimed += pruned.reclaimed_bytes;
    }
    if calls != [PruneCall::Networks] {
        print(&format!("Total reclaimed space: {}\n", decimal_size(reclaimed)))?;
    }
    Ok(())
}

/// Asks the user to confirm the removal of these objects. Returns whether the user agreed.
pub(crate) async fn is_confirmed(what: &[&str]) -> anyhow::Result<bool> {
    agrees(&warning(what)).await
}

/// Asks a question. Returns whether the user has answered with yes.
pub(crate) async fn agrees(question: &str) -> anyhow::Result<bool> {
    prompt(question)?;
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
        let pruned = Pruned::images(serde_json::from_str(pruned).unwrap());
        assert_eq!(pruned.list(), "Deleted Images:\nuntagged: a:1\ndeleted: sha256:ab\n\n");
        let nothing = Pruned::images(serde_json::from_str(r#"{"ImagesDeleted":null,"SpaceReclaimed":0}"#).unwrap());
        assert_eq!(nothing.list(), "");
    }

    #[test]
    fn prune_warning_shows_what_will_be_removed() {
        let question = "Are you sure you want to continue? [y/N] ";
        assert_eq!(warning(&["all x"]), format!("WARNING! This will remove all x.\n{question}"));
        assert_eq!(warning(&["a", "b"]), format!("WARNING! This will remove:\n  - a\n  - b\n\n{question}"));
    }
}
