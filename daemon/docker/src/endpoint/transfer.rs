//! API endpoints that pull, import and push images.

use std::sync::Arc;

use skep_image::ImageConfig;
use skep_image::oci::Platform;
use skep_image::registry::{PullProgress, PullRequest, RegistryError};
use skep_image_reference::ImageReference;
use tokio::sync::watch;
use tokio::time::Duration;

use super::image::{check_platforms, join_name, name_and_config, parse_name};
use super::{Answer, blocking};
use crate::call::{Call, Reply, StreamSender};
use crate::error::HttpError;
use crate::model::{Direction, LayerLines, ProgressLine, PushedLine};

/// Minimum time between two progress reports of a transfer. Clients show the reports on a terminal.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

routes! {
    POST "/images/create" => create,
    POST "/images/{}/push" => push,
}

/// Pulls an image, or imports a root filesystem.
async fn create(call: Call) -> Answer {
    if call.query.optional("fromImage").is_some() { pull(call).await } else { import(call).await }
}

/// Pulls one image. If the client gives no tag and no digest, pulls all tags of the repository.
async fn pull(call: Call) -> Answer {
    let text = join_name(call.query.text("fromImage"), call.query.text("tag"))?;
    let name = parse_name(&text)?;
    let platform = call.query.optional("platform").map(Platform::parse).transpose();
    let platform = platform.map_err(|error| HttpError::invalid(format!("failed to {error}")))?;
    let (registries, credentials) = (call.api.config.images.registries().clone(), call.registry_credentials());
    let has_version = text.rsplit('/').next().is_some_and(|last| last.contains(':'));
    call.progress(|sender| async move {
        let repository = name.repository();
        let (shown, names) = if has_version {
            (name.digest().map_or_else(|| name.familiar(), |digest| format!("{repository}@{digest}")), vec![name])
        } else {
            let names = registries.tags(&name, credentials.as_ref()).await;
            let failed = |source| RegistryError::Pull { image: repository.clone(), source: Arc::new(source) };
            (repository.clone(), names.map_err(failed)?)
        };
        if names.is_empty() {
            return Err(HttpError::not_found(format!("the repository {repository} has no tags")));
        }
        let mut is_new = false;
        for name in names {
            let first = ProgressLine::pulling(name.path(), name.digest().unwrap_or(name.tag()));
            let pull =
                registries.pull(PullRequest { name, platform: platform.clone(), credentials: credentials.clone() });
            let pulled = report(&sender, Direction::Pull, first, pull.progress(), pull.finish()).await?;
            is_new |= pulled.is_new;
            // Ignore send errors: they only mean that the client has disconnected.
            let _ = sender.send_json(&ProgressLine::status(format!("Digest: {}", pulled.digest))).await;
        }
        let result = if is_new { "Downloaded newer image" } else { "Image is up to date" };
        let _ = sender.send_json(&ProgressLine::status(format!("Status: {result} for {shown}"))).await;
        Ok(())
    })
    .await
}

