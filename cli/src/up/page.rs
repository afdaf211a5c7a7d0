//! Checks that each node serves the web page of the example service. Also prints the addresses of
//! the service.

use std::time::Duration;

use anyhow::Context;
use skep_common::terminal::quote;
use skep_proto::pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::plan::UpNode;
use super::steps::{CHECK_INTERVAL, READY_TIME_MAX, RUN_DIR, SERVICE};

/// Number of replicas: enough to show load balancing.
const REPLICAS: u32 = 3;

/// The first port number that `skep up` tries when it publishes the service.
pub(super) const PORT_FIRST: u16 = 8080;

/// Time limit for one request. A successful request takes a millisecond.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

/// Requests the web page from each node, and retries until the node answers. This is faster than
/// waiting for the monitor time of the service, and it also tests the published port.
///
/// # Errors
/// If a node has not answered in time. The error contains the reason of the last failure.
pub(super) async fn wait_for_answers(nodes: &[UpNode], service: &pb::Service) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIME_MAX;
    for node in nodes {
        let at = format!("{}:{}", address(node), port(service));
        loop {
            let Err(error) = request_page(&at).await else { break };
            if Instant::now() > deadline {
                return Err(error).with_context(|| format!("get the page of service {SERVICE} from http://{at}"));
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

async fn request_page(at: &str) -> anyhow::Result<()> {
    let request = async {
        let mut connection = TcpStream::connect(at).await?;
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut begin = [0; 5];
        connection.read_exact(&mut begin).await?;
        anyhow::ensure!(&begin == b"HTTP/", "it does not speak HTTP");
        Ok(())
    };
    timeout(ANSWER_TIME_MAX, request).await?
}

/// Returns the published port of the service.
pub(super) fn port(service: &pb::Service) -> u32 {
    service.ports.first().map_or(PORT_FIRST.into(), |port| port.published)
}

/// Returns the address of a node, as seen from this machine.
pub(super) fn address(node: &UpNode) -> String {
    node.network.as_ref().map_or_else(|| "127.0.0.1".to_owned(), |network| network.address.to_string())
}

/// Prints where the service answers, and what the user can try next. `location` has the flags that
/// `skep down` needs.
pub(super) fn print_addresses(nodes: &[UpNode], service: &pb::Service, how: &str, location: &str) {
    let port = port(service);
    report(&format!("\nThe service {SERVICE} {how} at:"));
    for node in nodes {
        report(&format!("  http://{}:{port}", address(node)));
    }
    let skep = std::env::current_exe().map_or_else(|_| "skep".to_owned(), |path| path.display().to_string());
    report("\nTry next:");
    report(&format!("  curl http://{}:{port}", nodes.first().map(address).unwrap_or_default()));
    let custom = nodes.first().filter(|node| node.run_dir.as_os_str() != RUN_DIR);
    let host = custom.map(|node| format!(" -H {}", quote(&node.host()))).unwrap_or_default();
    for words in
        ["dashboard", "service ls", "service ps hello", "service scale hello=5", "service logs hello", "node ls"]
    {
        report(&format!("  {skep}{host} {words}"));
    }
    report(&format!("  {skep} down{location}"));
    if let Some(node) = nodes.first() {
        report(&format!(
            "\nThe docker command works here, too:\n  export DOCKER_HOST=unix://{}",
            node.docker_socket().display()
        ));
    }
}

pub(super) fn hello_spec(published: u16) -> pb::ServiceSpec {
    let container = pb::ContainerSpec {
        image: "skep/hello".to_owned(),
        // A short time is enough, because the server ends immediately after SIGTERM.
        stop_grace_ms: 2_000,
        ..pb::ContainerSpec::default()
    };
    let port = pb::PortConfig {
        protocol: pb::Protocol::Tcp.into(),
        target: 80,
        published: published.into(),
        mode: pb::PublishMode::Ingress.into(),
        ..Default::default()
    };
    pb::ServiceSpec {
        name: SERVICE.to_owned(),
        task: Some(pb::TaskSpec { container: Some(container), ..pb::TaskSpec::default() }),
        mode: Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: REPLICAS })),
        ports: vec![port],
        ..pb::ServiceSpec::default()
    }
}

/// Prints a line. Ignores a broken pipe, so that a command such as `skep down | head -1` still
/// finishes its cleanup.
pub(super) fn report(line: &str) {
    let _ = skep_client::shared::print(&format!("{line}\n"));
}
