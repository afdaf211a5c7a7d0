//! Formats the cells of Docker's tables: states, replicas, ports and errors.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use skep_proto::model::{Moment, PortConfig};

use super::units::{ellipsis, human_duration};

/// Maximum length of a task error in `service ps`, in characters. `--no-trunc` shows the whole
/// error.
const MAX_ERROR: usize = 30;

/// Capitalizes a state or an availability, as Docker does: `running` becomes `Running`.
pub(crate) fn state(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// Returns the text for the column `CurrentState`: `Running 5 minutes ago`, `Failed less than a
/// second ago`.
pub(crate) fn current_state(word: &str, age: Duration) -> String {
    format!("{} {} ago", state(word), human_duration(age).to_lowercase())
}

/// Returns the error of a task in quotes, for the column `Error`. Returns an empty string if there
/// is no error. If `truncate` is set, a long error is shortened. The next step always stays whole.
pub(crate) fn task_error(error: &str, next_step: &str, truncate: bool) -> String {
    let error = if truncate { ellipsis(error, MAX_ERROR) } else { error.to_owned() };
    let parts: Vec<&str> = [&error, next_step].into_iter().filter(|part| !part.is_empty()).collect();
    if parts.is_empty() { String::new() } else { format!("\"{}\"", parts.join("; ")) }
}

/// Returns the text for the column `Name` of `service ps`. If `is_history` is set, the task is not
/// the newest one of its slot, and its name is indented.
pub(crate) fn task_name(name: &str, is_history: bool) -> String {
    if is_history { format!(" \\_ {name}") } else { name.to_owned() }
}

/// Returns the text for the column `Labels`: `app=web,env=test`.
pub(crate) fn labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// Returns the text for the column `Replicas` of a service: `2/3`, or `2/3 (max 1 per node)` if the
/// number of tasks per node is limited.
pub(crate) fn replicas(running: u64, desired: u64, max_per_node: u64) -> String {
    match max_per_node {
        0 => format!("{running}/{desired}"),
        max => format!("{running}/{desired} (max {max} per node)"),
    }
}

/// Returns the text for the column `Replicas` of a job: `2/3 (5/10 completed)`.
pub(crate) fn job_replicas(running: u64, desired: u64, completed: u64, total: u64) -> String {
    format!("{running}/{desired} ({completed}/{total} completed)")
}

/// Returns the text for the column `Ports`, such as `*:80->80/tcp`. Consecutive ports are shown as
/// a range: `*:8000-8002->80-82/tcp`.
pub(crate) fn ports(ports: &[PortConfig]) -> String {
    let mut sorted: Vec<&PortConfig> = ports.iter().collect();
    let shown = |it: &PortConfig| (it.protocol.to_string(), it.bind_address, it.is_private, it.published, it.target);
    sorted.sort_by_key(|port| shown(port));
    sorted.dedup_by_key(|port| shown(port));
    let runs: Vec<String> = sorted.chunk_by(|left, right| follows(left, right)).filter_map(run_text).collect();
    runs.join(", ")
}

fn follows(left: &PortConfig, right: &PortConfig) -> bool {
    left.protocol == right.protocol
        && (left.bind_address, left.is_private) == (right.bind_address, right.is_private)
        && left.published.checked_add(1) == Some(right.published)
        && left.target.checked_add(1) == Some(right.target)
}

fn run_text(run: &[&PortConfig]) -> Option<String> {
    let (first, last) = (run.first()?, run.last()?);
    let range = |from: u16, to: u16| if from == to { from.to_string() } else { format!("{from}-{to}") };
    let published = range(first.published, last.published);
    let target = range(first.target, last.target);
    let address = match first.bind_address {
        None if first.is_private => "private".to_owned(),
        None => "*".to_owned(),
        Some(IpAddr::V4(address)) => address.to_string(),
        Some(IpAddr::V6(address)) => format!("[{address}]"),
    };
    Some(format!("{address}:{published}->{target}/{}", first.protocol))
}

/// Removes the digest from an image name, because it is too long for a table. `inspect` shows the
/// digest.
pub(crate) fn without_digest(image: &str) -> &str {
    match image.split_once('@') {
        Some((name, _)) if !name.is_empty() => name,
        _ => image,
    }
}

/// Returns a time as Docker prints it for images: `2026-01-02 13:23:37 +0000 UTC`.
pub(crate) fn created_at(moment: Moment) -> String {
    let time = i64::try_from(moment.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string()
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Protocol::{Tcp, Udp};
    use skep_proto::model::PublishMode;

    use super::*;

    #[test]
    fn current_state_of_a_task_looks_the_same_as_in_docker() {
        let cases = [
            ("running", 300, "Running 5 minutes ago"),
            ("failed", 2, "Failed 2 seconds ago"),
            ("preparing", 0, "Preparing less than a second ago"),
            ("shutdown", 61, "Shutdown about a minute ago"),
            ("complete", 3_600, "Complete about an hour ago"),
            ("", 1, " 1 second ago"),
        ];
        for (word, seconds, text) in cases {
            assert_eq!(current_state(word, Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn long_task_errors_are_shortened() {
        assert_eq!(task_error("", "", true), "");
        assert_eq!(task_error("task: non-zero exit (1)", "", true), "\"task: non-zero exit (1)\"");
        let long = "No such image: busybox:latest and more";
        assert_eq!(task_error(long, "", true), "\"No such image: busybox:latest…\"");
        assert_eq!(task_error(long, "next try in 9s", true), "\"No such image: busybox:latest…; next try in 9s\"");
        assert_eq!(task_error(long, "", false), format!("\"{long}\""));
    }

    #[test]
    fn task_names_and_replicas_look_the_same_as_in_docker() {
        assert_eq!(task_name("web.1", true), " \\_ web.1");
        assert_eq!(task_name("web.1", false), "web.1");
        assert_eq!(replicas(2, 3, 0), "2/3");
        assert_eq!(replicas(2, 3, 1), "2/3 (max 1 per node)");
        assert_eq!(job_replicas(2, 3, 5, 10), "2/3 (5/10 completed)");
    }

    #[test]
    fn consecutive_ports_are_shown_as_a_range() {
        let port = |protocol, published, target| PortConfig {
            is_private: target == 5_432,
            ..PortConfig::new(protocol, target, published, PublishMode::Ingress)
        };
        let cases = [
            (vec![], ""),
            (vec![port(Tcp, 80, 80)], "*:80->80/tcp"),
            (vec![port(Tcp, 5_432, 5_432), port(Tcp, 5_433, 5_433)], "*:5433->5433/tcp, private:5432->5432/tcp"),
            (vec![port(Tcp, 8_001, 81), port(Tcp, 8_000, 80), port(Tcp, 8_002, 82)], "*:8000-8002->80-82/tcp"),
            (vec![port(Tcp, 80, 80), port(Tcp, 81, 90)], "*:80->80/tcp, *:81->90/tcp"),
            (vec![port(Udp, 53, 53), port(Tcp, 53, 53)], "*:53->53/tcp, *:53->53/udp"),
            (vec![port(Tcp, 65_535, 65_535)], "*:65535->65535/tcp"),
        ];
        for (list, text) in cases {
            assert_eq!(ports(&list), text);
        }
    }

    #[test]
    fn port_column_shows_the_bind_address() {
        let port = |address: &str, published| PortConfig {
            bind_address: address.parse().ok(),
            ..PortConfig::new(Tcp, published, published, PublishMode::Ingress)
        };
        assert_eq!(
            ports(&[port("", 80), port("127.0.0.1", 81), port("::1", 82)]),
            "*:80->80/tcp, 127.0.0.1:81->81/tcp, [::1]:82->82/tcp"
        );
    }
}
