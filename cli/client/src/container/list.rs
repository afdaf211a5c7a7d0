//! The `container ls` command. Its short form is `ps`.

use clap::Args;
use serde_json::json;
use skep_proto::model::Moment;
use skep_wire::bodies::ContainerSummary;

use super::ports::port_text;
use crate::docker::{ApiRequest, DockerClient};
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, decimal_size, ellipsis, short_id};
use crate::format::words::{created_at, labels, without_digest};
use crate::list::ListFlags;
use crate::output::now;

/// Maximum number of characters of a container's command in the table. The quotes do not count.
const COMMAND_MAX: usize = 20;

/// Flags of `container ls` and `ps`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ContainersFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Show n last created containers (includes all states)
    #[arg(short = 'n', long, value_name = "NUMBER")]
    last: Option<u32>,
    /// Show the latest created container (includes all states)
    #[arg(short, long)]
    latest: bool,
    /// Display total file sizes
    #[arg(short, long)]
    size: bool,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
}

const COLUMNS: [Column; 8] = [
    Column { header: "CONTAINER ID", field: "ID" },
    Column { header: "IMAGE", field: "Image" },
    Column { header: "COMMAND", field: "Command" },
    Column { header: "CREATED", field: "RunningFor" },
    Column { header: "STATUS", field: "Status" },
    Column { header: "PORTS", field: "Ports" },
    Column { header: "NAMES", field: "Names" },
    Column { header: "SIZE", field: "Size" },
];

/// Returns the names of a container, separated by commas. The leading slash of each name is
/// removed.
pub(crate) fn name(container: &ContainerSummary) -> String {
    container.names.iter().map(|name| name.trim_start_matches('/')).collect::<Vec<_>>().join(",")
}

/// Lists containers.
///
/// # Errors
/// If a flag is invalid or the daemon returns an error.
pub(crate) async fn run(client: &DockerClient, flags: &ContainersFlags) -> anyhow::Result<()> {
    let filters = flags.list.filters(&skep_wire::bodies::CONTAINER_FILTERS)?;
    let last = if flags.latest { Some(1) } else { flags.last };
    let limit = last.map(|number| number.to_string()).unwrap_or_default();
    let request = ApiRequest::get("/containers/json", "").with_flag("all", flags.all).with_non_empty("limit", &limit);
    let request = request.with_flag("size", flags.size).with_non_empty("filters", &filters.to_json());
    let containers: Vec<ContainerSummary> = client.json(request).await?;
    let listing = listing(&containers, flags.size, flags.no_trunc, now());
    if flags.no_trunc {
        flags.list.show_whole(&listing)?;
    } else {
        flags.list.show(&listing)?;
    }
    Ok(())
}

/// Returns the table of containers. The daemon has already sorted them, with the newest first.
fn listing(containers: &[ContainerSummary], has_size: bool, whole: bool, now: Moment) -> Listing {
    let columns = if has_size { &COLUMNS[..] } else { &COLUMNS[..COLUMNS.len() - 1] };
    let rows = containers.iter().map(|container| row(container, whole, now)).collect();
    Listing { columns, rows, id_field: "ID" }
}

/// Returns the fields of a container. The field names are the same as in Docker's output templates.
pub(crate) fn row(container: &ContainerSummary, whole: bool, now: Moment) -> Row {
    let ContainerSummary { id, image, command, .. } = container;
    let short_image = image.strip_prefix("sha256:").map_or_else(|| without_digest(image), short_id);
    let created = Moment(container.created.saturating_mul(1000));
    let volumes = container.mounts.iter().filter(|mount| !mount.name.is_empty()).count();
    let mounts = container.mounts.iter().map(|mount| if mount.name.is_empty() { &mount.source } else { &mount.name });
    let fields = json!({
        "ID": if whole { id } else { short_id(id) },
        "Image": if whole { image } else { short_image },
        "Command": format!("\"{}\"", if whole { command.clone() } else { ellipsis(command, COMMAND_MAX) }),
        "CreatedAt": created_at(created),
        "RunningFor": ago(now.since(created)),
        "State": container.state,
        "Status": container.status,
        "Ports": port_text(&container.ports),
        "Names": name(container),
        "Size": size(container),
        "Labels": labels(&container.labels),
        "LocalVolumes": volumes.to_string(),
        "Mounts": mounts.map(String::as_str).collect::<Vec<_>>().join(","),
        "Networks": container.network_settings.networks.keys().cloned().collect::<Vec<_>>().join(","),
    });
    Row::new(fields).with_lookup("Label", json!(container.labels))
}

fn size(container: &ContainerSummary) -> String {
    let written = decimal_size(container.size_rw.unwrap_or_default());
    match container.size_root_fs.unwrap_or_default() {
        0 => written,
        whole => format!("{written} (virtual {})", decimal_size(whole)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::table::Format;

    const CONTAINERS: &str = r#"[
        {"Id": "cf2d05b45524e98d94da", "Names": ["/c2"], "Image": "busybox", "Command": "", "Created": 2000, "Ports": [],
         "Labels": {}, "State": "exited", "Status": "Exited (137) 10 minutes ago", "Mounts": null, "SizeRootFs": 1985987},
        {"Id": "b77d60d65880fd7a6d95", "Names": ["/web.1.abc"], "Image": "busybox:latest@sha256:ab", "Created": 1000,
         "Command": "sh -c 'while true; do echo tick; done'", "State": "running", "Status": "Up 43 minutes (healthy)",
         "Ports": [{"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}], "Labels": {"x": "y"},
         "Mounts": [{"Type": "volume", "Name": "vol1", "Source": "/v"}, {"Type": "bind", "Source": "/srv"}],
         "NetworkSettings": {"Networks": {"bridge": {"IPAMConfig": null}}}}
    ]"#;

    fn shown(has_size: bool, format: &str) -> String {
        let containers: Vec<ContainerSummary> = serde_json::from_str(CONTAINERS).unwrap();
        listing(&containers, has_size, false, Moment(3_600_000))
            .render(&Format::parse(Some(format)).unwrap(), false)
            .unwrap()
    }

    #[test]
    fn container_table_looks_the_same_as_in_docker() {
        let wanted = "CONTAINER ID   IMAGE            COMMAND                  CREATED          STATUS                        PORTS                  NAMES\n\
                      cf2d05b45524   busybox          \"\"                       26 minutes ago   Exited (137) 10 minutes ago                          c2\n\
                      b77d60d65880   busybox:latest   \"sh -c 'while true; …\"   43 minutes ago   Up 43 minutes (healthy)       0.0.0.0:8080->80/tcp   web.1.abc\n";
        assert_eq!(shown(false, "table"), wanted);
        assert!(shown(true, "table").lines().nth(1).unwrap().ends_with("0B (virtual 1.99MB)"));
    }

    #[test]
    fn templates_can_use_mounts_networks_and_labels() {
        let format = r#"{{.Names}} {{.Label "x"}} {{.Mounts}} {{.LocalVolumes}} {{.Networks}}"#;
        assert_eq!(shown(false, format).lines().nth(1), Some("web.1.abc y vol1,/srv 1 bridge"));
    }
}
