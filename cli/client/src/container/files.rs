//! The commands `diff`, `export` and `commit`.

use std::path::PathBuf;

use clap::Args;
use skep_common::terminal::escape_line;
use skep_wire::bodies::{ContainerCommitted, FileChange};
use skep_wire::registry::parse_reference;

use crate::docker::transfer::{check_output, save};
use crate::docker::{ApiRequest, DockerClient};
use crate::output::print;

/// Flags of `diff`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DiffFlags {
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
}

/// Flags of `export`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ExportFlags {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
}

/// Flags of `commit`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommitFlags {
    /// Author (e.g., "John Hannibal Smith <hannibal@a-team.com>")
    #[arg(short, long, default_value = "", hide_default_value = true)]
    author: String,
    /// Apply Dockerfile instruction to the created image
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Commit message
    #[arg(short, long, default_value = "", hide_default_value = true)]
    message: String,
    /// Pause container during commit
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL", action = clap::ArgAction::Set)]
    pause: bool,
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Name of the new image
    #[arg(value_name = "REPOSITORY[:TAG]")]
    image: Option<String>,
}

/// Lists the files that differ from the image.
///
/// # Errors
/// If the container does not exist.
pub(super) async fn diff(client: &DockerClient, flags: &DiffFlags) -> anyhow::Result<()> {
    let changes: Option<Vec<FileChange>> =
        client.json(ApiRequest::get("/containers/{}/changes", &flags.container)).await?;
    let line = |change: &FileChange| {
        let letter = ["C", "A", "D"].get(usize::from(change.kind)).unwrap_or(&"?");
        format!("{letter} {}\n", escape_line(&change.path))
    };
    print(&changes.iter().flatten().map(line).collect::<String>())
}

/// Writes the files of a container as a tar archive.
///
/// # Errors
/// If the container does not exist, or if the archive cannot be written.
pub(super) async fn export(client: &DockerClient, flags: &ExportFlags) -> anyhow::Result<()> {
    check_output(flags.output.as_deref())?;
    let answer = client.send(ApiRequest::get("/containers/{}/export", &flags.container)).await?;
    save(answer, flags.output.as_deref()).await?;
    Ok(())
}

/// Creates an image from the files of a container, and prints the id of the image.
///
/// # Errors
/// If the name of the image or an instruction is invalid.
pub(super) async fn commit(client: &DockerClient, flags: &CommitFlags) -> anyhow::Result<()> {
    let mut request = ApiRequest::post("/commit", "").with("container", &flags.container);
    if let Some(image) = &flags.image {
        let name = parse_reference(image)?;
        request = request.with("repo", &name.repository()).with("tag", name.tag());
    }
    for change in &flags.change {
        request = request.with("changes", change);
    }
    request = request.with_non_empty("author", &flags.author).with_non_empty("comment", &flags.message);
    request = if flags.pause { request } else { request.with("pause", "0") };
    let committed: ContainerCommitted = client.json(request).await?;
    print(&format!("{}\n", committed.id))
}
