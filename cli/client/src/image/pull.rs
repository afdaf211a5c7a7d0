//! The `image pull` command.

use anyhow::Context;
use clap::Args;
use skep_image_reference::ImageReference;
use skep_proto::pb;
use skep_proto::pb::LayerState;
use skep_wire::registry::parse_reference;

use crate::connect::Daemon;
use crate::docker::progress::show_progress;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;
use crate::format::progress::{ProgressOutput, Screen, transfer_bar};
use crate::format::units::short_id;
use crate::login::credentials_for;
use crate::output::{Sink, draw_progress, print, progress_output};

/// Maximum number of layers that get their own lines on a terminal. More lines would scroll the
/// header off the screen. For a larger image, the display only counts the completed layers.
const LAYER_LINES_MAX: usize = 20;

/// Flags of `image pull`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PullFlags {
    /// Pull all tags of the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Platform to pull if the image has several, such as linux/arm64
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<String>,
    /// Name of the image
    #[arg(value_name = "NAME[:TAG|@DIGEST]")]
    name: String,
}

/// Pulls an image and shows the progress. The daemon gets only the credentials for the registry of
/// this image.
///
/// # Errors
/// If the name is invalid, or if the image cannot be pulled.
pub(crate) async fn pull(daemon: &Daemon, flags: &PullFlags) -> anyhow::Result<()> {
    let name = parse_reference(&flags.name)?;
    if flags.all_tags {
        return pull_all_tags(daemon.docker(), &name, flags).await;
    }
    let request = pb::PullImageRequest {
        reference: flags.name.clone(),
        platform: flags.platform.clone().unwrap_or_default(),
        credentials: credentials_for(name.registry())?,
    };
    let mut replies = daemon.local().pull_image(request).await?.into_inner();
    if !flags.quiet {
        print(&header(&name, &flags.name))?;
    }
    let output = progress_output();
    let mut screen = Screen::new(output);
    while let Some(reply) = replies.message().await? {
        if !flags.quiet {
            draw_progress(&mut screen, &lines(&reply.layers, output))?;
        }
        if let Some(pulled) = reply.pulled {
            return print(&footer(&name, &pulled, flags.quiet));
        }
    }
    Err(anyhow::anyhow!("the daemon ended the pull without a result")).context("pull the image")
}

async fn pull_all_tags(client: &DockerClient, name: &ImageReference, flags: &PullFlags) -> anyhow::Result<()> {
    if has_version(&flags.name) {
        return Err(usage("failed to pull the image: a name with a tag cannot be used together with --all-tags"));
    }
    let request = ApiRequest::post("/images/create", "").with("fromImage", &name.repository());
    let request = request.with_non_empty("platform", flags.platform.as_deref().unwrap_or_default());
    let messages = client.lines(request.with_credentials(credentials_for(name.registry())?.as_ref())).await?;
    show_progress(messages, (!flags.quiet).then_some(Sink::Out)).await?;
    print(&format!("{}/{}\n", name.registry(), name.path()))
}

/// Returns whether the image name, as the user typed it, contains a tag or a digest.
pub(super) fn has_version(written: &str) -> bool {
    written.rsplit('/').next().is_some_and(|last| last.contains([':', '@']))
}

/// Returns the first lines of the output, which are the same as in Docker.
fn header(name: &ImageReference, written: &str) -> String {
    let version = version(name);
    let default = if has_version(written) { "" } else { "Using default tag: latest\n" };
    format!("{default}{version}: Pulling from {}\n", name.path())
}

/// Returns the tag of the image, or the digest if the name contains one.
fn version(name: &ImageReference) -> String {
    name.digest().map_or_else(|| name.tag().to_owned(), ToString::to_string)
}

/// Returns the final lines of the output, in Docker's format. The last line must be the full name
/// of the image, because scripts read it.
fn footer(name: &ImageReference, pulled: &pb::PulledImage, quiet: bool) -> String {
    let separator = if name.digest().is_some() { '@' } else { ':' };
    let full = format!("{}/{}{separator}{}\n", name.registry(), name.path(), version(name));
    if quiet {
        return full;
    }
    let status = if pulled.is_new { "Downloaded newer image for" } else { "Image is up to date for" };
    let short = format!("{}{separator}{}", name.repository(), version(name));
    format!("Digest: {}\nStatus: {status} {short}\n{full}", pulled.digest)
}

