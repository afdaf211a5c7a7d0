//! The `timeline` command.

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::json;
use skep_common::terminal::escape_line;
use skep_proto::model::history::time_text;
use skep_proto::pb::{self, TimelineKind};

use super::{client, print_warnings, time_of};
use crate::connect::Daemon;
use crate::output::{print_exact, print_to_stderr, zone};

/// Flags of `timeline`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TimelineFlags {
    /// Begin at a time (such as 2026-01-02T22:00) or a duration ago (such as 3d) [default: 24 hours before the end]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End at a time or a duration ago [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Leave out the tasks, requests and problems of other nodes
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Print one JSON object for each event
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
    /// Stacks or services, also removed ones [default: all]
    #[arg(value_name = "STACK|SERVICE")]
    names: Vec<String>,
}

/// Prints what has happened, oldest first.
pub(crate) async fn run(daemon: &Daemon, flags: TimelineFlags) -> anyhow::Result<()> {
    let query = pb::HistoryQuery {
        since: time_of(flags.since.as_deref())?,
        until: time_of(flags.until.as_deref())?,
        node: flags.node.unwrap_or_default(),
        refs: flags.names,
        ..Default::default()
    };
    let mut pages = client(daemon).list_timeline(query).await?.into_inner();
    let zone = zone();
    let mut is_empty = true;
    while let Some(page) = pages.message().await? {
        print_warnings(&page)?;
        is_empty &= page.events.is_empty();
        let show = |event| if flags.format.is_some() { object(event) } else { line(event, &zone) } + "\n";
        print_exact(&page.events.iter().map(show).collect::<String>())?;
    }
    if is_empty && flags.format.is_none() {
        print_to_stderr("No events in this time. `--since 30d` shows all that the managers remember.")?;
    }
    Ok(())
}

fn kind_word(event: &pb::TimelineEvent) -> String {
    format!("{:?}", event.kind()).to_lowercase()
}

fn object(event: &pb::TimelineEvent) -> String {
    let object = json!({
        "Time": time_text(event.at), "Until": (event.until != 0).then(|| time_text(event.until)), "Open": event.is_open,
        "Kind": kind_word(event), "Stack": event.stack, "Service": event.service, "Node": event.node,
        "Revision": event.revision, "Text": event.text, "Count": event.count,
    });
    object.to_string()
}

/// Returns an event with local times, in the form that `--since` accepts.
fn line(event: &pb::TimelineEvent, zone: &TimeZone) -> String {
    let local = |ms: u64| {
        let time = Timestamp::from_millisecond(ms.cast_signed()).unwrap_or_default().to_zoned_datetime(zone.clone());
        time.strftime(if event.kind() == TimelineKind::Requests { "%Y-%m-%dT%H:%M" } else { "%Y-%m-%dT%H:%M:%S" })
            .to_string()
    };
    let start = local(event.at);
    let mut text = event.sentence();
    if event.is_open {
        text += "; it has not ended";
    } else if event.until != 0 {
        let end = local(event.until);
        text += &format!("; until {}", start.get(..11).and_then(|day| end.strip_prefix(day)).unwrap_or(&end));
    }
    escape_line(&format!("{start:19}  {:8}  {text}", kind_word(event)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_one_line_with_local_times() {
        let zone = TimeZone::fixed(jiff::tz::offset(1));
        let task = pb::TimelineEvent {
            kind: TimelineKind::Task.into(),
            text: "db.1 failed: \x1b[2J".into(),
            node: "n2".into(),
            revision: 38,
            count: 6,
            until: 60_000,
            ..Default::default()
        };
        let shown = line(&task, &zone);
        assert!(
            shown.starts_with("1970-01-01T01:00:00  task      db.1 failed: ") && !shown.contains('\x1b'),
            "{shown}"
        );
        assert!(shown.ends_with(" (on n2, revision 38, 6 times); until 01:01:00"), "{shown}");
        assert!(line(&pb::TimelineEvent { until: 86_400_000, ..task }, &zone).ends_with("until 1970-01-02T01:00:00"));
    }
}
