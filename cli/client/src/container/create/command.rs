//! Creates containers, and pulls their images.

use std::path::Path;
use std::{env, fs};

use anyhow::Context;
use hyper::StatusCode;
use skep_wire::bodies::{ContainerBody, ContainerCreated};
use skep_wire::registry::parse_reference;

use super::flags::{ContainerClientContext, CreateFlags, PullPolicy};
use crate::docker::attach::terminal_size;
use crate::docker::error::{DockerError, sentence, status};
use crate::docker::progress::show_progress;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;
use crate::login::credentials_for;
use crate::output::{Sink, client_variable, print, print_to_stderr};

/// Creates a container and prints its id.
///
/// # Errors
/// If the container cannot be created.
pub(in crate::container) async fn run(client: &DockerClient, flags: &CreateFlags) -> anyhow::Result<()> {
    let body = body(flags, false)?;
    let id = create(client, flags, &body).await?;
    print(&format!("{id}\n"))
}

/// Builds the request that creates the container. If `is_detached` is set, the program in the
/// container is not attached to the user's terminal.
///
/// # Errors
/// If a flag is invalid, or refers to a file that cannot be read.
pub(in crate::container) fn body(flags: &CreateFlags, is_detached: bool) -> anyhow::Result<ContainerBody> {
    with_context(|context| flags.body(is_detached, context))
}

/// Calls `function` with a [`ContainerClientContext`], which provides this machine's environment variables,
/// files and terminal size.
///
/// # Errors
/// Returns the error from `function`.
pub(in crate::container) fn with_context<T>(
    function: impl FnOnce(&ContainerClientContext<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let current_dir = env::current_dir().unwrap_or_else(|_| Path::new("/").to_owned());
    function(&ContainerClientContext {
        lookup: &client_variable,
        read: &|path| skep_common::text::read(path).with_context(|| format!("read the file {path}")),
        current_dir: &current_dir,
        terminal_size: terminal_size().unwrap_or_default(),
    })
}

/// Pulls the image if the flag `--pull` requires it. Then creates the container and returns its id.
///
/// # Errors
/// If the image cannot be pulled, or if the daemon refuses the request.
pub(in crate::container) async fn create(
    client: &DockerClient,
    flags: &CreateFlags,
    body: &ContainerBody,
) -> anyhow::Result<String> {
    if let Some(path) = flags.cidfile.as_ref().filter(|path| path.exists()) {
        let path = path.display();
        return Err(usage(format!(
            "failed to create the container: the file {path} of another container exists; remove it, or choose another name"
        )));
    }
    let platform = flags.image.platform.as_deref().unwrap_or_default();
    if flags.image.pull == PullPolicy::Always {
        pull(client, &body.image, platform, flags.image.quiet).await?;
    }
    let name = flags.name.as_deref().unwrap_or_default();
    let request =
        || ApiRequest::post("/containers/create", "").with_non_empty("name", name).with_non_empty("platform", platform);
    let created = client.json::<ContainerCreated>(request().json(&body.as_request())).await;
    let created = match created {
        Err(error) if flags.image.pull == PullPolicy::Missing && is_missing_image(&error) => {
            if !flags.image.quiet {
                print_to_stderr(&format!("Unable to find image '{}' locally", full_name(&body.image)))?;
            }
            pull(client, &body.image, platform, flags.image.quiet).await?;
            client.json(request().json(&body.as_request())).await?
        }
        other => other?,
    };
    for warning in &created.warnings {
        print_to_stderr(&format!("WARNING: {}", sentence(warning)))?;
    }
    if let Some(path) = &flags.cidfile {
        fs::write(path, &created.id).with_context(|| format!("write the id to {}", path.display()))?;
    }
    Ok(created.id)
}

/// Returns whether the error says that the daemon does not have the image.
fn is_missing_image(error: &anyhow::Error) -> bool {
    let message = error.downcast_ref::<DockerError>().map_or("", |error| error.message.as_str());
    status(error) == Some(StatusCode::NOT_FOUND) && message.contains("image")
}

fn full_name(image: &str) -> String {
    parse_reference(image).map_or_else(|_| image.to_owned(), |name| name.to_string())
}

/// Pulls an image. Shows the progress on standard error, because standard output is for the output
/// of the container's program.
async fn pull(client: &DockerClient, image: &str, platform: &str, quiet: bool) -> anyhow::Result<()> {
    let name = parse_reference(image)?;
    let version = name.digest().map_or_else(|| name.tag().to_owned(), ToString::to_string);
    let request = ApiRequest::post("/images/create", "").with("fromImage", &name.repository()).with("tag", &version);
    let credentials = credentials_for(name.registry())?;
    let request = request.with_non_empty("platform", platform).with_credentials(credentials.as_ref());
    show_progress(client.lines(request).await?, (!quiet).then_some(Sink::Err)).await
}