/// Returns one line for each layer. If the output is not a terminal, only completed layers get a
/// line.
fn lines(layers: &[pb::LayerProgress], output: ProgressOutput) -> Vec<String> {
    let is_complete = |layer: &&pb::LayerProgress| matches!(layer.state(), LayerState::Done | LayerState::Exists);
    if output == ProgressOutput::Plain {
        return layers.iter().filter(is_complete).map(line).collect();
    }
    if layers.len() <= LAYER_LINES_MAX {
        return layers.iter().map(line).collect();
    }
    let complete = layers.iter().filter(is_complete).count();
    let is_active =
        |layer: &&pb::LayerProgress| matches!(layer.state(), LayerState::Downloading | LayerState::Unpacking);
    let summary = format!("{complete} of {} layers complete", layers.len());
    layers.iter().filter(is_active).take(LAYER_LINES_MAX).map(line).chain([summary]).collect()
}

fn line(layer: &pb::LayerProgress) -> String {
    let state = match layer.state() {
        LayerState::Waiting => "Waiting".to_owned(),
        LayerState::Downloading => format!("Downloading {}", transfer_bar(layer.downloaded_bytes, layer.size_bytes)),
        LayerState::Unpacking => "Extracting".to_owned(),
        LayerState::Done => "Pull complete".to_owned(),
        LayerState::Exists => "Already exists".to_owned(),
    };
    format!("{}: {state}", short_id(&layer.digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn layer(state: LayerState, downloaded_bytes: u64) -> pb::LayerProgress {
        pb::LayerProgress { digest: DIGEST.into(), size_bytes: 2_000_000, downloaded_bytes, state: state.into() }
    }

    fn around(text: &str, is_new: bool) -> (String, String) {
        let name = ImageReference::parse(text).unwrap();
        let pulled = pb::PulledImage { digest: DIGEST.into(), is_new, image: None };
        (header(&name, text), footer(&name, &pulled, false))
    }

    #[test]
    fn pull_output_is_the_same_as_in_docker() {
        let (first, last) = around("busybox", true);
        assert_eq!(first, "Using default tag: latest\nlatest: Pulling from library/busybox\n");
        let digest = format!("Digest: {DIGEST}\n");
        let status = "Status: Downloaded newer image for busybox:latest\ndocker.io/library/busybox:latest\n";
        assert_eq!(last, digest.clone() + status);
        let (first, last) = around("localhost:5000/a/b:1", false);
        assert_eq!(first, "1: Pulling from a/b\n");
        let status = "Status: Image is up to date for localhost:5000/a/b:1\nlocalhost:5000/a/b:1\n";
        assert_eq!(last, digest + status);
        let (first, last) = around(&format!("busybox@{DIGEST}"), true);
        assert_eq!(first, format!("{DIGEST}: Pulling from library/busybox\n"));
        assert!(last.ends_with(&format!("for busybox@{DIGEST}\ndocker.io/library/busybox@{DIGEST}\n")), "{last}");
    }

    #[test]
    fn pull_output_has_one_line_for_each_layer() {
        let layers =
            [layer(LayerState::Exists, 0), layer(LayerState::Downloading, 1_000_000), layer(LayerState::Done, 0)];
        let half = format!("e3b0c44298fc: Downloading [{}>{}] 1MB/2MB", "=".repeat(15), " ".repeat(15));
        let complete = ["e3b0c44298fc: Already exists", "e3b0c44298fc: Pull complete"];
        assert_eq!(lines(&layers, ProgressOutput::Terminal(80)), [complete[0], &half, complete[1]]);
        assert_eq!(lines(&layers, ProgressOutput::Plain), complete);
        assert!(half.len() < 80);
    }

    #[test]
    fn many_completed_layers_are_shown_as_one_line() {
        let mut layers = vec![layer(LayerState::Done, 0); 30];
        layers.push(layer(LayerState::Unpacking, 0));
        let shown = lines(&layers, ProgressOutput::Terminal(80));
        assert_eq!(shown, ["e3b0c44298fc: Extracting", "30 of 31 layers complete"]);
    }
}
