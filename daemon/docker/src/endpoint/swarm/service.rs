//! API endpoints for `docker service`.

use http::StatusCode;
use serde_json::{Value, json};
use skep_api::json::service::{service_for_docker, service_status};
use skep_api::json::spec::ServiceBody;
use skep_api::json::{meta_id, or_null};
use skep_engine::container::generated_name;
use skep_image::registry::Credentials;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use tonic::{Code, Status};

use super::daemon::{DaemonConnection, list_reply, object_reply, requested_version};
use super::image::{ImageFindings, pin_images};
use crate::call::{Call, Reply, now_ns};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::model::swarm::filter::{service_filters, wants_service};
use crate::status::{lookup_error, out_of_sequence};

/// Maximum number of attempts to write a spec. An attempt fails if the managers update the service
/// status concurrently. After the last attempt, the client gets a version conflict error.
const TRIES_MAX: u32 = 20;

routes! {
    GET "/services" => list,
    POST "/services/create" => create,
    GET "/services/{}" => inspect,
    DELETE "/services/{}" => remove,
    POST "/services/{}/update" => update,
}

/// Returns the service with this name, id or id prefix.
pub(super) async fn get(daemon: &DaemonConnection, name: &str) -> Result<pb::Service, HttpError> {
    let found = daemon.control().get_service(pb::RefRequest { r#ref: name.to_owned() }).await;
    Ok(found.map_err(lookup_error("service", name))?.into_inner().service.unwrap_or_default())
}

async fn list(call: Call) -> Answer {
    let (filters, has_status) = (service_filters(&call.query)?, call.query.flag("status"));
    let daemon = DaemonConnection::to_manager(&call).await?;
    filters.values("label").for_each(|label| call.client.deploy.begin(label));
    let [id_prefixes, name_prefixes] = ["id", "name"].map(|name| filters.values(name).map(str::to_owned).collect());
    let stack = filters.values("label").find_map(|label| label.strip_prefix(NAMESPACE_LABEL)?.strip_prefix('='));
    let stack = stack.unwrap_or_default().to_owned();
    let request = pb::ListServicesRequest { refs: Vec::new(), id_prefixes, name_prefixes, stack };
    let entries = daemon.control().list_services(request).await?.into_inner();
    list_reply(&call, entries, move |entry| {
        let mut shown = service_for_docker(entry.service.as_ref().filter(|service| wants_service(&filters, service))?);
        if has_status {
            shown["ServiceStatus"] = service_status(&entry);
        }
        Some(shown)
    })
    .await
}

/// Describes a service. A stored spec already contains all default values, except for the rollback
/// settings.
async fn inspect(call: Call) -> Answer {
    // A client that prepares an update does not ask for the defaults.
    let daemon = DaemonConnection::for_reading(&call, call.query.flag("insertDefaults")).await?;
    let stored = get(&daemon, &call.name).await?;
    let mut shown = service_for_docker(&stored);
    if !call.query.flag("insertDefaults") && stored.spec.is_some_and(|spec| spec.rollback.is_none()) {
        shown["Spec"]["RollbackConfig"] = Value::Null;
    }
    object_reply(shown)
}

async fn create(mut call: Call) -> Answer {
    // Start with a generated name, in case the request has none. Its numeric suffix makes a
    // collision very unlikely.
    let mut spec = pb::ServiceSpec { name: generated_name(now_ns(), u32::MAX), ..Default::default() };
    call.json::<ServiceBody>().await?.apply(&mut spec)?;
    let name = spec.name.clone();
    let daemon = DaemonConnection::to_manager(&call).await?;
    let ImageFindings { warnings: mut unpinned, volumes } = pin_images(&call, &daemon, &mut spec, None).await?;
    unpinned.extend(spec.image_volume_warnings(&volumes.paths));
    let has_unmounted_volume = spec.image_traits(&volumes).map(|it| it.has_unmounted_volume);
    let deployed_with = call.client.deploy.add(&spec).map(|sent| pb::DeployedServices { has_unmounted_volume, ..sent });
    let request = pb::CreateServiceRequest {
        spec: Some(Box::new(spec)),
        registry_login: registry_login(&call),
        deployed_with,
        zeros: pb::Zeros::Literal.into(),
    };
    match daemon.control().create_service(request).await.map(tonic::Response::into_inner) {
        Ok(reply) => {
            let created =
                json!({"ID": meta_id(reply.meta.as_ref()), "Warnings": or_null([unpinned, reply.warnings].concat())});
            Ok(Reply::json_with(StatusCode::CREATED, &created))
        }
        Err(status) if status.code() == Code::AlreadyExists && has_service_named(&daemon, &name).await => {
            Err(HttpError::conflict(format!(
                "rpc error: code = AlreadyExists desc = name conflicts with an existing object: service {name} already exists"
            )))
        }
        Err(status) => Err(write_error(status)),
    }
}

async fn has_service_named(daemon: &DaemonConnection, name: &str) -> bool {
    let spec = get(daemon, name).await.ok().and_then(|service| service.spec);
    spec.is_some_and(|spec| spec.name.eq_ignore_ascii_case(name))
}

/// Returns the error for a refused spec. As in Docker, a port conflict counts as invalid input.
fn write_error(status: Status) -> HttpError {
    if status.code() == Code::AlreadyExists { HttpError::invalid(status.message()) } else { status.into() }
}

/// Returns the registry login from the header `X-Registry-Auth`. Without this header, a service
/// keeps its stored login.
fn registry_login(call: &Call) -> Option<pb::RegistryLogin> {
    Some(match call.registry_credentials()? {
        Credentials::Password { username, password } => pb::RegistryLogin { username, password, ..Default::default() },
        Credentials::IdentityToken(identity_token) => pb::RegistryLogin { identity_token, ..Default::default() },
    })
}

/// Updates a service's spec, or rolls back to the previous spec. The conflict check uses the spec
/// version, not the version of the whole service. So a concurrent status change is not a conflict.
async fn update(mut call: Call) -> Answer {
    let body: ServiceBody = call.json().await?;
    let spec_version = requested_version(&call, "service")?;
    let is_rollback = match call.query.text("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => return Err(HttpError::invalid(format!("unrecognized rollback option {other}"))),
    };
    let daemon = DaemonConnection::to_manager(&call).await?;
    let mut stored = get(&daemon, &call.name).await?;
    let (id, mut spec) = (meta_id(stored.meta.as_ref()), stored.spec.take().unwrap_or_default());
    let old = spec.task.clone();
    let mut found = ImageFindings::default();
    if !is_rollback {
        body.apply(&mut spec)?;
        found = pin_images(&call, &daemon, &mut spec, old.as_ref()).await?;
    }
    let deployed_with = call.client.deploy.add(&spec);
    // `docker stack deploy` prints no warning when it creates a service, so its first update has them.
    let is_first = deployed_with.is_some() && spec_version == 1;
    if is_first || old.as_ref().is_none_or(|old| spec.may_have_new_volumes(old)) {
        found.warnings.extend(spec.image_volume_warnings(&found.volumes.paths));
    }
    for _ in 0..TRIES_MAX {
        if stored.spec_version != spec_version {
            break;
        }
        let (r#ref, version) = (id.clone(), stored.meta.map_or(0, |meta| meta.version));
        let written = if is_rollback {
            daemon
                .control()
                .rollback_service(pb::RollbackServiceRequest {
                    r#ref,
                    version,
                    as_in_docker: true,
                    ..Default::default()
                })
                .await
        } else {
            let request = pb::UpdateServiceRequest {
                r#ref,
                version,
                spec: Some(spec.clone()),
                registry_login: registry_login(&call),
                deployed_with: deployed_with.clone(),
                volume_paths: found.volumes.volume_paths(),
                zeros: pb::Zeros::Literal.into(),
            };
            daemon.control().update_service(request).await
        };
        match written {
            Ok(reply) => {
                return Ok(Reply::json(
                    &json!({"Warnings": or_null([found.warnings, reply.into_inner().warnings].concat())}),
                ));
            }
            Err(status) if status.code() == Code::Aborted => stored = get(&daemon, &id).await?,
            Err(status) => return Err(write_error(status)),
        }
    }
    Err(out_of_sequence())
}

async fn remove(call: Call) -> Answer {
    let daemon = DaemonConnection::to_manager(&call).await?;
    let spec = get(&daemon, &call.name).await.ok().and_then(|service| service.spec);
    let removed = daemon.control().remove_service(pb::RefRequest { r#ref: call.name.clone() }).await;
    removed.map_err(lookup_error("service", &call.name))?;
    if let Some(spec) = spec {
        call.client.deploy.prune(&spec);
    }
    Ok(Reply::status(StatusCode::OK))
}
