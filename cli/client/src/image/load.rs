//! The `image load` and `image import` commands.

use std::path::{Path, PathBuf};

use clap::Args;
use skep_proto::pb;

use super::upload::{open, send};
use crate::connect::Daemon;
use crate::output::{print, print_to_stderr};

/// Flags of `image load`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadFlags {
    /// Read from a tar archive file, instead of standard input
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Load the images for this platform, such as linux/arm64, instead of those for this machine
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<String>,
    /// Suppress the load output
    #[arg(short, long)]
    quiet: bool,
}

/// Sends an archive to the daemon, and prints the names of the loaded images.
///
/// # Errors
/// If the archive cannot be read or contains no image.
pub(crate) async fn load(daemon: &Daemon, flags: &LoadFlags) -> anyhow::Result<()> {
    let source = open(flags.input.as_deref().unwrap_or(Path::new("-")))?;
    let mut local = daemon.local();
    let header = pb::ImageUploadHeader { platform: flags.platform.clone().unwrap_or_default(), ..Default::default() };
    let reply = send(header, source, async move |upload| local.load_image(upload).await).await?;
    if !flags.quiet {
        print(&loaded(&reply))?;
        for other in &reply.skipped {
            print_to_stderr(&format!("Not loaded: {other}"))?;
        }
    }
    Ok(())
}

fn loaded(reply: &pb::ImageUploadReply) -> String {
    let lines = reply.images.iter().flat_map(|image| match image.references.as_slice() {
        [] => vec![format!("Loaded image ID: {}\n", image.id)],
        names => names.iter().map(|name| format!("Loaded image: {name}\n")).collect(),
    });
    lines.collect()
}

/// Flags of `image import`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ImportFlags {
    /// Apply a Dockerfile instruction to the created image, such as 'CMD ["sh"]'
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Comment in the history of the image
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Tar archive of a root filesystem, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: String,
    /// Name of the new image
    #[arg(value_name = "REPOSITORY[:TAG]", default_value = "", hide_default_value = true)]
    reference: String,
}

/// Sends an archive to the daemon, and prints the id of the new image.
///
/// # Errors
/// If the archive cannot be read or is invalid.
pub(crate) async fn import(daemon: &Daemon, flags: &ImportFlags) -> anyhow::Result<()> {
    let source = open(Path::new(&flags.file))?;
    let header = pb::ImageUploadHeader {
        reference: flags.reference.clone(),
        changes: flags.change.clone(),
        comment: flags.message.clone().unwrap_or_default(),
        ..Default::default()
    };
    let mut local = daemon.local();
    let reply = send(header, source, async move |upload| local.import_image(upload).await).await?;
    print(&reply.images.iter().map(|image| format!("{}\n", image.id)).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loaded_images_are_listed_by_name_or_id() {
        let named = pb::Image { references: vec!["a:1".into(), "b:2".into()], ..Default::default() };
        let bare = pb::Image { id: "sha256:00".into(), ..Default::default() };
        let text = loaded(&pb::ImageUploadReply { images: vec![named, bare], skipped: Vec::new() });
        assert_eq!(text, "Loaded image: a:1\nLoaded image: b:2\nLoaded image ID: sha256:00\n");
    }
}
