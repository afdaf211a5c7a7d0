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
use serde_json::Value;
use skep_image::parse_reference;
use skep_proto::pb;

use super::progress::{ImportLog, Imported, with_progress};
use crate::connect::Daemon;
use crate::docker::error::status;
use crate::docker::progress::show_progress;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::message;
use crate::format::units::short_id;
use crate::login::credentials_for;
use crate::migrate::model::{DockerImage, DockerMachine};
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
        log.add(&format!("image {name}"), pull(daemon, name, id).await)?;
    }
    Ok(())
}

async fn find(skep: &DockerClient, name: &str) -> anyhow::Result<Option<Value>> {
    match skep.json(ApiRequest::get("/images/{}/json", name)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => Ok(None),
        answer => answer.map(Some),
    }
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
        // With the image store of containerd, Docker has other ids for the same content.
        let is_same = existing["Id"] == image.id.as_str() || {
            let original: Value = docker.json(&format!("/images/{}/json", escaped(&image.id))).await?;
            original["RootFS"] == existing["RootFS"] && original["Created"] == existing["Created"]
        };
        let other = "Skep has another image with this name; remove it to get Docker's";
        return Ok(if is_same { Imported::Earlier } else { Imported::Not(other.to_owned()) });
    }
    if find(skep, &image.id).await?.is_some() {
        return tag(daemon, &image.id, name).await.map(|()| Imported::Now);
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

/// Pulls the image `NAME@DIGEST`. If that fails, gives `NAME` to the loaded image with the id `id`.
async fn pull(daemon: &Daemon, name: &str, id: &str) -> anyhow::Result<Imported> {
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
    if find(daemon.docker(), short).await?.is_none() && find(daemon.docker(), id).await?.is_some() {
        tag(daemon, id, short).await?;
    }
    let reason = message(&error);
    let cure = format!("use `skep login`, or remove the digest from the Compose file to run this node's {short}");
    Err(anyhow!("{}; {cure}", reason.trim_start_matches("failed to ")))
}
