//! The commands `image push` and `image save`.

use std::path::PathBuf;

use clap::Args;
use skep_wire::registry::parse_reference;

use super::pull::has_version;
use crate::docker::progress::show_progress;
use crate::docker::transfer::{check_output, save as save_archive};
use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;
use crate::login::credentials_for;
use crate::output::{Sink, print};

/// Flags of `image push`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PushFlags {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Name of the image
    #[arg(value_name = "REPOSITORY[:TAG]")]
    name: String,
}

/// Flags of `image save`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SaveFlags {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Names or ids of images
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Sends an image to its registry and shows the progress. The daemon gets only the credentials for
/// this registry.
///
/// # Errors
/// If the image does not exist, or if the registry refuses it.
pub(crate) async fn push(client: &DockerClient, flags: &PushFlags) -> anyhow::Result<()> {
    let name = parse_reference(&flags.name)?;
    let has_tag = has_version(&flags.name);
    if has_tag && flags.all_tags {
        return Err(usage("failed to push the image: a name with a tag cannot be used together with --all-tags"));
    }
    if !has_tag && !flags.all_tags && !flags.quiet {
        print("Using default tag: latest\n")?;
    }
    let request = ApiRequest::post("/images/{}/push", &name.repository());
    let request = request.with_non_empty("tag", if flags.all_tags { "" } else { name.tag() });
    let credentials = credentials_for(name.registry())?;
    let messages = client.lines(request.with_credentials(credentials.as_ref())).await?;
    show_progress(messages, (!flags.quiet).then_some(Sink::Out)).await?;
    if flags.quiet {
        print(&format!("{}/{}:{}\n", name.registry(), name.path(), name.tag()))?;
    }
    Ok(())
}

/// Writes images to a tar archive.
///
/// # Errors
/// If an image does not exist, or if the archive cannot be written.
pub(crate) async fn save(client: &DockerClient, flags: &SaveFlags) -> anyhow::Result<()> {
    check_output(flags.output.as_deref())?;
    let names =
        flags.images.iter().fold(ApiRequest::get("/images/get", ""), |request, name| request.with("names", name));
    save_archive(client.send(names).await?, flags.output.as_deref()).await?;
    Ok(())
}
