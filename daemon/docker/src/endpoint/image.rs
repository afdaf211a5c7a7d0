//! API endpoints for images.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::json;
use skep_engine::image::{Images, changes};
use skep_image::oci::{CONFIG_TYPES, Platform};
use skep_image::{Image, ImageConfig};
use skep_image_reference::ImageReference;
use skep_proto::pb::ImageScope;

use super::container_create::check_platform;
use super::swarm::image::cluster_digest;
use super::{Answer, blocking};
use crate::call::{Call, Reply, now_ns};
use crate::error::HttpError;
use crate::model::{
    DeletedItem, Distribution, DistributionDescriptor, DistributionPlatform, ErrorLine, ImageFilter, ImageInspect,
    ImageSummary, ImagesPruned, LIST_FILTERS, PRUNE_FILTERS, image_summary,
};
use crate::request::Query;
use crate::status::bad_reference;

routes! {
    GET "/images/json" => list,
    GET "/images/search" => search,
    GET "/images/get" => save,
    POST "/images/load" => load,
    POST "/images/prune" => prune,
    GET "/images/{}/json" => inspect,
    GET "/images/{}/history" => history,
    GET "/images/{}/get" => save,
    POST "/images/{}/tag" => tag,
    DELETE "/images/{}" => remove,
    GET "/distribution/{}/json" => describe_remote,
}

/// Parses an image name.
pub(super) fn parse_name(text: &str) -> Result<ImageReference, HttpError> {
    ImageReference::parse(text).map_err(|_| bad_reference(text))
}

/// Builds an image name from the query parameters `repo` and `tag`. `tag` can also be a digest. If
/// `repository` already contains a tag, that tag is replaced.
pub(super) fn join_name(repository: &str, tag: &str) -> Result<String, HttpError> {
    let name = parse_name(repository)?;
    if tag.is_empty() {
        return Ok(repository.to_owned());
    }
    let separator = if tag.contains(':') { '@' } else { ':' };
    let joined = format!("{}{separator}{tag}", name.repository());
    match ImageReference::parse(&joined) {
        Ok(_) => Ok(joined),
        Err(_) => Err(HttpError::invalid("invalid tag format")),
    }
}

/// Returns the name of a new image, which may be empty, and `config` with the requested changes.
pub(super) fn name_and_config(query: &Query, config: ImageConfig) -> Result<(String, ImageConfig), HttpError> {
    let name = match query.optional("repo") {
        Some(repository) => join_name(repository, query.text("tag"))?,
        None => String::new(),
    };
    let lines: Vec<String> = query.all("changes").flat_map(str::lines).map(str::to_owned).collect();
    let config = changes::apply(config, &lines).map_err(|error| HttpError::invalid(format!("failed to {error}")))?;
    Ok((name, config))
}

/// Returns the platform in the query parameter `platform`, which contains a JSON object.
fn requested_platform(call: &Call) -> Result<Option<Platform>, HttpError> {
    let platform = call.query.optional("platform").map(serde_json::from_str).transpose();
    platform.map_err(|error| HttpError::invalid(format!("failed to parse platform: {error}")))
}

/// Checks that all these images match the requested platform, if the client has requested one.
pub(super) async fn check_platforms(call: &Call, names: Vec<String>) -> Result<(), HttpError> {
    let Some(wanted) = requested_platform(call)? else { return Ok(()) };
    let (images, wanted) = (call.api.config.images.clone(), format!("{}/{}", wanted.os, wanted.architecture));
    blocking(move || names.iter().try_for_each(|name| check_platform(name, &images.get(name)?.image, &wanted))).await
}

/// Returns the number of containers that use each image.
fn container_counts(call: &Call) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for container in call.api.config.containers.list() {
        *counts.entry(container.image_id).or_default() += 1;
    }
    counts
}

fn created_s(images: &Images, name: &str) -> Result<i64, HttpError> {
    Ok(images.get(name)?.image.created_s())
}

async fn list(call: Call) -> Answer {
    let filters = call.query.filters(&LIST_FILTERS)?;
    let (images, counts) = (call.api.config.images.clone(), container_counts(&call));
    let selected = blocking(move || {
        let filter = ImageFilter::new(filters, now_ns(), &|name| created_s(&images, name))?;
        Ok::<_, HttpError>(images.list().into_iter().filter_map(|image| filter.select(image)).collect::<Vec<_>>())
    });
    let summary = |image: Image| {
        let containers = counts.get(&image.id).copied().unwrap_or(0);
        image_summary(call.version, image, containers)
    };
    Ok(Reply::json(&selected.await?.into_iter().map(summary).collect::<Vec<_>>()))
}

