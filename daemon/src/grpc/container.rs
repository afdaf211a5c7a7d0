//! Lists and describes the containers of this machine, and sends their logs.

use futures_util::StreamExt;
use skep_agent::executor::container::PORTS_LABEL;
use skep_engine::container::{ContainerDetails, ContainerError, ContainerState, Containers};
use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_runtime::container::default_hostname;
use skep_runtime::logs::{LogLine, LogQuery, Stream};
use skep_runtime::{Protocol, PublishedPort};
use tokio_stream::iter;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::ReplyStream;
use super::status::container_status;

/// Maximum number of log lines in one reply. Further lines go into the next reply. Even the longest
/// lines then fit into the 4 MiB that a client accepts by default.
const LINES_MAX: usize = 32;

const NS_PER_MS: u64 = 1_000_000;

/// Returns the running containers, or all containers.
pub(crate) fn list(containers: &Containers, all: bool) -> ReplyStream<pb::Container> {
    let found = containers.list().into_iter().filter(move |details| all || status(details.state) == "running");
    Box::pin(iter(found.map(|details| Ok(container_message(details)))))
}

/// Returns one container.
pub(crate) fn inspect(containers: &Containers, reference: &str) -> Result<pb::Container, Status> {
    find(containers, reference).map(container_message)
}

/// Returns the output of a container.
pub(crate) fn logs(
    containers: &Containers,
    request: &pb::ContainerLogsRequest,
) -> Result<ReplyStream<pb::ContainerLogsReply>, Status> {
    let pb::LogOptions { follow, tail, since, stdout, stderr } = request.options.unwrap_or_default().with_defaults();
    let query = LogQuery { tail: usize::try_from(tail).ok(), since_ms: since, until_ms: 0, follow, stdout, stderr };
    let id = find(containers, &request.r#ref)?.id;
    let items = containers.logs(&id, query).map_err(|error| container_status(&error))?;
    let lines = ReceiverStream::new(items).map(line_message);
    Ok(Box::pin(lines.ready_chunks(LINES_MAX).map(|lines| Ok(pb::ContainerLogsReply { lines }))))
}

/// Finds a container. Also accepts the id of its task.
fn find(containers: &Containers, reference: &str) -> Result<ContainerDetails, Status> {
    let found = match (containers.get(reference), reference.parse::<TaskId>()) {
        (Err(error @ ContainerError::NotFound { .. }), Ok(task)) => {
            containers.get(&task.container_id_prefix()).or(Err(error))
        }
        (found, _) => found,
    };
    found.map_err(|error| container_status(&error))
}

fn line_message(line: LogLine) -> pb::LogLine {
    pb::LogLine {
        at: line.at_ms,
        stderr: line.stream == Stream::Stderr,
        data: line.bytes.into(),
        partial: line.partial,
        ..Default::default()
    }
}

fn container_message(details: ContainerDetails) -> pb::Container {
    let spec = details.config.spec.clone();
    let limits = &spec.resources;
    let ports = if details.ports.is_empty() { &spec.ports } else { &details.ports };
    let ingress = spec.labels.get(PORTS_LABEL).into_iter().flat_map(|text| text.split(','));
    pb::Container {
        status: status(details.state).to_owned(),
        address: details.address.map(|address| address.to_string()).unwrap_or_default(),
        created_at: details.created_ns / NS_PER_MS,
        started_at: details.started_ns / NS_PER_MS,
        finished_at: details.finished_ns / NS_PER_MS,
        ports: ports.iter().map(port_message).chain(ingress.filter_map(ingress_port)).collect(),
        limits: Some(pb::Resources {
            nano_cpus: limits.nano_cpus,
            memory_bytes: limits.memory_bytes,
            pids: limits.pids,
        }),
        hostname: spec.hostname.unwrap_or_else(|| default_hostname(&details.id).to_owned()),
        id: details.id,
        name: details.name,
        image: spec.image,
        image_id: details.image_id,
        command: details.command,
        pid: details.pid,
        exit_code: details.exit_code,
        oom_killed: details.oom_killed,
        error: details.error,
        labels: spec.labels,
        env: spec.env,
        workdir: spec.workdir.unwrap_or_default(),
        user: spec.user.unwrap_or_default(),
        read_only: spec.read_only,
        stop_signal: spec.stop_signal.unwrap_or_default(),
    }
}

/// Returns the status of a container. The API has only three, and its clients rely on that.
fn status(state: ContainerState) -> &'static str {
    match state {
        ContainerState::Created => "created",
        ContainerState::Running | ContainerState::Paused => "running",
        ContainerState::Restarting | ContainerState::Removing | ContainerState::Exited | ContainerState::Dead => {
            "exited"
        }
    }
}

fn port_message(port: &PublishedPort) -> pb::PortConfig {
    let protocol = match port.protocol {
        Protocol::Tcp => pb::Protocol::Tcp,
        Protocol::Udp => pb::Protocol::Udp,
        Protocol::Sctp => pb::Protocol::Sctp,
    };
    pb::PortConfig {
        protocol: protocol.into(),
        target: port.target.into(),
        published: port.published.into(),
        mode: pb::PublishMode::Host.into(),
        bind_address: port.address.map(|address| address.to_string()).unwrap_or_default(),
        local_only: false,
        is_private: port.is_private,
    }
}

/// Reads an ingress port of a task, such as `8080:80/tcp`.
fn ingress_port(text: &str) -> Option<pb::PortConfig> {
    let (ports, protocol) = text.split_once('/')?;
    let (published, target) = ports.split_once(':')?;
    Some(pb::PortConfig {
        protocol: pb::Protocol::from_str_name(&format!("PROTOCOL_{}", protocol.to_uppercase()))?.into(),
        target: target.parse().ok()?,
        published: published.parse().ok()?,
        mode: pb::PublishMode::Ingress.into(),
        ..Default::default()
    })
}
