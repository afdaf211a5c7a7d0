//! Writes the reference of the metrics.
//!
//! The generator reads the source of the daemon, because a scrape needs root and a swarm. There, the
//! help text of a metric is the string that follows its name. `tests/cluster/metrics.rs` compares the
//! names and the labels of the page with a real scrape.

use std::fs;

use super::{assert_is_current, in_repository, prose, table};

const HEAD: &str = "# Metrics\n\n[Monitoring](../monitoring.md#prometheus-metrics-and-alerts) shows how to scrape \
                    these metrics, and has rules for alerts.\n";

/// The heading and the introduction of each section, with its files in `daemon/src/metrics`.
const SECTIONS: [(&str, &str, &[&str]); 4] = [
    ("Each node", "Each daemon with `--metrics-addr` has these metrics.", &["node.rs", "calls.rs"]),
    (
        "Requests",
        "A request for a route counts on the node that the client has called, so combine the nodes with `sum`. A \
         request that matches no route has an empty `service`.",
        &["edge.rs"],
    ),
    (
        "Managers",
        "Each manager shows its own copy of the state, so combine the managers with `max`. The metrics of a service or \
         a job have the labels `service` and `stack`. The metrics of a single node have `node` and `node_id`.",
        &["cluster.rs"],
    ),
    (
        "Backups and routes",
        "Only the leader has these metrics. The metrics of snapshots exist while the volume is scheduled, and have the \
         labels `volume`, `stack`, `node`, `target` and `repository`. A time of 0 means never.",
        &["leader.rs"],
    ),
];

fn page() -> String {
    let mut text = HEAD.to_owned();
    for (heading, introduction, files) in SECTIONS {
        let rows = files.iter().copied().flat_map(metrics_in);
        text += &format!("\n## {heading}\n\n{introduction}\n{}", table(["metric", "type", "meaning"], rows));
    }
    text
}

/// Returns the name, the type and the help text of each metric in a file.
fn metrics_in(file: &str) -> Vec<[String; 3]> {
    let source = fs::read_to_string(in_repository(&format!("daemon/src/metrics/{file}"))).unwrap();
    let mut rows = Vec::new();
    for (start, _) in source.match_indices("\"skep_") {
        let (before, after) = source.split_at(start);
        let (kind, suffix) = match before.trim_end().rsplit('.').next().unwrap() {
            "gauge(" | "gauges(" => ("gauge", ""),
            "counters(" => ("counter", "_total"),
            "encode_descriptor(" | "register(" => ("histogram", ""),
            call => panic!("{file}: the type of a metric in {call} is unknown"),
        };
        let mut strings = after.split('"').skip(1).step_by(2);
        let name = strings.next().unwrap();
        let help = prose(&strings.next().unwrap().replace("\\\n", ""));
        rows.push([format!("`{name}{suffix}`"), kind.to_owned(), format!("{}.", help.trim_end_matches('.'))]);
    }
    rows
}

#[test]
fn page_of_the_metrics_is_current() {
    assert_is_current("docs/reference/metrics.md", &page());
}
