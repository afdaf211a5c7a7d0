//! The `events` command.

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use skep_common::terminal::escape_line;
use skep_wire::bodies::EventMessage;

use crate::container::seconds;
use crate::docker::{ApiRequest, DockerClient};
use crate::flags::since::since;
use crate::format::filter::ListFilters;
use crate::format::inspect::{InspectFormat, render};
use crate::output::{now, print_exact, zone};

/// Flags of `events`.
#[derive(Args, Clone, Debug)]
pub(crate) struct EventFlags {
    /// Filter output based on conditions provided; can be repeated
    #[arg(short, long = "filter", value_name = "NAME=VALUE")]
    filters: Vec<String>,
    /// Format the output: 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show all events created since timestamp
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Stream events until this timestamp
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

const FILTERS: [&str; 14] = [
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

/// Prints events until the time of `--until`, or until the user interrupts the command.
///
/// # Errors
/// If a flag is invalid, or if the connection breaks.
pub(crate) async fn run(client: &DockerClient, flags: &EventFlags) -> anyhow::Result<()> {
    let format = InspectFormat::parse(flags.format.as_deref())?;
    let filters = ListFilters::parse(&flags.filters, &FILTERS)?;
    let (now, zone) = (now(), zone());
    let time = |text: &Option<String>| match text {
        Some(text) => since(text, now, &zone).map(|moment| seconds(moment.0)),
        None => Ok(String::new()),
    };
    let request = ApiRequest::get("/events", "").with_non_empty("since", &time(&flags.since)?);
    let request = request.with_non_empty("until", &time(&flags.until)?).with_non_empty("filters", &filters.to_json());
    let mut events = client.lines(request).await?;
    while let Some(event) = events.next::<Value>().await? {
        let text = match format {
            InspectFormat::Array => line(&serde_json::from_value(event)?, &zone),
            _ => render(&[event], &format)?,
        };
        print_exact(&text)?;
    }
    Ok(())
}

/// Returns the text of an event in the format of Docker.
fn line(event: &EventMessage, zone: &TimeZone) -> String {
    let time = Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or_default().to_zoned_datetime(zone.clone());
    let offset = if time.offset().seconds() == 0 { "Z".to_owned() } else { time.strftime("%:z").to_string() };
    let attributes: Vec<String> =
        event.actor.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let attributes = if attributes.is_empty() { String::new() } else { format!(" ({})", attributes.join(", ")) };
    let time = time.strftime("%Y-%m-%dT%H:%M:%S%.9f");
    escape_line(&format!("{time}{offset} {} {} {}{attributes}", event.kind, event.action, event.actor.id)) + "\n"
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;

    #[test]
    fn event_looks_the_same_as_in_docker() {
        let event = r#"{"status":"kill","id":"56e1","Type":"container","Action":"kill","Actor":{"ID":"56e1",
            "Attributes":{"image":"busybox","name":"evc","signal":"9"}},"scope":"local","time":1797519534,
            "timeNano":1797519534794827044}"#;
        let event: EventMessage = serde_json::from_str(event).unwrap();
        let rest = "container kill 56e1 (image=busybox, name=evc, signal=9)\n";
        assert_eq!(line(&event, &TimeZone::UTC), format!("2026-12-17T14:58:54.794827044Z {rest}"));
        let zone = TimeZone::fixed(offset(1));
        assert_eq!(line(&event, &zone), format!("2026-12-17T15:58:54.794827044+01:00 {rest}"));
    }
}
