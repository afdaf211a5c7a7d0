//! The `inspect` command: shows objects of any kind.

use anyhow::anyhow;
use clap::{Args, ValueEnum};
use hyper::StatusCode;
use serde_json::Value;
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use tonic::{Code, Status};

use super::connect::{Daemon, resolve_self};
use super::docker::error::status;
use super::list::{InspectFlags, NullFields};
use super::{container, error, image, json, object, volume};

/// Flags of `inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct InspectArguments {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Only look for objects of this type
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    kind: Option<InspectType>,
    /// Display total file sizes if the type is container
    #[arg(short, long)]
    size: bool,
    /// Names or ids of objects
    #[arg(required = true, value_name = "NAME|ID")]
    names: Vec<String>,
}

/// Kinds of objects, in the order in which the command searches them: first the objects on this
/// machine, then the objects of the swarm.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum InspectType {
    Container,
    Image,
    Network,
    Volume,
    Service,
    Node,
    Task,
    Config,
    Secret,
}

/// The kinds of which the swarm has no objects.
const OF_MACHINE: [InspectType; 3] = [InspectType::Container, InspectType::Image, InspectType::Volume];

/// Prints the objects with these names.
///
/// # Errors
/// If a name matches no object. The errors of all names are joined.
pub(crate) async fn run(daemon: &Daemon, flags: &InspectArguments) -> anyhow::Result<()> {
    let found = error::in_turn(flags.names.iter().map(|name| find(daemon, name, flags))).await;
    flags.inspect.show_mixed(found)
}

/// The reason why the lookup for one kind of object found nothing.
#[derive(Debug)]
enum Miss {
    /// No object of this kind has this name or id.
    NotFound,
    /// The lookup could not be performed for this kind of object.
    Unavailable(anyhow::Error),
}

async fn find(daemon: &Daemon, name: &str, flags: &InspectArguments) -> anyhow::Result<(Value, NullFields)> {
    if let Some(kind) = flags.kind {
        return get(daemon, name, kind, flags.size).await;
    }
    let mut unavailable = None;
    let may_ask = |kind: &&InspectType| crate::context::token().is_none() || !OF_MACHINE.contains(kind);
    for kind in InspectType::value_variants().iter().filter(may_ask) {
        match get(daemon, name, *kind, flags.size).await.map_err(miss) {
            Ok(found) => return Ok(found),
            Err(Ok(Miss::NotFound)) => {}
            Err(Ok(Miss::Unavailable(error))) => unavailable = unavailable.or(Some(error)),
            Err(Err(error)) => return Err(error),
        }
    }
    daemon.docker().require_own_machine(&format!("find {name:?}"))?;
    Err(not_found_error(name, unavailable.as_ref()))
}

/// Converts a lookup error to a [`Miss`] if the search can continue with the next kind of object.
/// For example, the search continues if this machine cannot query swarm objects because it is not a
/// manager, is locked, or finds no leader. Returns any other error unchanged.
fn miss(error: anyhow::Error) -> Result<Miss, anyhow::Error> {
    let unavailable = [Code::FailedPrecondition, Code::Unavailable, Code::PermissionDenied, Code::Unimplemented];
    match (error.downcast_ref::<Status>().map(Status::code), status(&error)) {
        (Some(Code::NotFound | Code::InvalidArgument), _) => Ok(Miss::NotFound),
        (_, Some(StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST)) => Ok(Miss::NotFound),
        (Some(code), _) if !unavailable.contains(&code) => Err(error),
        // An error without an HTTP status means that the Docker API is unreachable. The operator
        // may have disabled this API.
        _ => Ok(Miss::Unavailable(error)),
    }
}

/// Returns the error for a name that was not found. If some kinds of objects could not be searched,
/// the message also says why.
fn not_found_error(name: &str, unavailable: Option<&anyhow::Error>) -> anyhow::Error {
    match unavailable {
        None => anyhow!(
            "find {name:?}: there is no container, image, network, volume, service, node, task, config or secret with this name or id"
        ),
        Some(error) => anyhow!(
            "find {name:?}: there is no object with this name or id on this node, and the rest could not be searched: {}",
            error::message(error)
        ),
    }
}

async fn get(daemon: &Daemon, name: &str, kind: InspectType, has_size: bool) -> anyhow::Result<(Value, NullFields)> {
    let docker = daemon.docker();
    if OF_MACHINE.contains(&kind) {
        docker.require_own_machine("search the containers, images and volumes")?;
    }
    let r#ref = name.to_owned();
    let found = match kind {
        InspectType::Container => container::inspect(docker, name, has_size).await?,
        InspectType::Image => image::inspect(docker, name).await?,
        InspectType::Network => crate::network::inspect(docker, name, false).await?,
        InspectType::Volume => volume::inspect(docker, name).await?,
        InspectType::Service => {
            let reply = daemon.control().get_service(pb::RefRequest { r#ref }).await?.into_inner();
            json::service::service(&reply.service.unwrap_or_default())
        }
        InspectType::Node => {
            let r#ref =
                resolve_self(daemon, name).await.map_err(|_| Status::not_found("this machine is not a node"))?;
            json::node::node(daemon.control().get_node(pb::RefRequest { r#ref }).await?.get_ref())
        }
        InspectType::Task => json::task::task(daemon.control().get_task(pb::RefRequest { r#ref }).await?.get_ref()),
        InspectType::Config => json::object::object(&object::get(daemon, ObjectKind::Config, name).await?),
        InspectType::Secret => json::object::object(&object::get(daemon, ObjectKind::Secret, name).await?),
    };
    let is_from_docker = OF_MACHINE.contains(&kind) || kind == InspectType::Network;
    Ok((found, if is_from_docker { NullFields::Keep } else { NullFields::Drop }))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn not_found_error_explains_why_the_swarm_is_unavailable() {
        assert!(not_found_error("web", None).to_string().contains("service, node, task, config or secret"));
        let locked = miss(Status::failed_precondition("this manager is locked: ...").into());
        let Ok(Miss::Unavailable(locked)) = locked else { panic!("{locked:?}") };
        let text = not_found_error("web", Some(&locked)).to_string();
        assert!(
            text.contains("on this node") && text.contains("this manager is locked") && !text.contains("service"),
            "{text}"
        );
        assert_matches!(miss(Status::not_found("").into()), Ok(Miss::NotFound));
        assert!(miss(Status::internal("disk full").into()).is_err());
    }
}
