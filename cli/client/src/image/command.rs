//! Defines the subcommands of `image`. Also implements `image inspect`, `image rm` and `image tag`,
//! because their code is short.

use clap::{Args, Subcommand};
use serde_json::Value;
use skep_proto::pb;

use super::{
    HistoryFlags, ImagesFlags, ImportFlags, LoadFlags, PullFlags, PushFlags, SaveFlags, history, import, list, load,
    pull, push, save,
};
use crate::build::{self, BuildFlags};
use crate::connect::Daemon;
use crate::deferred::Deferred;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::{all, in_turn, split_results};
use crate::list::{InspectFlags, NullFields};
use crate::output::print;
use crate::prune::{PruneAllFlags, prune_images};

/// Manage images
#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Build an image from a Dockerfile
    Build(Deferred<BuildFlags>),
    /// Show the history of an image
    History(HistoryFlags),
    /// Import the contents from a tarball to create a filesystem image
    Import(ImportFlags),
    /// Display detailed information on one or more images
    Inspect(ImageInspectFlags),
    /// Load an image from a tar archive or STDIN
    Load(LoadFlags),
    /// List images
    #[command(visible_alias = "list")]
    Ls(ImagesFlags),
    /// Remove unused images
    Prune(PruneAllFlags),
    /// Download an image from a registry
    Pull(PullFlags),
    /// Upload an image to a registry
    Push(PushFlags),
    /// Remove one or more images
    #[command(visible_alias = "remove")]
    Rm(ImageRemoveFlags),
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save(SaveFlags),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
    Tag(TagFlags),
}

/// Flags of `image inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ImageInspectFlags {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Names or ids of images
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Flags of `image rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ImageRemoveFlags {
    /// Force removal of the image
    #[arg(short, long)]
    force: bool,
    /// Names or ids of images
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Flags of `image tag`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TagFlags {
    /// Name or id of an existing image
    #[arg(value_name = "SOURCE_IMAGE[:TAG]")]
    source: String,
    /// New name for the image
    #[arg(value_name = "TARGET_IMAGE[:TAG]")]
    target: String,
}

/// Runs a subcommand of `image`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, command: ImageCommand) -> anyhow::Result<()> {
    match command {
        ImageCommand::Build(flags) => build::run(daemon.docker(), &flags).await,
        ImageCommand::History(flags) => history(daemon.docker(), &flags).await,
        ImageCommand::Import(flags) => import(daemon, &flags).await,
        ImageCommand::Inspect(flags) => inspect_all(daemon.docker(), &flags).await,
        ImageCommand::Load(flags) => load(daemon, &flags).await,
        ImageCommand::Ls(flags) => list(daemon, &flags).await,
        ImageCommand::Prune(flags) => prune_images(daemon.docker(), &flags).await,
        ImageCommand::Pull(flags) => pull(daemon, &flags).await,
        ImageCommand::Push(flags) => push(daemon.docker(), &flags).await,
        ImageCommand::Rm(flags) => remove(daemon, &flags).await,
        ImageCommand::Save(flags) => save(daemon.docker(), &flags).await,
        ImageCommand::Tag(flags) => tag(daemon, flags).await,
    }
}

async fn inspect_all(client: &DockerClient, flags: &ImageInspectFlags) -> anyhow::Result<()> {
    let found = in_turn(flags.images.iter().map(|name| inspect(client, name))).await;
    flags.inspect.show(found, NullFields::Keep)
}

/// Returns the daemon's description of an image.
///
/// # Errors
/// If the image does not exist.
pub(crate) async fn inspect(client: &DockerClient, name: &str) -> anyhow::Result<Value> {
    client.json(ApiRequest::get("/images/{}/json", name)).await
}

/// Removes images.
///
/// # Errors
/// If an image does not exist or is in use. The errors of all images are joined.
pub(crate) async fn remove(daemon: &Daemon, flags: &ImageRemoveFlags) -> anyhow::Result<()> {
    let results = in_turn(flags.images.iter().map(|word| remove_one(daemon, word, flags.force))).await;
    all(split_results(results).1)
}

async fn remove_one(daemon: &Daemon, word: &str, force: bool) -> anyhow::Result<()> {
    let request = pb::RemoveImageRequest { r#ref: word.to_owned(), force };
    let lines = daemon.local().remove_image(request).await?.into_inner().lines;
    print(&lines.iter().map(|line| format!("{line}\n")).collect::<String>())
}

/// Adds a name to an image.
///
/// # Errors
/// If the image does not exist, or if the new name is invalid.
pub(crate) async fn tag(daemon: &Daemon, flags: TagFlags) -> anyhow::Result<()> {
    daemon.local().tag_image(pb::TagImageRequest { source: flags.source, target: flags.target }).await?;
    Ok(())
}
