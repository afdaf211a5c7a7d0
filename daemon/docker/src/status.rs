//! Maps engine errors and manager errors to HTTP statuses and messages.
//!
//! This file uses Docker's exact error message wherever one exists, because Docker's clients search
//! the messages for certain words. For example, `docker run` pulls the image if it sees "No such
//! image", and exits with code 127 if it sees "executable file not found". All other errors keep
//! the engine's message.

use std::error::Error;

use http::StatusCode;
use skep_api::json::fields::BodyError;
use skep_engine::container::ContainerError;
use skep_engine::image::conflict_text;
use skep_engine::network::NetworksError;
use skep_engine::volume::VolumeError;
use skep_image::ImageError;
use skep_image::registry::{RegistryError, SearchError};
use skep_image_reference::{ImageReference, is_hex};
use skep_network::NetworkError;
use skep_proto::chain::chain;
use skep_proto::reason::Reason;
use skep_runtime::RuntimeError;
use skep_runtime::files::FilesError;
use tonic::{Code, Status};

use crate::error::HttpError;

/// The prefix of Docker's message for a program that cannot be executed. The cause of the failure
/// is appended.
const CANNOT_EXECUTE: &str = "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create failed: unable to start container process";

/// Converts an error that has no equivalent message in Docker.
fn other(status: StatusCode, error: &(dyn Error + 'static)) -> HttpError {
    HttpError::new(status, format!("failed to {}", chain(error)))
}

impl From<ContainerError> for HttpError {
    fn from(error: ContainerError) -> Self {
        match &error {
            ContainerError::NotFound { reference } => Self::not_found(format!("No such container: {reference}")),
            ContainerError::Ambiguous { reference } => {
                Self::invalid(format!("multiple IDs found with provided prefix: {reference}"))
            }
            ContainerError::NameInUse { name, id } => Self::conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". You have to remove (or rename) that container to be able to reuse that name."
            )),
            ContainerError::Invalid { reason } => Self::invalid(reason),
            ContainerError::NotRunning { id, .. } => Self::conflict(format!("container {id} is not running")),
            ContainerError::Paused { action: "start", .. } => {
                Self::conflict("cannot start a paused container, try unpause instead")
            }
            ContainerError::Paused { action: "pause", id } => {
                Self::conflict(format!("Container {id} is already paused"))
            }
            ContainerError::Paused { action, id } => {
                Self::conflict(format!("Container {id} is paused, unpause the container before {action}"))
            }
            ContainerError::NotPaused { id } => Self::internal(format!("Container {id} is not paused")),
            ContainerError::MustStop { id, state: "paused" } => Self::conflict(format!(
                "cannot remove container \"{id}\": container is paused and must be unpaused first"
            )),
            ContainerError::MustStop { id, state } => Self::conflict(format!(
                "cannot remove container \"{id}\": container is {state}: stop the container before removing or force remove"
            )),
            ContainerError::Removing { action: "remove", id } => {
                Self::conflict(format!("removal of container {id} is already in progress"))
            }
            ContainerError::Removing { id, .. } => {
                Self::conflict(format!("container {id} is marked for removal and cannot be used"))
            }
            ContainerError::Task { .. } => other(StatusCode::CONFLICT, &error),
            ContainerError::NoExec { id } => Self::not_found(format!("No such exec instance: {id}")),
            ContainerError::ExecStarted { id } => Self::conflict(format!("Error: Exec command {id} has already run")),
            ContainerError::NoLog { .. } => Self::unsupported("configured logging driver does not support reading"),
            ContainerError::Runtime(source) => runtime_error(source),
            ContainerError::Image(source) => image_error(source),
            ContainerError::Volume(source) => volume_error(source),
            ContainerError::Network(source @ NetworksError::NotFound { .. }) => {
                network_error(source).within("failed to set up container networking")
            }
            ContainerError::Network(source) => network_error(source),
            ContainerError::Files(source) => files_error(source),
            _ => other(StatusCode::INTERNAL_SERVER_ERROR, &error),
        }
    }
}

fn files_error(error: &FilesError) -> HttpError {
    match error {
        FilesError::Output { .. } | FilesError::Root { .. } | FilesError::File { .. } => {
            other(StatusCode::INTERNAL_SERVER_ERROR, error)
        }
        FilesError::NotFound { .. } => other(StatusCode::NOT_FOUND, error),
        _ => other(StatusCode::BAD_REQUEST, error),
    }
}

