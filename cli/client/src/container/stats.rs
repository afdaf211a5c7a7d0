//! The `stats` command.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde_json::json;
use skep_wire::bodies::{ContainerSummary, NetworkStats, Stats};
use tokio::sync::mpsc::{self, Sender};
use tokio::time::{MissedTickBehavior, interval};

use crate::docker::{ApiRequest, DockerClient};
use crate::error::{all, split_results};
use crate::format::table::{Column, Format, Listing};
use crate::format::template::Row;
use crate::format::units::{binary_size, decimal_size, short_id};
use crate::output::{Sink, print_exact, write};

/// Interval at which the command updates the display and searches for new containers.
const SHOW_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of samples that are received but not yet displayed.
const SAMPLES_MAX: usize = 256;

/// ANSI escape sequence that clears the terminal and moves the cursor to the top left corner.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Flags of `stats`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StatsFlags {
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Format the output: 'table', 'table TEMPLATE', 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Names or ids of containers
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,
}

const COLUMNS: [Column; 8] = [
    Column { header: "CONTAINER ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "CPU %", field: "CPUPerc" },
    Column { header: "MEM USAGE / LIMIT", field: "MemUsage" },
    Column { header: "MEM %", field: "MemPerc" },
    Column { header: "NET I/O", field: "NetIO" },
    Column { header: "BLOCK I/O", field: "BlockIO" },
    Column { header: "PIDS", field: "PIDs" },
];

/// Returns the CPU usage since the previous measurement, in percent of one CPU.
fn cpu_percent(sample: &Stats) -> f64 {
    let (now, before) = (&sample.cpu_stats, &sample.precpu_stats);
    let used = now.cpu_usage.total_usage.saturating_sub(before.cpu_usage.total_usage) as f64;
    let machine = now.system_cpu_usage.saturating_sub(before.system_cpu_usage) as f64;
    if machine > 0.0 { used / machine * now.online_cpus.max(1) as f64 * 100.0 } else { 0.0 }
}

/// Returns the memory usage. Cached files are not counted, because the kernel can drop them at
/// any time.
fn memory(sample: &Stats) -> u64 {
    let stats = &sample.memory_stats.stats;
    let cache = stats.get("total_inactive_file").or_else(|| stats.get("inactive_file")).copied().unwrap_or_default();
    let usage = sample.memory_stats.usage;
    if cache < usage { usage - cache } else { usage }
}

fn block_bytes(sample: &Stats, operation: &str) -> u64 {
    let entries = sample.blkio_stats.io_service_bytes_recursive.iter().flatten();
    entries.filter(|entry| entry.op.eq_ignore_ascii_case(operation)).map(|entry| entry.value).sum()
}

fn row(sample: &Stats, whole: bool) -> Row {
    let (memory, limit) = (memory(sample), sample.memory_stats.limit);
    let memory_percent = if limit == 0 { 0.0 } else { memory as f64 / limit as f64 * 100.0 };
    let networks = || sample.networks.iter().flat_map(BTreeMap::values);
    let sum = |bytes: fn(&NetworkStats) -> u64| decimal_size(networks().map(bytes).sum());
    let id = if whole { &sample.id } else { short_id(&sample.id) };
    Row::new(json!({
        "Container": id,
        "ID": id,
        "Name": sample.name.trim_start_matches('/'),
        "CPUPerc": format!("{:.2}%", cpu_percent(sample)),
        "MemUsage": format!("{} / {}", binary_size(memory), binary_size(limit)),
        "MemPerc": format!("{memory_percent:.2}%"),
        "NetIO": format!("{} / {}", sum(|it| it.rx_bytes), sum(|it| it.tx_bytes)),
        "BlockIO": format!("{} / {}", decimal_size(block_bytes(sample, "read")), decimal_size(block_bytes(sample, "write"))),
        "PIDs": sample.pids_stats.current.to_string(),
    }))
}

fn listing<'a>(samples: impl Iterator<Item = &'a Stats>, whole: bool) -> Listing {
    Listing { columns: &COLUMNS, rows: samples.map(|sample| row(sample, whole)).collect(), id_field: "ID" }
}

/// Shows the resource usage of containers, once or until the user interrupts the command.
///
/// # Errors
/// If a container does not exist, or if the format is invalid.
pub(super) async fn run(client: &DockerClient, flags: &StatsFlags) -> anyhow::Result<()> {
    let format = Format::parse(flags.format.as_deref())?;
    let names = if flags.containers.is_empty() { running(client, flags.all).await? } else { flags.containers.clone() };
    if flags.no_stream {
        let calls = names.iter().map(|name| client.json::<Stats>(request(name).with("stream", "0")));
        let (samples, errors) = split_results(join_all(calls).await);
        print_exact(&listing(samples.iter(), flags.no_trunc).render(&format, false)?)?;
        return all(errors);
    }
    follow(client, flags, &format, names).await
}