/// Waits until a transfer ends, and reports its progress to the client. Sends the line `first`, and
/// then progress lines for each layer.
async fn report<T>(
    sender: &StreamSender,
    direction: Direction,
    first: ProgressLine,
    mut progress: watch::Receiver<PullProgress>,
    transfer: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, HttpError> {
    let (mut first, mut lines) = (Some(first), LayerLines::new(direction));
    tokio::pin!(transfer);
    loop {
        let result = tokio::select! {
            result = &mut transfer => Some(result?),
            () = changed(&mut progress) => None,
        };
        let snapshot = progress.borrow_and_update().clone();
        for line in first.take().into_iter().chain(lines.next(&snapshot)) {
            // Ignore send errors: if the client disconnects, the response stream drops this future.
            let _ = sender.send_json(&line).await;
        }
        if let Some(result) = result {
            return Ok(result);
        }
    }
}

/// Waits until the progress changes, and then sleeps for [`REPORT_INTERVAL`]. This limits the
/// number of reports to the client.
async fn changed(progress: &mut watch::Receiver<PullProgress>) {
    if progress.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(REPORT_INTERVAL).await;
}

/// Creates an image from the archive in the request body.
async fn import(mut call: Call) -> Answer {
    match call.query.text("fromSrc") {
        "-" => {}
        "" => return Err(HttpError::invalid("one of the parameters fromImage and fromSrc is required")),
        _ => {
            let message = "Skep does not import from a URL; download the archive, and import it with the source -";
            return Err(HttpError::unsupported(message));
        }
    }
    check_import_platform(call.query.text("platform"))?;
    let (name, config) = name_and_config(&call.query, ImageConfig::default())?;
    let (images, mut archive) = (call.api.config.images.clone(), call.archive_body());
    let comment = call.query.text("message").to_owned();
    let image = blocking(move || images.import(&mut archive, &name, config, &comment)).await?;
    Ok(Reply::json(&ProgressLine::status(image.id)))
}

/// Refuses an import for another platform. An imported image always gets the platform of this
/// machine.
fn check_import_platform(text: &str) -> Result<(), HttpError> {
    if Platform::parse(text).is_ok_and(|wanted| wanted.distance(&Platform::of_this_machine()).is_none()) {
        let message = format!("Skep cannot import an image for {text}; import it on a machine with this platform");
        return Err(HttpError::unsupported(message));
    }
    Ok(())
}

/// Pushes one tag of a repository to its registry. If the client gives no tag, pushes all tags.
async fn push(call: Call) -> Answer {
    let repository = parse_name(&call.name)?.repository();
    let images = call.api.config.images.clone();
    let tag = call.query.optional("tag").map(|tag| parse_name(&join_name(&repository, tag)?)).transpose()?;
    let (all, wanted) = (images.clone(), repository.clone());
    let tags = blocking(move || {
        let names = all.list().into_iter().flat_map(|image| image.references);
        let names = names.filter_map(|name| ImageReference::parse(&name).ok());
        let is_wanted = |name: &ImageReference| match &tag {
            Some(tag) => name == tag,
            None => name.repository() == wanted,
        };
        names.filter(is_wanted).collect::<Vec<_>>()
    });
    let tags = tags.await;
    check_platforms(&call, tags.iter().map(ToString::to_string).collect()).await?;
    let credentials = call.registry_credentials();
    call.progress(|sender| async move {
        if tags.is_empty() {
            let message = format!("An image does not exist locally with the tag: {repository}");
            return Err(HttpError::not_found(message));
        }
        for name in tags {
            let (progress, snapshots) = watch::channel(PullProgress::default());
            let text = name.to_string();
            let transfer = images.push(&text, credentials.as_ref(), &progress);
            let first = ProgressLine::status(format!("The push refers to repository [{repository}]"));
            let pushed = report(&sender, Direction::Push, first, snapshots, transfer).await?;
            let (digest, size) = (pushed.digest.to_string(), pushed.size_bytes);
            let tag = name.tag();
            let summary = ProgressLine::status(format!("{tag}: digest: {digest} size: {size}"));
            // Ignore send errors: they only mean that the client has disconnected.
            if let Some(index) = pushed.index {
                let text =
                    format!("Only the image for the platform of this machine was pushed, and not the index {index}");
                let _ = sender.send_json(&ProgressLine::status(text)).await;
            }
            let _ = sender.send_json(&summary).await;
            let _ = sender.send_json(&PushedLine::new(tag, digest, size)).await;
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_for_another_platform_is_refused() {
        check_import_platform("").unwrap();
        check_import_platform(&format!("linux/{}", Platform::of_this_machine().architecture)).unwrap();
        assert!(check_import_platform("linux/s390x").unwrap_err().message.contains("linux/s390x"));
    }
}