async fn inspect(call: Call) -> Answer {
    check_platforms(&call, vec![call.name.clone()]).await?;
    let images = call.api.config.images.clone();
    let details = blocking(move || images.get(&call.name)).await?;
    Ok(Reply::json(&ImageInspect::new(call.version, details)))
}

async fn history(call: Call) -> Answer {
    check_platforms(&call, vec![call.name.clone()]).await?;
    let images = call.api.config.images.clone();
    let steps = blocking(move || images.history(&call.name)).await?;
    Ok(Reply::json(&steps))
}

async fn tag(call: Call) -> Answer {
    let name = join_name(call.query.text("repo"), call.query.text("tag"))?;
    let images = call.api.config.images.clone();
    blocking(move || images.tag(&call.name, &name)).await?;
    Ok(Reply::status(StatusCode::CREATED))
}

async fn remove(call: Call) -> Answer {
    let (images, force) = (call.api.config.images.clone(), call.query.flag("force"));
    let removed = blocking(move || images.remove(&call.name, force)).await?;
    Ok(Reply::json(&removed.into_iter().map(DeletedItem::from).collect::<Vec<_>>()))
}

/// Removes the images that no container uses. Named images are removed only if the client sends the
/// filter `dangling=false`.
async fn prune(call: Call) -> Answer {
    let filters = call.query.filters(&PRUNE_FILTERS)?;
    let images = call.api.config.images.clone();
    let (removed, space_reclaimed) = blocking(move || {
        let filter = ImageFilter::new(filters, now_ns(), &|name| created_s(&images, name))?;
        let all = filter.dangling == Some(false);
        images.prune(all, &|image| !filter.allows(image)).map_err(HttpError::from)
    })
    .await?;
    let space_reclaimed = space_reclaimed + super::blobs::prune(&call).await?;
    let items: Vec<DeletedItem> = removed.into_iter().map(DeletedItem::from).collect();
    let images_deleted = Some(items).filter(|items| !items.is_empty());
    Ok(Reply::json(&ImagesPruned { images_deleted, space_reclaimed }))
}

/// Sends an archive with the requested images. The URL has either one image name in its path, or
/// several in its query.
async fn save(call: Call) -> Answer {
    let names: Vec<String> = if call.name.is_empty() {
        // The `docker` command repeats the parameter `names`. Other clients send it once, with
        // commas between the names.
        call.query.all("names").flat_map(|names| names.split(',')).map(str::to_owned).collect()
    } else {
        vec![call.name.clone()]
    };
    check_platforms(&call, names.clone()).await?;
    let images = call.api.config.images.clone();
    let work = |sender: crate::call::StreamSender| async move {
        let mut output = sender.writer();
        blocking(move || images.save(&names, &mut *output)).await.map_err(Into::into)
    };
    call.archive(work).await
}

/// Loads the images from an archive. As in Docker, the HTTP status is 200 even on failure. The
/// error is sent as a line in the response stream.
async fn load(mut call: Call) -> Answer {
    let platform = requested_platform(&call)?.unwrap_or_else(Platform::of_this_processor);
    let (images, mut archive) = (call.api.config.images.clone(), call.archive_body());
    call.progress(|sender| async move {
        let loaded = match blocking(move || images.load(&mut archive, &platform)).await {
            Ok(loaded) => loaded,
            Err(error) => {
                let message = HttpError::from(error).message;
                tracing::info!(message, "an archive with images was refused");
                // Ignore send errors: they only mean that the client has disconnected.
                let _ = sender.send_json(&ErrorLine::new(&message)).await;
                return Ok(());
            }
        };
        let mut lines = Vec::new();
        for image in &loaded.images {
            lines.extend(image.references.iter().map(|name| format!("Loaded image: {name}\n")));
            if image.references.is_empty() {
                lines.push(format!("Loaded image ID: {}\n", image.id));
            }
        }
        lines.extend(loaded.left_out.iter().map(|reason| format!("Left out: {reason}\n")));
        for stream in lines {
            if sender.send_json(&json!({"stream": stream})).await.is_err() {
                break;
            }
        }
        Ok(())
    })
    .await
}

