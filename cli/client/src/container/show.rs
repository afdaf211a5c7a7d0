//! The commands `port`, `top` and `logs`, which show information about one container.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow};
use clap::Args;
use skep_common::terminal::escape_line;
use skep_wire::bodies::{ContainerInspect, PortBinding, ProcessTable};

use crate::connect::Daemon;
use crate::docker::output::print_body;
use crate::docker::{ApiRequest, DockerClient};
use crate::flags::since::since as parse_time;
use crate::format::table::align_wide;
use crate::log::LogFlags;
use crate::output::{now, print, zone};
use crate::service::logs::{ServiceLogStyle, print_logs};

/// Flags of `port`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PortFlags {
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Port in the container
    #[arg(value_name = "PRIVATE_PORT[/PROTO]")]
    port: Option<String>,
}

/// Flags of `top`.
#[derive(Args, Clone, Debug)]
#[command(override_usage = "skep top CONTAINER [ps OPTIONS]")]
pub(crate) struct TopFlags {
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Options of `ps`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PS_OPTIONS")]
    options: Vec<String>,
}

/// Flags of `logs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ContainerLogsFlags {
    #[command(flatten)]
    log: LogFlags,
    /// Show logs before a time (same formats as --since)
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show extra details provided to logs
    #[arg(long)]
    details: bool,
    /// Name or id of the container, or SERVICE.SLOT for a task on any node
    #[arg(value_name = "CONTAINER")]
    pub(super) container: String,
}

/// Prints the log of a task or a service as the managers send it.
///
/// # Errors
/// If there is no such task or service, or if the stream breaks.
pub(super) async fn service_logs(daemon: &Daemon, flags: &ContainerLogsFlags) -> anyhow::Result<()> {
    let until = flags.until.as_deref().map(|text| parse_time(text, now(), &zone())).transpose()?;
    let style = ServiceLogStyle::plain(flags.log.clone(), until);
    print_logs(daemon, &style, std::slice::from_ref(&flags.container)).await
}

/// The published ports of a container. The key is the port in the container. The value is the list
/// of host addresses and host ports that are forwarded to it.
type InspectedPorts = BTreeMap<String, Option<Vec<PortBinding>>>;

/// Lists the published ports of a container.
///
/// # Errors
/// If the container does not exist, or if the given port is not published.
pub(super) async fn port(client: &DockerClient, flags: &PortFlags) -> anyhow::Result<()> {
    let name = &flags.container;
    let container: ContainerInspect = client.json(ApiRequest::get("/containers/{}/json", name)).await?;
    let lines = port_lines(&container.network_settings.ports, flags.port.as_deref());
    match &flags.port {
        Some(port) if lines.is_empty() => {
            Err(anyhow!("it is not published")).with_context(|| format!("find port {port} of {name}"))
        }
        _ => print(&lines),
    }
}

fn port_lines(ports: &InspectedPorts, wanted: Option<&str>) -> String {
    let wanted = wanted.map(|port| if port.contains('/') { port.to_owned() } else { format!("{port}/tcp") });
    let mut lines = String::new();
    for (port, bindings) in ports.iter().filter(|(port, _)| wanted.as_ref().is_none_or(|wanted| wanted == *port)) {
        for PortBinding { host_ip, host_port } in bindings.iter().flatten() {
            let address = if host_ip.contains(':') { format!("[{host_ip}]") } else { host_ip.clone() };
            let begin = if wanted.is_some() { String::new() } else { format!("{port} -> ") };
            lines.push_str(&format!("{begin}{address}:{host_port}\n"));
        }
    }
    lines
}

/// Lists the processes of a container.
///
/// # Errors
/// If the container is not running, or if a `ps` option is unknown.
pub(super) async fn top(client: &DockerClient, flags: &TopFlags) -> anyhow::Result<()> {
    let request = ApiRequest::get("/containers/{}/top", &flags.container);
    let table: ProcessTable = client.json(request.with_non_empty("ps_args", &flags.options.join(" "))).await?;
    let cells = |line: Vec<String>| line.iter().map(|cell| escape_line(cell)).collect();
    let lines: Vec<Vec<String>> = [table.titles].into_iter().chain(table.processes).map(cells).collect();
    print(&align_wide(&lines))
}

/// Prints the log of a container.
///
/// # Errors
/// If the container does not exist or its log cannot be read.
pub(super) async fn logs(client: &DockerClient, flags: &ContainerLogsFlags) -> anyhow::Result<()> {
    let options = flags.log.options(now(), &zone())?;
    let tail = if options.tail < 0 { "all".to_owned() } else { options.tail.to_string() };
    let since = if options.since == 0 { String::new() } else { seconds(options.since) };
    let until = flags.until.as_deref().map(|text| parse_time(text, now(), &zone())).transpose()?;
    let until = until.map(|moment| seconds(moment.0)).unwrap_or_default();
    let request = ApiRequest::get("/containers/{}/logs", &flags.container).with("stdout", "1").with("stderr", "1");
    let request = request.with("tail", &tail).with_non_empty("since", &since).with_flag("follow", options.follow);
    let request = request.with_flag("timestamps", flags.log.timestamps).with_flag("details", flags.details);
    print_body(client.send(request.with_non_empty("until", &until)).await?).await
}

/// Converts milliseconds to fractional seconds, the format that the API expects.
pub(crate) fn seconds(ms: u64) -> String {
    format!("{}.{:03}000000", ms / 1000, ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_look_the_same_as_in_docker() {
        let ports =
            r#"{"80/tcp":[{"HostIp":"0.0.0.0","HostPort":"18080"},{"HostIp":"::","HostPort":"18080"}],"81/tcp":null}"#;
        let ports: InspectedPorts = serde_json::from_str(ports).unwrap();
        assert_eq!(port_lines(&ports, None), "80/tcp -> 0.0.0.0:18080\n80/tcp -> [::]:18080\n");
        assert_eq!(port_lines(&ports, Some("80")), "0.0.0.0:18080\n[::]:18080\n");
        assert_eq!(port_lines(&ports, Some("80/udp")), "");
    }

    #[test]
    fn timestamps_for_the_docker_api_have_nine_decimal_places() {
        assert_eq!(seconds(1_797_519_519_025), "1797519519.025000000");
    }

    #[test]
    fn logs_command_accepts_the_until_flag() {
        let command = ContainerLogsFlags::augment_args(clap::Command::new("logs"));
        let matches = command.try_get_matches_from(["logs", "--until", "5m", "web"]).unwrap();
        assert_eq!(matches.get_one::<String>("until").unwrap(), "5m");
    }
}
