//! Translates the log driver of a request, and formats log lines for clients.

use skep_engine::container::{ContainerDetails, LogChoice, log_fields};
use skep_runtime::logs::LogLine;
use skep_runtime::logs::tag::TagValues;
use skep_wire::bodies::{ContainerBody, LogConfig};

use super::StoredRequest;
use crate::request::rfc3339_fixed;

/// Translates the log driver and its options.
pub(super) fn choice(body: &ContainerBody) -> LogChoice {
    let LogConfig { r#type: driver, config: options } = body.host_config.log_config.clone();
    LogChoice { driver, options }
}

/// Returns the text that `docker logs --details` shows before each line. `hostname` is the name of
/// this machine.
pub(crate) fn log_details(container: &ContainerDetails, hostname: &str) -> String {
    let ContainerDetails { id, name, image_id, config, .. } = container;
    let details = if let Some(json) = &config.spec.log_extras.json {
        let values = TagValues { id, name, image_id, image: &config.spec.image, hostname };
        values.attributes(json, &config.spec.labels).into_iter().collect()
    } else {
        let StoredRequest { config, host_config } = StoredRequest::of(container);
        log_fields(&host_config.log_config.config, &config.labels, config.env.as_deref().unwrap_or_default())
    };
    let details: Vec<String> = details.into_iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("{} ", details.join(","))
}

/// Returns a log line in the format for clients: first the time if `timestamps` is set, then the
/// details, then the text of the line.
pub(crate) fn log_text(line: &LogLine, timestamps: bool, details: &str) -> Vec<u8> {
    let mut text = Vec::new();
    if timestamps {
        text.extend_from_slice(rfc3339_fixed(line.at_ns()).as_bytes());
        text.push(b' ');
    }
    text.extend_from_slice(details.as_bytes());
    text.extend_from_slice(&line.bytes);
    if !line.partial {
        text.push(b'\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use skep_runtime::logs::Stream;

    use super::*;

    #[test]
    fn log_timestamp_has_nine_decimal_places() {
        let mut line = LogLine {
            at_ms: 1_500_000_000_100,
            rest_ns: 0,
            stream: Stream::Stdout,
            bytes: b"hi".to_vec(),
            partial: false,
        };
        assert_eq!(log_text(&line, true, ""), b"2017-07-14T02:40:00.100000000Z hi\n");
        line.partial = true;
        assert_eq!(log_text(&line, false, "a=b "), b"a=b hi");
    }
}