async fn search(call: Call) -> Answer {
    let filters = call.query.filters(&["stars", "is-official", "is-automated"])?;
    let (official, automated, mut stars) = (filters.flag("is-official")?, filters.flag("is-automated")?, 0_u64);
    for text in filters.values("stars") {
        stars = stars.max(text.parse().map_err(|_| HttpError::invalid(format!("invalid filter 'stars={text}'")))?);
    }
    let asked = call.query.number("limit")?.filter(|limit| *limit != 0).unwrap_or(25);
    let limit = usize::try_from(asked).ok().filter(|limit| *limit <= 100);
    let limit = limit.ok_or_else(|| HttpError::invalid(format!("limit {asked} is outside the range of [1, 100]")))?;
    let (registries, credentials) = (call.api.config.images.registries(), call.registry_credentials());
    let mut found = registries.search(call.query.text("term"), limit, credentials.as_ref()).await?;
    found.retain(|it| {
        it.star_count >= stars && official.is_none_or(|is| is == it.is_official) && automated != Some(true)
    });
    Ok(Reply::json(&found))
}

/// Asks the registry for the digest, the size and the platforms of an image.
async fn describe_remote(call: Call) -> Answer {
    let name = parse_name(&call.name)?;
    if let Some(descriptor) = loaded_descriptor(&call, &name, ImageScope::Published).await {
        return Ok(Reply::json(&Distribution { descriptor, platforms: Vec::new() }));
    }
    let credentials = call.registry_credentials();
    let image = call.api.config.images.registries().describe(&name, credentials.as_ref()).await;
    if image.is_err()
        && let Some(descriptor) = loaded_descriptor(&call, &name, ImageScope::Nodes).await
    {
        // Return an empty platform list, so that the service can run on any node. The `docker`
        // command restricts a service to the listed platforms. But a node with a different platform
        // may have its own local image with this name.
        return Ok(Reply::json(&Distribution { descriptor, platforms: Vec::new() }));
    }
    let image = image?;
    let is_appended = name.digest().is_none() && is_docker_command(&call);
    call.client.described.replace(is_appended.then(|| (image.digest.to_string(), ImageScope::Published)));
    let platforms = image.platforms.into_iter().map(|platform| DistributionPlatform {
        architecture: platform.architecture,
        os: platform.os,
        variant: platform.variant,
    });
    Ok(Reply::json(&Distribution {
        descriptor: DistributionDescriptor {
            media_type: image.media_type,
            digest: image.digest.to_string(),
            size: image.size_bytes,
        },
        platforms: platforms.collect(),
    }))
}

fn is_docker_command(call: &Call) -> bool {
    call.header("user-agent").starts_with("Docker-Client/")
}

/// Returns a descriptor for a local image (an image that was loaded or created, not pulled). The
/// digest in the descriptor is the image id, which is the digest of the image configuration. The
/// `docker` command pins a service to this digest. So if a user loads a new image under the same
/// name and deploys again, the digest changes and the service is updated. In a swarm, the image
/// can also be on another node, or be a manifest that was pushed into the cluster.
///
/// Returns `None` for clients other than the `docker` command, because they may want to know
/// whether the registry has the image.
async fn loaded_descriptor(call: &Call, name: &ImageReference, scope: ImageScope) -> Option<DistributionDescriptor> {
    if name.digest().is_some() || !is_docker_command(call) {
        return None;
    }
    let id = match cluster_digest(call, &name.familiar(), scope).await {
        Some(digest) => skep_image::Digest::parse(&digest).ok()?,
        None if scope == ImageScope::Published => return None,
        // The image of this node may belong to another stack.
        None if call.client.is_limited() && !call.api.config.images.store().is_builtin_name(name) => return None,
        None => call.api.config.images.registries().loaded_id(name).await?,
    };
    call.client.described.replace(Some((id.to_string(), ImageScope::Nodes)));
    let (store, digest) = (call.api.config.images.store().clone(), id.to_string());
    let size = blocking(move || store.config_document(&id)).await.map_or(0, |config| config.bytes().len());
    Some(DistributionDescriptor { media_type: CONFIG_TYPES[0].to_owned(), digest, size })
}

/// Returns the total size of all layers, and all images with their sizes.
pub(super) async fn disk_usage(call: &Call) -> (u64, Vec<ImageSummary>) {
    let (store, version) = (call.api.config.images.store().clone(), call.version);
    let usage = blocking(move || store.usage()).await;
    let images = usage.images.into_iter().map(|usage| {
        image_summary(version, usage.image, usage.containers).with_usage(usage.containers, usage.shared_bytes)
    });
    (usage.layers_bytes, images.collect())
}