fn request(name: &str) -> ApiRequest {
    ApiRequest::get("/containers/{}/stats", name)
}

/// Returns the ids of the running containers. With `all`, also includes stopped containers.
async fn running(client: &DockerClient, all: bool) -> anyhow::Result<Vec<String>> {
    let request = ApiRequest::get("/containers/json", "").with_flag("all", all);
    let containers: Vec<ContainerSummary> = client.json(request).await?;
    Ok(containers.into_iter().map(|container| container.id).collect())
}

/// Shows the newest sample of each container once per second. If the user gave no container names,
/// containers that start later are shown too.
async fn follow(client: &DockerClient, flags: &StatsFlags, format: &Format, names: Vec<String>) -> anyhow::Result<()> {
    let (sender, mut samples) = mpsc::channel(SAMPLES_MAX);
    // The newest sample of each container. `None` means that no sample has arrived yet.
    let mut newest: BTreeMap<String, Option<Stats>> = BTreeMap::new();
    for name in names {
        watch(client, name, &sender, &mut newest).await?;
    }
    let mut ticks = interval(SHOW_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
                    Some((name, sample)) = samples.recv() => match sample {
                        Some(sample) => drop(newest.insert(name, Some(sample))),
                        None => drop(newest.remove(&name)),
                    },
                    _ = ticks.tick() => {
                        let text = listing(newest.values().flatten(), flags.no_trunc).render(format, false)?;
                        let clear = if matches!(format, Format::Table | Format::TableOf(_)) { CLEAR } else { "" };
                        write(Sink::Out, clear.as_bytes())?;
        print_exact(&text)?;
                        if !flags.containers.is_empty() {
                            if newest.is_empty() {
                                return Ok(());
                            }
                            continue;
                        }
                        for name in running(client, flags.all).await? {
                            if !newest.contains_key(&name) {
                                // The container may have been removed since the list was made.
                                let _ = watch(client, name, &sender, &mut newest).await;
                            }
                        }
                    }
                }
    }
}

/// Spawns an async task that sends the samples of a container to `sender`. After the last sample,
/// the task sends `None`.
async fn watch(
    client: &DockerClient,
    name: String,
    sender: &Sender<(String, Option<Stats>)>,
    newest: &mut BTreeMap<String, Option<Stats>>,
) -> anyhow::Result<()> {
    let mut lines = client.lines(request(&name).with("stream", "1")).await?;
    newest.insert(name.clone(), None);
    let sender = sender.clone();
    tokio::spawn(async move {
        while let Ok(Some(sample)) = lines.next::<Stats>().await {
            if sender.send((name.clone(), Some(sample))).await.is_err() {
                return;
            }
        }
        // Sending fails only if the command has ended. Then the samples are not needed.
        let _ = sender.send((name, None)).await;
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{
        "name": "/c1", "id": "635869feb77de2d678825b8540047878", "pids_stats": {"current": 2},
        "blkio_stats": {"io_service_bytes_recursive": [{"major": 8, "minor": 0, "op": "Read", "value": 1000}]},
        "cpu_stats": {"cpu_usage": {"total_usage": 229833982}, "system_cpu_usage": 2447600000000, "online_cpus": 2},
        "precpu_stats": {"cpu_usage": {"total_usage": 202936698}, "system_cpu_usage": 2445610000000, "online_cpus": 2},
        "memory_stats": {"usage": 585728, "stats": {"active_anon": 8192, "inactive_file": 61440}, "limit": 67108864},
        "networks": {"eth0": {"rx_bytes": 1236, "tx_bytes": 126}}
    }"#;

    #[test]
    fn resource_usage_looks_the_same_as_in_docker() {
        let sample: Stats = serde_json::from_str(SAMPLE).unwrap();
        let table = listing([&sample].into_iter(), false).render(&Format::Table, false).unwrap();
        let wanted = "CONTAINER ID   NAME      CPU %     MEM USAGE / LIMIT   MEM %     NET I/O         BLOCK I/O   PIDS\n\
                      635869feb77d   c1        2.70%     512KiB / 64MiB      0.78%     1.24kB / 126B   1kB / 0B    2\n";
        assert_eq!(table, wanted);
    }

    #[test]
    fn stopped_container_shows_zero_usage() {
        let sample: Stats = serde_json::from_str(r#"{"id": "a", "memory_stats": {}, "networks": null}"#).unwrap();
        assert_eq!((cpu_percent(&sample), memory(&sample)), (0.0, 0));
    }
}
