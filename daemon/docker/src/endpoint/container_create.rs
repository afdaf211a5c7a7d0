//! Creates containers.

use std::thread::available_parallelism;

use http::StatusCode;
use skep_engine::container::{BindSource, ContainerConfig, ContainerError, NewContainer};
use skep_image::Image;
use skep_image::oci::Platform;
use skep_network::NetworkDriver;
use skep_runtime::ContainerId;
use skep_runtime::disk::{SHORT_RESPONSE_TIME, check_responds};

use super::network::FoundNetwork;
use super::{Answer, blocking};
use crate::call::{ApiConfig, Call, Reply};
use crate::error::HttpError;
use crate::model::{
    ContainerBody, ContainerCreated, CreateContext, Predefined, StoredRequest, check_name, container_config,
};

routes! {
    POST "/containers/create" => create,
}

async fn create(mut call: Call) -> Answer {
    let body: Option<ContainerBody> = call.json().await?;
    let missing = || HttpError::invalid("config cannot be empty in order to create a container");
    let mut body = body.filter(|body| !body.image.is_empty()).ok_or_else(missing)?;
    let name = call.query.text("name").to_owned();
    check_name(&name)?;
    name_networks(&mut body, &call).await;
    // buildx names a parent for its builders, and its users cannot leave it out.
    let names_parent = !body.host_config.cgroup_parent.is_empty();
    let (api, platform) = (call.api.config.clone(), call.query.text("platform").to_owned());
    let config = blocking(move || translate(&api, body, &platform)).await?;
    let name = name.trim_start_matches('/').to_owned();
    let request = NewContainer { name, config, ..NewContainer::default() };
    let container = call.api.config.containers.create(request).await.map_err(|error| match error {
        ContainerError::Image(_) => HttpError::from(error),
        error => missing_is_invalid(error.into()),
    })?;
    let warnings = [port_warning, label_warning].map(|warning| warning(&call.api.config, &container.config));
    let mut warnings: Vec<String> = warnings.into_iter().flatten().collect();
    warnings.extend(container.config.spec.ports.iter().filter(|port| port.is_private).map(|port| {
        let (published, target) =
            (if port.published == 0 { String::new() } else { port.published.to_string() }, port.target);
        format!(
            "port {target} admits only this machine and private networks; 0.0.0.0:{published}:{target} opens it to all"
        )
    }));
    warnings.extend(
        container.mounts.iter().filter_map(|mount| call.api.config.containers.bind_source_warning(&mount.source)),
    );
    if names_parent {
        warnings
            .push("the parent cgroup has no effect: all containers are below the daemon's --cgroup-parent".to_owned());
    }
    let resources = &container.config.spec.resources;
    if *resources != skep_runtime::Resources::default() {
        let unsupported = call.api.config.containers.runtime().unsupported_limits(resources.clone()).await;
        let warning = |limit| format!("the kernel does not support the setting \"{limit}\", so it has no effect");
        warnings.extend(unsupported.unwrap_or_default().into_iter().map(warning));
    }
    Ok(Reply::json_with(StatusCode::CREATED, &ContainerCreated { id: container.id, warnings }))
}

/// Changes HTTP status 404 to 400. On a 404, `docker run` would assume that the image is missing,
/// hide the error message and pull the image.
fn missing_is_invalid(error: HttpError) -> HttpError {
    if error.status == StatusCode::NOT_FOUND { HttpError::invalid(error.message) } else { error }
}

/// Returns a warning if the container publishes ports, but none of its networks supports that. This
/// is not an error, because the container can be connected to another network later.
fn port_warning(api: &ApiConfig, config: &ContainerConfig) -> Option<String> {
    let requests = config.networks.as_ref().filter(|_| !config.spec.ports.is_empty())?;
    let is_closed = |name: &str| {
        let network = api.containers.networks().get(name);
        network.is_ok_and(|network| network.spec.is_internal || network.spec.driver != NetworkDriver::Bridge)
    };
    let text = "The ports are not published until the container is on a bridge network that is not internal";
    requests.iter().all(|request| is_closed(&request.network)).then(|| text.to_owned())
}