/// Returns the HTTP error for a failed file operation in the container `name`. As in Docker, the
/// message contains the file path and the container name.
pub(crate) fn path_error(error: ContainerError, name: &str) -> HttpError {
    match error {
        ContainerError::Files(FilesError::NotFound { path }) => {
            HttpError::not_found(format!("Could not find the file {path} in container {name}"))
        }
        error => error.into(),
    }
}

fn runtime_error(error: &RuntimeError) -> HttpError {
    match error {
        RuntimeError::NotFound { id } => HttpError::not_found(format!("No such container: {id}")),
        RuntimeError::WrongState { id, .. } => HttpError::conflict(format!("container {id} is not running")),
        RuntimeError::NoCommand { .. } => HttpError::invalid("no command specified"),
        RuntimeError::Execute { reason, .. } => HttpError::invalid(format!("{CANNOT_EXECUTE}: {reason}")),
        RuntimeError::UnknownSignal { name } => HttpError::invalid(format!("invalid signal: {name}")),
        RuntimeError::Exists { .. } => other(StatusCode::CONFLICT, error),
        RuntimeError::Network(NetworkError::Conflict { .. } | NetworkError::AddressInUse { .. }) => {
            other(StatusCode::FORBIDDEN, error)
        }
        RuntimeError::Capability { .. }
        | RuntimeError::NoController { .. }
        | RuntimeError::InvalidLimit { .. }
        | RuntimeError::Log { .. }
        | RuntimeError::Option(_) => other(StatusCode::BAD_REQUEST, error),
        RuntimeError::Image(source) => image_error(source),
        RuntimeError::Network(NetworkError::PortInUse { port, .. }) => HttpError::internal(format!(
            "failed to set up container networking: Bind for 0.0.0.0:{port} failed: port is already allocated"
        )),
        _ => other(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

impl From<ImageError> for HttpError {
    fn from(error: ImageError) -> Self {
        image_error(&error)
    }
}

fn image_error(error: &ImageError) -> HttpError {
    if let Some(text) = conflict_text(error) {
        return HttpError::conflict(text);
    }
    match error {
        ImageError::NotFound { reference } => match ImageReference::parse(reference) {
            Ok(name) => HttpError::not_found(format!("No such image: {name}")),
            Err(_) if is_hex(reference) => HttpError::not_found(format!("No such image: {reference}")),
            Err(_) => bad_reference(reference),
        },
        ImageError::Ambiguous { prefix, .. } => {
            HttpError::invalid(format!("multiple IDs found with provided prefix: {prefix}"))
        }
        ImageError::BadReference { reference, .. } => bad_reference(reference),
        ImageError::MissingLayer { .. }
        | ImageError::NoSpace { .. }
        | ImageError::Disk { .. }
        | ImageError::Index { .. } => other(StatusCode::INTERNAL_SERVER_ERROR, error),
        // All other errors mean that the data in the archive or from the registry are invalid.
        _ => other(StatusCode::BAD_REQUEST, error),
    }
}

/// Returns the HTTP error for an invalid image name.
pub(crate) fn bad_reference(text: &str) -> HttpError {
    let has_only_wrong_case =
        ImageReference::parse(text).is_err() && ImageReference::parse(&text.to_ascii_lowercase()).is_ok();
    if !has_only_wrong_case {
        return HttpError::invalid("invalid reference format");
    }
    let name = text.split(['@']).next().unwrap_or_default();
    let name = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);
    let library = if name.contains('/') { "" } else { "library/" };
    HttpError::invalid(format!("invalid reference format: repository name ({library}{name}) must be lowercase"))
}

impl From<NetworksError> for HttpError {
    fn from(error: NetworksError) -> Self {
        network_error(&error)
    }
}

fn network_error(error: &NetworksError) -> HttpError {
    match error {
        NetworksError::NotFound { reference } => HttpError::not_found(format!("network {reference} not found")),
        NetworksError::NameInUse { name } => HttpError::conflict(format!("network with name {name} already exists")),
        NetworksError::NoDriver { driver } => HttpError::not_found(format!("plugin {driver:?} not found")),
        NetworksError::Overlap { subnet, other } => HttpError::forbidden(format!(
            "invalid pool request: Pool overlaps with other one on this address space: {subnet} overlaps with {other}"
        )),
        NetworksError::InUse { name, users } => HttpError::forbidden(format!(
            "error while removing network: network {name} has active endpoints ({})",
            users.join(", ")
        )),
        NetworksError::Connected { container, name } => {
            HttpError::forbidden(format!("endpoint with name {container} already exists in network {name}"))
        }
        NetworksError::NotConnected { container, name } => {
            HttpError::internal(format!("container {container} is not connected to network {name}"))
        }
        NetworksError::Cluster { .. } => other(StatusCode::FORBIDDEN, error),
        NetworksError::Ambiguous { .. }
        | NetworksError::Invalid { .. }
        | NetworksError::PoolExhausted
        | NetworksError::Runtime(NetworkError::Invalid { .. }) => other(StatusCode::BAD_REQUEST, error),
        _ => other(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

impl From<VolumeError> for HttpError {
    fn from(error: VolumeError) -> Self {
        volume_error(&error)
    }
}

fn volume_error(error: &VolumeError) -> HttpError {
    match error {
        VolumeError::NotFound { name } => HttpError::not_found(format!("get {name}: no such volume")),
        VolumeError::InvalidName { name } if name.chars().count() < 2 => HttpError::invalid(format!(
            "create {name}: volume name is too short, names should be at least two alphanumeric characters"
        )),
        VolumeError::InvalidName { name } => HttpError::invalid(format!(
            "create {name}: {name:?} includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        )),
        VolumeError::NoDriver { name, driver } => HttpError::not_found(format!(
            "create {name}: error looking up volume plugin {driver}: plugin {driver:?} not found"
        )),
        VolumeError::InvalidOptions { name, reason } => HttpError::invalid(format!("create {name}: {reason}")),
        VolumeError::Exists { .. }
        | VolumeError::Old { .. }
        | VolumeError::Bound { .. }
        | VolumeError::Leaving { .. }
        | VolumeError::Placeholder { .. }
        | VolumeError::Immovable { .. }
        | VolumeError::Arriving { .. } => other(StatusCode::CONFLICT, error),
        VolumeError::InUse { name, users } => {
            HttpError::conflict(format!("remove {name}: volume is in use - [{}]", users.join(", ")))
        }
        _ => other(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

impl From<RegistryError> for HttpError {
    fn from(error: RegistryError) -> Self {
        registry_error(&error)
    }
}

fn registry_error(error: &RegistryError) -> HttpError {
    match error {
        RegistryError::Pull { image, source } => match &**source {
            RegistryError::NotFound { .. } => {
                HttpError::not_found(format!("manifest for {image} not found: manifest unknown: manifest unknown"))
            }
            // Take the HTTP status from the inner error, but the message from the outer error. Only
            // the outer message names the failed operation.
            RegistryError::Search(_) => other(registry_error(source).status, error),
            source => registry_error(source),
        },
        RegistryError::Push { source, .. } => registry_error(source),
        RegistryError::PushDenied { .. } => other(StatusCode::FORBIDDEN, error),
        RegistryError::NotFound { .. } => HttpError::not_found("manifest unknown: manifest unknown"),
        RegistryError::Denied { repository, detail, .. } => HttpError::not_found(format!(
            "pull access denied for {repository}, repository does not exist or may require 'docker login'{detail}"
        )),
        RegistryError::BadCredentials { server, detail } => HttpError::new(
            StatusCode::UNAUTHORIZED,
            format!("Get \"https://{server}/v2/\": unauthorized: incorrect username or password{detail}"),
        ),
        RegistryError::TooManyRequests { .. } => other(StatusCode::TOO_MANY_REQUESTS, error),
        RegistryError::Search(SearchError::NoPlatform { .. }) => other(StatusCode::NOT_FOUND, error),
        RegistryError::Image(source) => image_error(source),
        _ => other(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

impl From<BodyError> for HttpError {
    fn from(error: BodyError) -> Self {
        Self::invalid(error.message)
    }
}

impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            _ if Reason::of(&status) == Some(Reason::NotAManager) => StatusCode::SERVICE_UNAVAILABLE,
            Code::Aborted => return out_of_sequence(),
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, status.message())
    }
}

/// Returns the error for an update that is based on a stale version of an object. Clients recognize
/// this error by its text, and may retry.
pub(crate) fn out_of_sequence() -> HttpError {
    HttpError::internal("rpc error: code = Unknown desc = update out of sequence")
}

/// Returns a function that converts a failed swarm object lookup to an HTTP error.
pub(crate) fn lookup_error(kind: &str, name: &str) -> impl FnOnce(Status) -> HttpError {
    move |status| match status.code() {
        Code::NotFound => HttpError::not_found(format!("{kind} {name} not found")),
        _ => status.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_runtime::container::ContainerId;

    use super::*;

    const ID: &str = "a930a8f3e7adf3514d22227339237f94821f30a9af8f0f6fabbd58c531c4b2e6";

    fn check(error: impl Into<HttpError>, status: u16, message: &str) {
        let error = error.into();
        assert_eq!((error.status.as_u16(), error.message.as_str()), (status, message));
    }

    #[test]
    fn container_errors_have_the_same_text_as_in_docker() {
        let id = || ID.to_owned();
        check(ContainerError::NotFound { reference: "x".into() }, 404, "No such container: x");
        check(ContainerError::NotRunning { action: "pause", id: id() }, 409, &format!("container {ID} is not running"));
        check(
            ContainerError::MustStop { id: "c1".into(), state: "running" },
            409,
            "cannot remove container \"c1\": container is running: stop the container before removing or force remove",
        );
        let reason = "exec: \"nosuch\": executable file not found in $PATH".to_owned();
        let execute = RuntimeError::Execute { id: ContainerId::new("a").unwrap(), reason, code: 127 };
        check(
            ContainerError::Runtime(execute),
            400,
            "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create failed: unable to start container process: exec: \"nosuch\": executable file not found in $PATH",
        );
    }

    #[test]
    fn image_errors_have_the_same_text_as_in_docker() {
        let missing = |reference: &str| ImageError::NotFound { reference: reference.into() };
        check(missing("nope"), 404, "No such image: nope:latest");
        check(missing("sha256:12"), 404, "No such image: sha256:12");
        check(missing(ID), 404, &format!("No such image: {ID}"));
        check(missing(" "), 400, "invalid reference format");
        check(ContainerError::Image(missing("a/b:1")), 404, "No such image: a/b:1");
        for (text, expected) in [
            ("UPPER", "invalid reference format: repository name (library/UPPER) must be lowercase"),
            ("x.io:5/a/Bc:1", "invalid reference format: repository name (x.io:5/a/Bc) must be lowercase"),
            (" ", "invalid reference format"),
            ("busybox@sha256:12", "invalid reference format"),
        ] {
            assert_eq!(bad_reference(text).message, expected);
        }
    }

    #[test]
    fn volume_errors_have_the_same_text_as_in_docker() {
        let name = || "evol".to_owned();
        check(VolumeError::NotFound { name: name() }, 404, "get evol: no such volume");
        let users = vec![ID.to_owned()];
        check(VolumeError::InUse { name: name(), users }, 409, &format!("remove evol: volume is in use - [{ID}]"));
        check(
            VolumeError::NoDriver { name: name(), driver: "nope".into() },
            404,
            "create evol: error looking up volume plugin nope: plugin \"nope\" not found",
        );
        check(
            VolumeError::InvalidName { name: "a/b".into() },
            400,
            "create a/b: \"a/b\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path",
        );
    }

    #[test]
    fn skep_specific_errors_contain_all_their_causes() {
        let source = std::io::Error::other("disk is gone");
        let error = VolumeError::File(skep_common::disk::FileError { action: "create", path: "/x".into(), source });
        check(error, 500, "failed to create /x: disk is gone");
        let unreachable = RegistryError::Unreachable { server: "x".into(), reason: "refused".into() };
        let pull = RegistryError::Pull { image: "x/y:1".into(), source: Arc::new(unreachable) };
        check(pull, 500, "failed to reach x: refused");
        let other = SearchError::NoPlatform {
            wanted: skep_image::oci::Platform::parse("linux/arm").unwrap(),
            present: "b".into(),
        };
        let pull = RegistryError::Pull { image: "y:1".into(), source: Arc::new(other.into()) };
        let text =
            "failed to pull y:1: it does not exist for linux/arm, only for b; choose another one with --platform";
        check(pull, 404, text);
        let missing = RegistryError::NotFound { server: "x".into(), what: "y:1".into(), detail: String::new() };
        let pull = RegistryError::Pull { image: "x/y:1".into(), source: Arc::new(missing) };
        check(pull, 404, "manifest for x/y:1 not found: manifest unknown: manifest unknown");
    }
}
