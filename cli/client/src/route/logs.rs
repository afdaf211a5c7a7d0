//! The `route logs` command.

use skep_common::request_path::path_pattern;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use skep_common::terminal::escape_line;
use skep_proto::model::history::{MS_NS, TAIL_MAX};
use skep_proto::pb;
use tonic::Status;

use super::list::route_ref;
use crate::connect::Daemon;
use crate::flags::since::since;
use crate::history;
use crate::list::collect;
use crate::output::{now, print_exact, print_to_stderr, zone};
use crate::wait::retry_after_delay;

/// A node keeps so many requests of each service in memory.
const RECENT_REQUESTS_MAX: usize = 1_000;

/// Flags of `route logs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RouteLogsFlags {
    /// Follow the log
    #[arg(short, long)]
    follow: bool,
    /// Show only this number of the newest requests
    #[arg(short = 'n', long, value_name = "NUMBER")]
    tail: Option<u32>,
    /// Show requests since a timestamp or for a duration, such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show requests until a timestamp, or until a duration ago
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
    /// Show the requests that got 5xx or 499, or waited more than a second; nodes keep them for 14 days
    #[arg(long, conflicts_with = "follow")]
    failed: bool,
    /// Show only the requests with this status, such as 502 or 5xx
    #[arg(long, value_parser = parse_status)]
    status: Option<String>,
    /// Show only the requests for this path and below it; * stands for an id
    #[arg(long, value_parser = parse_path)]
    path: Option<String>,
    /// Count the requests of each method, path and status
    #[arg(long, conflicts_with_all = ["follow", "format"])]
    summary: bool,
    /// Print one JSON object for each request
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
    /// Hosts, services or stacks [default: all requests]
    #[arg(value_name = "ROUTE")]
    routes: Vec<String>,
}

fn parse_status(text: &str) -> Result<String, &'static str> {
    let digits = text.trim_end_matches(['x', 'X']);
    (text.len() == 3 && digits.parse::<u16>().is_ok())
        .then(|| text.to_owned())
        .ok_or("write a status such as 502, or 5xx")
}

fn parse_path(text: &str) -> Result<String, &'static str> {
    text.starts_with('/').then(|| text.to_owned()).ok_or("write a path such as /cart")
}

impl RouteLogsFlags {
    fn filter(&self) -> pb::HistoryQuery {
        let [status, path] = [&self.status, &self.path].map(|it| it.clone().unwrap_or_default());
        pb::HistoryQuery { status, path, ..Default::default() }
    }
}

/// Returns a table with the most frequent kind of request first.
fn summary(records: &[pb::RequestRecord]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for it in records {
        *counts.entry((it.status, format!("{} {}{}", it.method, it.host, path_pattern(&it.path)))).or_default() += 1;
    }
    let mut rows = Vec::from_iter(counts);
    rows.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let lines =
        rows.iter().map(|((status, request), count)| format!("{count:<8}{status:<9}{}\n", escape_line(request)));
    format!("COUNT   STATUS   REQUEST\n{}", String::from_iter(lines))
}

/// Prints requests. With `--follow`, continues with the next leader.
pub(super) async fn run(daemon: &Daemon, flags: &RouteLogsFlags) -> anyhow::Result<()> {
    let start = flags.since.as_ref().map(|text| since(text, now(), &zone())).transpose()?;
    let refs = flags.routes.iter().map(|word| route_ref(word)).collect();
    let until = history::time_of(flags.until.as_deref())?;
    let selects_failures = flags.status.as_ref().is_some_and(|it| it.starts_with('5') || it == "499");
    if flags.failed || (selects_failures && !flags.follow) {
        let since = start.map_or(0, |it| it.0);
        let tail = flags.tail.map_or(0, |tail| tail.clamp(1, TAIL_MAX));
        return print_failed(daemon, flags, pb::HistoryQuery { refs, since, until, tail, ..flags.filter() }).await;
    }
    let mut request =
        pb::RouteLogsRequest { refs, tail: flags.tail, since: start.map_or(0, |it| it.0), follow: flags.follow };
    if until != 0 || flags.summary || (!flags.follow && flags.filter() != pb::HistoryQuery::default()) {
        let until = if until == 0 { u64::MAX } else { until };
        return print_until(daemon, flags, pb::RouteLogsRequest { tail: None, ..request }, until).await;
    }
    let begun = now();
    let mut printed = BTreeMap::new();
    let mut tries = 0;
    loop {
        let before = printed.clone();
        let Err(error) = print_log(daemon, flags, request.clone(), &mut printed).await else { return Ok(()) };
        if !flags.follow {
            return Err(error);
        }
        if printed != before {
            tries = 0;
            request.tail = None;
            request.since = begun.0;
        }
        retry_after_delay(&mut tries, error.downcast::<Status>()?).await?;
    }
}