/// Returns a warning if the container has SELinux label options, but this machine does not apply
/// SELinux labels.
fn label_warning(api: &ApiConfig, config: &ContainerConfig) -> Option<String> {
    let has_options = config.spec.selinux.iter().any(|option| option != skep_runtime::security::selinux::DISABLE);
    let text = "This machine gives containers no SELinux labels, so it cannot apply the option label";
    (has_options && api.containers.runtime().security_module() != Some("selinux")).then(|| text.to_owned())
}

/// Translates a request to create a container into the engine's configuration.
fn translate(api: &ApiConfig, mut body: ContainerBody, platform: &str) -> Result<ContainerConfig, HttpError> {
    let image = api.images.get(&body.image)?.image;
    check_platform(&body.image, &image, platform)?;
    if body.host_config.network_mode == "host" && body.hostname.is_empty() && body.host_config.uts_mode != "host" {
        // A container that uses the machine's network also uses the machine's hostname.
        body.hostname.clone_from(&api.settings.hostname);
    }
    let context = CreateContext {
        gateway: api.settings.bridge_address.addr(),
        cpus: available_parallelism().map_or(1, std::num::NonZero::get),
        image: &image.config,
        container_id: &|name| {
            let id = api.containers.get(name)?.id;
            ContainerId::new(id).map_err(|id| HttpError::internal(format!("container {id} has an invalid id")))
        },
        image_layers: &|name| Ok(api.images.get(name)?.image.layers),
        // The start of the container reports a path that does not respond, or why the daemon lacks it.
        path_exists: &|path| match api.containers.bind_source(path) {
            BindSource::Volume(_) if path.exists() => true,
            BindSource::Host(path) | BindSource::Volume(path) => {
                check_responds(&path, SHORT_RESPONSE_TIME).is_err() || path.exists()
            }
            BindSource::Daemon(_) => true,
        },
    };
    let mut config = container_config(&body, &context).map_err(missing_is_invalid)?;
    config.api_data = StoredRequest::new(body, &config, &image.config).text();
    Ok(config)
}

/// Replaces the network ids in a request with network names. An unknown network is left unchanged,
/// and makes the start of the container fail later.
async fn name_networks(body: &mut ContainerBody, call: &Call) {
    for (network, config) in std::mem::take(&mut body.networking_config.endpoints_config) {
        let name = network_name(call, network).await;
        body.networking_config.endpoints_config.insert(name, config);
    }
    body.host_config.network_mode = network_name(call, std::mem::take(&mut body.host_config.network_mode)).await;
}

async fn network_name(call: &Call, text: String) -> String {
    if matches!(text.as_str(), "" | "default") {
        return Predefined::Bridge.name().to_owned();
    }
    let found = FoundNetwork::find(call, &text).await;
    found.map_or(text, |network| network.name().to_owned())
}

/// Checks that an image is built for the requested platform, for example `linux/arm64`. If this
/// check fails, `docker run` pulls the image for that platform.
pub(super) fn check_platform(name: &str, image: &Image, wanted: &str) -> Result<(), HttpError> {
    let mut parts = wanted.split('/');
    let (os, architecture) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let fits = |wanted: &str, found: &str| wanted.is_empty() || found.is_empty() || wanted == found;
    let runs_on = |platform: Platform| {
        let own = Platform { os: image.os.clone(), architecture: image.architecture.clone(), ..platform.clone() };
        platform.distance(&own).is_some()
    };
    if (fits(os, &image.os) && fits(architecture, &image.architecture)) || Platform::parse(wanted).is_ok_and(runs_on) {
        return Ok(());
    }
    Err(HttpError::not_found(format!(
        "image with reference {name} was found but its platform ({}/{}) does not match the specified platform ({wanted})",
        image.os, image.architecture
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_must_have_the_requested_platform() {
        let (os, architecture) = ("linux".to_owned(), "amd64".to_owned());
        let image = Image { os, architecture, ..Image::default() };
        for platform in ["", "linux", "linux/amd64", "linux/amd64/v2", "amd64", "linux/x86_64"] {
            check_platform("busybox", &image, platform).unwrap();
        }
        let error = check_platform("busybox", &image, "linux/arm64").unwrap_err();
        assert_eq!(
            error.message,
            "image with reference busybox was found but its platform (linux/amd64) does not match the specified platform (linux/arm64)"
        );
    }
}
