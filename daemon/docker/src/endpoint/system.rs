//! API endpoints about the daemon itself, for example for `docker info`.

use serde_json::json;
use skep_engine::container::ContainerState;
use skep_image::ImageError;
use skep_wire::registry::registry_name;

use super::{Answer, blocking, container_list, image, volume};
use crate::call::{Call, Reply, now_ns, read_machine};
use crate::error::HttpError;
use crate::model::{AuthConfig, DiskUsage, Info, MachineSummary, NodeDiskUsage, ObjectCounts, VersionSummary};
use crate::node::{DaemonSettings, SwarmStatus};
use crate::request::credentials_of;

routes! {
    GET "/_ping" => ping,
    HEAD "/_ping" => ping,
    GET "/version" => version,
    GET "/info" => info,
    GET "/system/df" => disk_usage,
    POST "/auth" => log_in,
}

/// Handles the ping that each client sends first. The client reads the newest supported API version
/// from the response headers.
async fn ping(call: Call) -> Answer {
    let swarm = call.api.config.node.swarm();
    let role = match (swarm.state.name(), swarm.is_manager || call.client.is_limited()) {
        ("active", true) => "active/manager",
        ("active", false) => "active/worker",
        (state, _) => state,
    };
    let reply = Reply::text("OK").with_header("swarm", role).with_header("builder-version", "2");
    Ok(reply.with_header("cache-control", "no-cache, no-store, must-revalidate").with_header("pragma", "no-cache"))
}

async fn version(call: Call) -> Answer {
    if call.client.is_limited() {
        return Ok(Reply::json(&VersionSummary::new(&MachineSummary::default())));
    }
    Ok(Reply::json(&VersionSummary::new(&read_machine(&call.api.config.settings.data_dir))))
}

/// Describes only the node's name and its place in the swarm.
fn limited_info(call: &Call) -> Info {
    let settings = DaemonSettings {
        data_dir: Default::default(),
        registry_mirrors: Vec::new(),
        insecure_registries: Vec::new(),
        ..call.api.config.settings.clone()
    };
    let machine = MachineSummary { now_ns: now_ns(), ..Default::default() };
    let swarm = SwarmStatus { is_manager: true, ..call.api.config.node.swarm() };
    Info::new(call.version, &settings, machine, ObjectCounts::default(), swarm)
}

async fn info(call: Call) -> Answer {
    if call.client.is_limited() {
        return Ok(Reply::json(&limited_info(&call)));
    }
    let config = &call.api.config;
    let containers = config.containers.list();
    let count = |states: &[ContainerState]| containers.iter().filter(|it| states.contains(&it.state)).count();
    let (running, paused) =
        (count(&[ContainerState::Running, ContainerState::Restarting]), count(&[ContainerState::Paused]));
    let images = config.images.clone();
    let counts = ObjectCounts {
        running,
        paused,
        stopped: containers.len() - running - paused,
        images: blocking(move || images.list().len()).await,
        event_listeners: config.events.subscribers(),
    };
    let machine = read_machine(&config.settings.data_dir);
    let info = Info::new(call.version, &config.settings, machine, counts, config.node.swarm());
    let info = info.with_log_driver(config.containers.default_log().shown_driver());
    let runtime = config.containers.runtime();
    let mesh = runtime.mesh().clone();
    let info = info.with_warnings(blocking(move || mesh.network().warnings()).await);
    Ok(Reply::json(&info.with_security(runtime.security_module(), runtime.security_warning())))
}

/// Returns the disk usage of images, containers and volumes, or only of the kinds that the client
/// wants.
async fn disk_usage(call: Call) -> Answer {
    let kinds: Vec<&str> = call.query.all("type").collect();
    if let Some(unknown) = kinds.iter().find(|kind| !["container", "image", "volume", "build-cache"].contains(kind)) {
        return Err(HttpError::invalid(format!("unknown object type: {unknown}")));
    }
    let wants = |kind: &str| kinds.is_empty() || kinds.contains(&kind);
    let mut usage = DiskUsage::default();
    if wants("image") {
        let (layers_size, images) = image::disk_usage(&call).await;
        (usage.layers_size, usage.images) = (layers_size, Some(images));
    }
    if wants("container") {
        usage.containers = Some(container_list::disk_usage(&call).await);
    }
    if wants("volume") {
        usage.volumes = Some(volume::disk_usage(&call).await);
    }
    if wants("build-cache") {
        usage.build_cache = Some(crate::build::cache::disk_usage(&call).await);
    }
    let registry = if wants("image") { super::blobs::disk_usage(&call).await } else { None };
    let archives = if wants("image") { super::blobs::archive_usage(&call).await } else { None };
    usage.layers_size += registry.iter().chain(&archives).map(|blobs| blobs.total_size).sum::<u64>();
    Ok(Reply::json(&NodeDiskUsage { docker: usage, registry, archives }))
}

/// Checks the credentials of `docker login`.
async fn log_in(mut call: Call) -> Answer {
    let auth: AuthConfig = call.json().await?;
    let registry = registry_name(&auth.serveraddress).map_err(ImageError::from)?;
    let credentials = credentials_of(auth);
    let credentials = credentials.ok_or_else(|| HttpError::invalid("a user name and a password are required"))?;
    let token = call.api.config.images.registries().log_in_for_token(&registry, &credentials).await?;
    Ok(Reply::json(&json!({"IdentityToken": token.unwrap_or_default(), "Status": "Login Succeeded"})))
}