/// Prints the failed and slow requests from the history.
async fn print_failed(daemon: &Daemon, flags: &RouteLogsFlags, query: pb::HistoryQuery) -> anyhow::Result<()> {
    let mut pages = history::client(daemon).list_failed_requests(query).await?.into_inner();
    let (mut counted, mut lacks_node) = (Vec::new(), false);
    while let Some(page) = pages.message().await? {
        history::print_warnings(&page)?;
        lacks_node |= page.lacks_node;
        if flags.summary {
            counted.extend(page.requests.into_iter().filter_map(|it| it.record));
            continue;
        }
        for pb::FailedRequest { record, revision, .. } in page.requests.into_iter().filter(|_| flags.tail != Some(0)) {
            let mut text = line(&record.unwrap_or_default(), flags.format.is_some());
            if flags.format.is_some() {
                text.insert_str(text.len() - 1, &format!(r#","Revision":{revision}"#));
            } else if revision != 0 {
                text += &format!(" (revision {revision})");
            }
            print_exact(&(text + "\n"))?;
        }
    }
    if flags.summary {
        print_exact(&summary(&counted))?;
    }
    history::require_all_nodes(lacks_node)
}

/// Prints the selected ones of the recent requests, up to a time.
async fn print_until(
    daemon: &Daemon,
    flags: &RouteLogsFlags,
    request: pb::RouteLogsRequest,
    until: u64,
) -> anyhow::Result<()> {
    let (mut records, filter) = (Vec::new(), flags.filter());
    for batch in collect(daemon.routes().route_logs(request).await?.into_inner()).await? {
        warn_of_silence(&batch)?;
        records.extend(batch.records);
    }
    if let Some(time) = complete_since(&records) {
        print_to_stderr(&format!(
            "WARNING: nodes have all requests only since {time:.0}; `--failed` has earlier failures"
        ))?;
    }
    records.retain(|record| record.time_ns / MS_NS <= until && filter.admits(record));
    let first = flags.tail.map_or(0, |tail| records.len().saturating_sub(tail as usize));
    if flags.summary {
        return print_exact(&summary(&records[first..]));
    }
    records[first..].iter().try_for_each(|record| print_exact(&(line(record, flags.format.is_some()) + "\n")))
}

/// Returns the time since which no request is missing, if a node has sent all that it keeps of a service.
fn complete_since(records: &[pb::RequestRecord]) -> Option<Timestamp> {
    let mut logs = BTreeMap::<_, Vec<u64>>::new();
    records.iter().for_each(|it| logs.entry((&it.node, &it.service)).or_default().push(it.time_ns));
    let full = logs.into_values().filter(|times| times.len() >= RECENT_REQUESTS_MAX);
    Timestamp::from_nanosecond(full.filter_map(|times| times.into_iter().min()).max()?.into()).ok()
}

fn warn_of_silence(batch: &pb::RequestRecords) -> anyhow::Result<()> {
    let warn = |node| print_to_stderr(&format!("WARNING: node {node} does not answer, so its requests are missing"));
    batch.silent_nodes.iter().try_for_each(warn)
}

/// Prints the records of one call. `printed` has the time of the last printed record of each node.
async fn print_log(
    daemon: &Daemon,
    flags: &RouteLogsFlags,
    request: pb::RouteLogsRequest,
    printed: &mut BTreeMap<String, u64>,
) -> anyhow::Result<()> {
    let (earlier, filter) = (printed.clone(), flags.filter());
    let mut batches = daemon.routes().route_logs(request).await?.into_inner();
    while let Some(batch) = batches.message().await? {
        warn_of_silence(&batch)?;
        for record in batch.records.iter().filter(|it| earlier.get(&it.node) < Some(&it.time_ns) && filter.admits(it)) {
            print_exact(&(line(record, flags.format.is_some()) + "\n"))?;
            printed.insert(record.node.clone(), record.time_ns);
        }
    }
    Ok(())
}

fn line(record: &pb::RequestRecord, is_json: bool) -> String {
    let pb::RequestRecord {
        time_ns,
        node,
        service,
        client,
        method,
        host,
        path,
        status,
        bytes,
        duration_us,
        task,
        error,
        first_status,
        ..
    } = record;
    let time = format!("{:.3}", Timestamp::from_nanosecond((*time_ns).into()).unwrap_or_default());
    if is_json {
        let object = json!({
            "Time": time, "Node": node, "Service": service, "Client": client, "Method": method, "Host": host,
            "Path": path, "Status": status, "Bytes": bytes, "Microseconds": duration_us, "Task": task, "Error": error,
            "RepeatedAfter": first_status,
        });
        return object.to_string();
    }
    let ms = Duration::from_micros(*duration_us).as_secs_f64() * 1000.0;
    let service = if service.is_empty() { "-" } else { service };
    let repeat = match first_status {
        0 => String::new(),
        200 => "(repeated after HTML) ".to_owned(),
        status => format!("(repeated after {status}) "),
    };
    escape_line(
        format!("{time} {node} {client} {method} {host}{path} {status} {bytes}B {ms:.1}ms {service} {repeat}{error}")
            .trim_end(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_log_has_lost_requests() {
        let record = |second: u64| pb::RequestRecord { time_ns: second * 1_000 * MS_NS, ..Default::default() };
        let records = Vec::from_iter((7..1_007).map(record));
        assert_eq!(complete_since(&records), Timestamp::from_second(7).ok());
        assert_eq!(complete_since(&records[1..]), None);
    }

    #[test]
    fn summary_counts_paths_with_ids_as_one() {
        let records =
            [("/cart", 500), ("/orders/1", 502), ("/orders/2", 502)].map(|(path, status)| pb::RequestRecord {
                method: "GET".into(),
                host: "a".into(),
                path: path.into(),
                status,
                ..Default::default()
            });
        assert_eq!(
            summary(&records),
            "COUNT   STATUS   REQUEST\n2       502      GET a/orders/*\n1       500      GET a/cart\n"
        );
    }
}
