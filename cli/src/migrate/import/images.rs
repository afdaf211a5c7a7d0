//! Imports images.
//!
//! An archive from Docker lacks the digest of its registry, but most services name their image by this
//! digest. So the import also pulls these images, while a registry in the old swarm still runs.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, anyhow};
use http_body_util::BodyExt;
use hyper::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::shared::{
    ApiRequest, Daemon, DockerClient, credentials_for, message, short_id, show_progress, status,
};
use skep_proto::pb;
use skep_wire::registry::parse_reference;

use super::progress::{ImportLog, Imported, with_progress};
use crate::migrate::model::{DockerImage, DockerMachine, text};
use crate::migrate::source::{DockerSource, escaped};

pub(super) async fn import(
    docker: &DockerSource,
    machine: &DockerMachine,
    daemon: &Daemon,
    log: &mut ImportLog,
) -> anyhow::Result<()> {
    for image in machine.wanted_images() {
        let tags = image.tags();
        for name in if tags.is_empty() { vec![image.id.clone()] } else { tags } {
            let subject = format!("image {}", if name == image.id { short_id(&name) } else { &name });
            log.add(&subject, load(docker, daemon, image, &name, &subject).await)?;
        }
    }
    let pinned = machine.current_containers().into_iter().filter(|container| container.image.contains('@'));
    for (name, id) in pinned.map(|it| (&it.image, &it.image_id)).collect::<BTreeMap<_, _>>() {
        log.add(&format!("image {name}"), pull(docker, daemon, name, id).await)?;
    }
    Ok(())
}

async fn find(skep: &DockerClient, name: &str) -> anyhow::Result<Option<Value>> {
    match skep.json(ApiRequest::get("/images/{}/json", name)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => Ok(None),
        answer => answer.map(Some),
    }
}

async fn inspect(docker: &DockerSource, id: &str) -> anyhow::Result<Value> {
    docker.json(&format!("/images/{}/json", escaped(id))).await
}

/// Returns Skep's id of Docker's image `id`. With the image store of containerd, the two differ.
async fn find_copy(docker: &DockerSource, skep: &DockerClient, id: &str) -> anyhow::Result<Option<String>> {
    if find(skep, id).await?.is_some() {
        return Ok(Some(id.to_owned()));
    }
    // The image of a container may have been removed.
    let Ok(original) = inspect(docker, id).await else { return Ok(None) };
    let created_s = created(&original).map(Timestamp::as_second);
    for listed in skep.json::<Vec<Value>>(ApiRequest::get("/images/json", "").with("all", "1")).await? {
        let id = text(&listed, "/Id");
        if created_s.is_none_or(|seconds| listed["Created"] == seconds)
            && find(skep, id).await?.is_some_and(|copy| has_same_content(&original, &copy))
        {
            return Ok(Some(id.to_owned()));
        }
    }
    Ok(None)
}

fn created(image: &Value) -> Option<Timestamp> {
    text(image, "/Created").parse().ok().filter(|time| *time > Timestamp::UNIX_EPOCH)
}

/// Returns whether two images have the same layers, time and settings.
fn has_same_content(one: &Value, two: &Value) -> bool {
    const SETTINGS: &str = "Env Cmd Entrypoint User WorkingDir Labels Volumes ExposedPorts StopSignal Healthcheck/Test";
    let empty = [Value::Null, json!(""), json!([]), json!({})];
    let agree = |pointer: &str| {
        let [one, two] = [one, two].map(|image| image.pointer(pointer).filter(|value| !empty.contains(value)));
        one == two
    };
    created(one) == created(two)
        && agree("/RootFS/Layers")
        && SETTINGS.split(' ').all(|key| agree(&format!("/Config/{key}")))
}

async fn tag(daemon: &Daemon, id: &str, name: &str) -> anyhow::Result<()> {
    daemon.local().tag_image(pb::TagImageRequest { source: id.to_owned(), target: name.to_owned() }).await?;
    Ok(())
}

/// Copies an image under one of its names, unless Skep has that name.
async fn load(
    docker: &DockerSource,
    daemon: &Daemon,
    image: &DockerImage,
    name: &str,
    subject: &str,
) -> anyhow::Result<Imported> {
    let skep = daemon.docker();
    if let Some(existing) = find(skep, name).await? {
        let is_same =
            existing["Id"] == image.id.as_str() || has_same_content(&inspect(docker, &image.id).await?, &existing);
        let other = "Skep has another image with this name; remove it to get Docker's";
        return Ok(if is_same { Imported::Earlier } else { Imported::Not(other.to_owned()) });
    }
    if let Some(copy) = find_copy(docker, skep, &image.id).await? {
        return if name == image.id {
            Ok(Imported::Earlier)
        } else {
            tag(daemon, &copy, name).await.map(|()| Imported::Now)
        };
    }
    let done = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&done);
    let copy = async {
        let archive = docker.image_archive(name).await?.map_err(io::Error::other).map_frame(move |frame| {
            counter.fetch_add(frame.data_ref().map_or(0, |data| data.len() as u64), Ordering::Relaxed);
            frame
        });
        let request = ApiRequest::post("/images/load", "").body("application/x-tar", archive.boxed_unsync());
        show_progress(skep.lines(request).await?, None).await
    };
    with_progress(subject, image.size, || done.load(Ordering::Relaxed), copy).await.map(|()| Imported::Now)
}

/// Pulls the image `NAME@DIGEST`. If that fails, gives `NAME` to the copy of Docker's image `id`.
async fn pull(docker: &DockerSource, daemon: &Daemon, name: &str, id: &str) -> anyhow::Result<Imported> {
    if find(daemon.docker(), name).await?.is_some() {
        return Ok(Imported::Earlier);
    }
    let pulling = async {
        let credentials = credentials_for(parse_reference(name)?.registry())?;
        let request = pb::PullImageRequest { reference: name.to_owned(), credentials, ..Default::default() };
        let mut replies = daemon.local().pull_image(request).await?.into_inner();
        while replies.message().await?.context("pull it: the daemon has sent no result")?.pulled.is_none() {}
        anyhow::Ok(())
    };
    let Err(error) = pulling.await else { return Ok(Imported::Now) };
    let short = name.split('@').next().unwrap_or(name);
    if find(daemon.docker(), short).await?.is_none() {
        let Some(copy) = find_copy(docker, daemon.docker(), id).await? else { return Err(error) };
        tag(daemon, &copy, short).await?;
    }
    let reason = message(&error);
    let cure = format!("use `skep login`, or remove the digest from the Compose file to run this node's {short}");
    Err(anyhow!("{}; {cure}", reason.trim_start_matches("failed to ")))
}
