//! The lists of volumes, networks, images, configs, secrets, events and audit records.

use std::collections::BTreeSet;

use maud::{Html, ToHtml, html};
use skep_proto::pb::object_spec::Content;
use skep_proto::pb::{self, AuditKind, ChangeAction, ChangeKind, ObjectKind};
use tonic::Status;

use super::backups::{last_snapshot, standby};
use crate::html::{
    Badge, Paging, ROWS_MAX, Tone, badge, clock, commas, link, missing, shorten, size, table, time, url,
};
use crate::layout::WebPage;
use crate::summary::{ServiceSummary, id_text, word};
use crate::view::ClusterView;

const VOLUME_COLUMNS: [&str; 6] = ["Volume", "Node", "State", "Used by", "Last snapshot", "Standby"];

pub(super) async fn volumes(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let volumes = view.volumes().await?;
    let backups = view.volume_backups().await.unwrap_or_default();
    let found = volumes.iter().filter(|volume| {
        view.query.matches(&[&volume.name, &volume.node_name, &volume.state, &volume.users.join(" ")])
    });
    Ok(WebPage::new("Volumes", view.query.listing(VOLUME_COLUMNS, found, |volume| volume_row(volume, &backups))))
}

/// Shows the volumes of these services, if they have any.
pub(super) async fn volumes_of(view: &ClusterView<'_>, services: &[ServiceSummary]) -> Html {
    let has_volume =
        |service: &&ServiceSummary| service.container.mounts.iter().any(|mount| mount.kind() == pb::MountKind::Volume);
    let names: BTreeSet<&String> = services.iter().filter(has_volume).map(|service| &service.spec.name).collect();
    if names.is_empty() {
        return Html::default();
    }
    let volumes = view.volumes().await;
    let backups = view.volume_backups().await.unwrap_or_default();
    let used: Vec<_> =
        volumes.iter().flatten().filter(|volume| volume.users.iter().any(|user| names.contains(user))).collect();
    html! {
        h2 { "Volumes" }
        @if let Err(status) = &volumes { (missing(status)) }
        @else { (table(VOLUME_COLUMNS, used.iter().copied().take(ROWS_MAX as usize).map(|it| volume_row(it, &backups)))) }
        @if used.len() > ROWS_MAX as usize { a href="/ui/volumes" { "All volumes" } }
    }
}

fn volume_row(volume: &pb::ClusterVolume, backups: &[pb::VolumeBackup]) -> [Html; 6] {
    let node = html! { a href=(url("nodes", &id_text(&volume.node))) { (volume.node_name) } };
    [
        volume.name.to_html(),
        node,
        volume.state.to_html(),
        commas(volume.users.iter().map(|user| link("services", user))),
        last_snapshot(volume, backups),
        standby(volume, backups),
    ]
}

fn users(services: &[ServiceSummary], uses: impl Fn(&ServiceSummary) -> bool) -> Html {
    commas(services.iter().filter(|service| uses(service)).map(|service| link("services", &service.spec.name)))
}

fn uses_object(service: &ServiceSummary, meta: &pb::Meta, spec: &pb::ObjectSpec) -> bool {
    let is_ingress = matches!(&spec.content, Some(Content::Network(network)) if network.ingress);
    let mut files = service.container.secrets.iter().chain(&service.container.configs);
    (is_ingress && service.ports.iter().any(|port| port.mode() == pb::PublishMode::Ingress))
        || files.any(|file| file.id == meta.id)
        || service.networks().any(|network| network == id_text(&meta.id))
}

pub(super) async fn objects(view: &ClusterView<'_>, title: &str, kind: ObjectKind) -> Result<WebPage, Status> {
    let (objects, services) = tokio::try_join!(view.objects(kind), view.services())?;
    let found = objects.iter().filter(|(meta, spec)| {
        let mut named = services.iter().filter(|service| view.query.matches(&[&service.spec.name]));
        view.query.matches(&[&spec.name]) || named.any(|service| uses_object(service, meta, spec))
    });
    let body = view.query.listing(["Name", "Subnets", "Options", "Used by", "Created"], found, |(meta, spec)| {
        let network =
            if let Some(Content::Network(network)) = &spec.content { network } else { &pb::NetworkContent::default() };
        let flags = [("ingress", network.ingress), ("internal", network.internal), ("attachable", network.attachable)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned());
        let options = network.options.iter().map(|(name, value)| shorten(format!("{name} {value}").trim()));
        let users = users(&services, |service| uses_object(service, meta, spec));
        [
            spec.name.to_html(),
            commas(network.subnets.iter().map(|subnet| &subnet.cidr)),
            commas(flags.chain(options)),
            users,
            time(meta.created_at),
        ]
    });
    Ok(WebPage::new(title, body))
}

