//! `skep registry`: the images that the cluster stores itself.

use std::collections::BTreeSet;

use anyhow::bail;
use clap::Subcommand;
use serde_json::json;
use skep_proto::pb;
use skep_wire::registry::parse_reference;

use crate::connect::Daemon;
use crate::error::{all, in_turn, split_results};
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{decimal_size, short_id};
use crate::list::{ListFlags, collect};
use crate::output::print;

/// A shorter start of a digest may be a mistyped tag, and is refused.
const DIGEST_DIGITS_MIN: usize = 6;

const COLUMNS: [Column; 6] = [
    Column { header: "REPOSITORY", field: "Repository" },
    Column { header: "TAGS", field: "Tags" },
    Column { header: "DIGEST", field: "ShortDigest" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "NODES", field: "Nodes" },
    Column { header: "STACKS", field: "Stacks" },
];

/// The subcommands of `skep registry`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RegistryCommand {
    /// List the images of the cluster, and the nodes that store them
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove the images without a pushed tag and a revision, and unfinished pushes, from all nodes
    Prune,
    /// Remove tags or images from the cluster
    #[command(visible_alias = "remove")]
    Rm {
        /// REPOSITORY[:TAG] or REPOSITORY@DIGEST
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

/// Runs a subcommand.
///
/// # Errors
/// If this node is not a manager, or if the managers refuse a removal.
pub(crate) async fn run(daemon: &Daemon, command: RegistryCommand) -> anyhow::Result<()> {
    match command {
        RegistryCommand::Ls(flags) => list(daemon, &flags).await?,
        RegistryCommand::Prune => prune(daemon).await?,
        RegistryCommand::Rm { names } => {
            let results = in_turn(names.iter().map(|name| remove(daemon, name))).await;
            all(split_results(results).1)?;
        }
    }
    Ok(())
}

async fn list(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<()> {
    let filters = flags.filters(&["name"])?;
    let entries = daemon.cluster_images().list_cluster_images(pb::ImageSelector::default()).await?.into_inner();
    let mut images: Vec<_> = collect(entries).await?.into_iter().filter_map(|it| Some((it.image?, it.nodes))).collect();
    images.retain(|(image, _)| filters.is_match("name", &image.repository));
    images.sort_by(|(a, _), (b, _)| (&a.repository, b.stored_at).cmp(&(&b.repository, a.stored_at)));
    flags.show(&Listing { columns: &COLUMNS, rows: images.into_iter().map(row).collect(), id_field: "Reference" })
}

fn row((image, mut nodes): (pb::ImageContent, Vec<String>)) -> Row {
    let joined = |words: Vec<String>| if words.is_empty() { "<none>".to_owned() } else { words.join(",") };
    let sizes = image.parts.iter().flat_map(|parts| parts.blobs.values().copied());
    let names = || image.names.iter().filter(|name| !name.tag.is_empty());
    let tags: BTreeSet<_> = image.tags.keys().chain(names().map(|name| &name.tag)).cloned().collect();
    let stacks: BTreeSet<_> = names().map(|name| name.stack.as_str()).filter(|stack| !stack.is_empty()).collect();
    nodes.sort();
    Row::new(json!({
        "Repository": image.repository,
        "Tags": joined(Vec::from_iter(tags)),
        "Stacks": Vec::from_iter(stacks).join(","),
        "Digest": image.digest(),
        "ShortDigest": short_id(image.digest()),
        "Reference": format!("{}@{}", image.repository, image.digest()),
        "Size": decimal_size(sizes.fold(0, u64::saturating_add)),
        "Nodes": joined(nodes).replace(char::is_control, " "),
    }))
}

/// Removes the unused images, and prints their names.
async fn prune(daemon: &Daemon) -> anyhow::Result<()> {
    let names = || async {
        let entries = daemon.cluster_images().list_cluster_images(pb::ImageSelector::default()).await?.into_inner();
        let images = collect(entries).await?.into_iter().filter_map(|entry| entry.image);
        anyhow::Ok(images.map(|image| format!("{}@{}\n", image.repository, image.digest())).collect::<BTreeSet<_>>())
    };
    let before = names().await?;
    daemon.cluster_images().remove_cluster_image(pb::ImageSelector { prunes: true, ..Default::default() }).await?;
    before.difference(&names().await?).try_for_each(|line| print(line))
}

async fn remove(daemon: &Daemon, text: &str) -> anyhow::Result<()> {
    let parts = text.split_once('@');
    let name = parse_reference(parts.map_or(text, |(name, _)| name))?;
    // A push keeps the prefix `library/`, which the short form of a name lacks.
    let repository = if text.starts_with("library/") { name.path().to_owned() } else { name.repository() };
    let (tag, digest) = match parts {
        Some((_, start)) => ("", full_digest(daemon, &repository, start).await?),
        None => (name.tag(), String::new()),
    };
    let wanted = pb::ImageSelector { repository, tag: tag.into(), digest, prunes: true, ..Default::default() };
    daemon.cluster_images().remove_cluster_image(wanted).await?;
    print(&format!("{text}\n"))
}

/// Returns the only digest of a repository that begins with `start`.
async fn full_digest(daemon: &Daemon, repository: &str, start: &str) -> anyhow::Result<String> {
    let entries = daemon.cluster_images().list_cluster_images(pb::ImageSelector::default()).await?.into_inner();
    let prefix = if start.contains(':') { start.to_owned() } else { format!("sha256:{start}") };
    let mut images: Vec<_> = collect(entries).await?.into_iter().filter_map(|entry| entry.image).collect();
    images.retain(|image| image.repository == repository && image.digest().starts_with(&prefix));
    let problem = match images.as_slice() {
        _ if prefix.ends_with(':') => "the digest is empty",
        _ if prefix.split_once(':').is_some_and(|(_, digits)| digits.len() < DIGEST_DIGITS_MIN) => {
            "a digest needs at least six characters, and a tag follows a colon"
        }
        [] => "the cluster has no such image",
        [image] => return Ok(image.digest().to_owned()),
        _ => "several digests begin like this",
    };
    bail!("remove the image {repository}@{}: {problem}; see `skep registry ls`", start.escape_debug())
}