/// Lists the images that the cluster stores, and the other images of services.
pub(super) async fn images(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let (stored, services) = tokio::try_join!(view.images(), view.services())?;
    let mut rows = Vec::new();
    for entry in stored {
        let image = entry.image.unwrap_or_default();
        let (parts, tags) = (image.parts.unwrap_or_default(), Vec::from_iter(image.tags.into_keys()).join(", "));
        let name = format!("{}:{tags}", image.repository).trim_end_matches(':').to_owned();
        let place = if entry.nodes.is_empty() { "only nodes that are down".to_owned() } else { entry.nodes.join(", ") };
        rows.push(ImageRow {
            name,
            bytes: Some(parts.blobs.values().sum()),
            digests: [parts.digest, parts.image_id],
            place,
        });
    }
    for service in &services {
        if !rows.iter().any(|row| row.is_used_by(service)) {
            let digest = digest_of(service).to_owned();
            let is_id = digest == service.container.image_digest;
            let digests = if is_id { [String::new(), digest] } else { [digest, String::new()] };
            rows.push(ImageRow { name: service.image().to_owned(), digests, bytes: None, place: String::new() });
        }
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    let found = rows.iter().filter(|row| view.query.matches(&[&row.name, &row.digests[0], &row.digests[1]]));
    // Only the list of stored images tells which of the two a spec contains.
    let id = if view.role() < pb::ApiRole::Deployer { "Image id (digest if pushed)" } else { "Image id" };
    let body = view.query.listing(["Image", "Digest", id, "Size", "Stored on", "Used by"], found, |row| {
        let [digest, id] = row.digests.each_ref().map(|digest| {
            html! { @if let Some((_, digits)) = digest.split_once(':') { code { (format!("{digits:.12}")) } } }
        });
        [
            shorten(&row.name).to_html(),
            digest,
            id,
            commas(row.bytes.map(size)),
            row.place.to_html(),
            users(&services, |service| row.is_used_by(service)),
        ]
    });
    Ok(WebPage::new("Images", body))
}

struct ImageRow {
    name: String,
    /// The digest of the manifest, and the image id. A spec can contain either one.
    digests: [String; 2],
    bytes: Option<u64>,
    place: String,
}

impl ImageRow {
    fn is_used_by(&self, service: &ServiceSummary) -> bool {
        match digest_of(service) {
            "" => self.name == service.image(),
            digest => self.digests.iter().any(|own| own == digest),
        }
    }
}

fn digest_of(service: &ServiceSummary) -> &str {
    service.container.image_digest.rsplit('@').next().unwrap_or_default()
}

pub(super) async fn events(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let events = view.events().await?;
    let found = events
        .iter()
        .rev()
        .filter(|event| view.query.matches(&[&event.name, &event.detail, &word(event.kind()), &word(event.action())]));
    let body = view.query.listing(["Name", "Kind", "Action", "Details", "Time"], found, |event| {
        let name = match event.kind() {
            _ if event.action() == ChangeAction::Remove => event.name.to_html(),
            ChangeKind::Service => link("services", &event.name),
            ChangeKind::Stack => link("stacks", &event.name),
            ChangeKind::Node => html! { a href=(url("nodes", &event.id)) { (event.name) } },
            _ => event.name.to_html(),
        };
        [
            name,
            word(event.kind()).to_html(),
            word(event.action()).to_html(),
            shorten(&event.detail).to_html(),
            clock(event.at, true),
        ]
    });
    Ok(WebPage::new("Events", body))
}

pub(super) async fn audit(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let records = view.audit().await?;
    let found = records.iter().rev().filter(|record| {
        view.query.matches(&[
            &record.actor,
            &record.action,
            &record.object,
            &record.detail,
            &record.node,
            &record.peer,
            &word(record.kind()),
        ])
    });
    let listing = view.query.listing(["Action", "Object", "Who", "Details", "Time"], found, |record| {
        let action =
            html! { (record.action) @if record.kind() == AuditKind::Refusal { " " (badge(Badge(Tone::Warning, "Refusal"))) } };
        let who =
            html! { (record.actor) " " small { @if record.peer.is_empty() { (record.node) } @else { (record.peer) } } };
        let detail =
            html! { p { (shorten(&record.detail)) @if record.repeats > 0 { " (and " (record.repeats) " more)" } } };
        [action, record.object.to_html(), who, detail, clock(record.at, true)]
    });
    Ok(WebPage::new("Audit log", html! { (listing) p.muted { code { "skep audit" } " also finds older records." } }))
}
