//! Translates the log driver of a request, and formats log lines for clients.

use skep_engine::container::{log_fields, log_target};
use skep_runtime::ContainerSpec;
use skep_runtime::container::LogTarget;
use skep_runtime::logs::LogLine;

use super::host_config::LogConfig;
use super::{ContainerBody, StoredRequest};
use crate::error::HttpError;
use crate::request::rfc3339_fixed;

/// Translates the log driver and its options.
pub(super) fn target(body: &ContainerBody) -> Result<LogTarget, HttpError> {
    let LogConfig { r#type: driver, config: options } = &body.host_config.log_config;
    let (labels, env) = (body.labels.clone(), body.env.clone().unwrap_or_default());
    Ok(log_target(driver, options, &ContainerSpec { labels, env, ..ContainerSpec::default() })?)
}

/// Returns the text that `docker logs --details` shows before each line.
pub(crate) fn log_details(request: &StoredRequest) -> String {
    let config = &request.config;
    let options = &request.host_config.log_config.config;
    let details = log_fields(options, &config.labels, config.env.as_deref().unwrap_or_default());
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
    use std::collections::BTreeMap;

    use skep_runtime::logs::Stream;

    use super::*;
    use crate::request::parse_json;

    fn translate(text: &str) -> Result<LogTarget, String> {
        let text = format!(r#"{{"Labels":{{"a":"b"}},"Env":["X=1"],"HostConfig":{{"LogConfig":{text}}}}}"#);
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        target(&body).map_err(|error| error.message)
    }

    #[test]
    fn log_drivers_are_translated() {
        assert_eq!(translate("{}").unwrap(), LogTarget::default());
        assert_eq!(
            translate(r#"{"Type":"json-file","Config":{"max-size":"10m","max-file":"3"}}"#).unwrap(),
            LogTarget::Files { file_bytes: 10_000_000, files: 3 }
        );
        let fields = BTreeMap::from([("X".to_owned(), "1".to_owned()), ("a".to_owned(), "b".to_owned())]);
        assert_eq!(
            translate(r#"{"Type":"journald","Config":{"labels":"a,c","env":"X"}}"#).unwrap(),
            LogTarget::Journald { tag: String::new(), fields }
        );
        assert_eq!(translate(r#"{"Type":"none"}"#).unwrap(), LogTarget::None);
        assert_eq!(
            translate(r#"{"Type":"asdf"}"#).unwrap_err(),
            "error looking up logging plugin asdf: plugin \"asdf\" not found"
        );
        let unknown = translate(r#"{"Type":"local","Config":{"x":"1"}}"#).unwrap_err();
        assert_eq!(unknown, "unknown log opt 'x' for local log driver");
    }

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

    #[test]
    fn log_options_accept_the_same_forms_as_in_docker() {
        for (size, file_bytes) in [("1.5m", 1_500_000), ("10MiB", 10_000_000), ("2 kb", 2_000), ("512", 512)] {
            let text = format!(r#"{{"Config":{{"max-size":"{size}"}}}}"#);
            assert_eq!(translate(&text).unwrap(), LogTarget::Files { file_bytes, files: 1 });
        }
        translate(r#"{"Type":"syslog","Config":{"mode":"non-blocking","max-buffer-size":"4m"}}"#).unwrap();
        assert_eq!(translate(r#"{"Config":{"x":"1"}}"#).unwrap_err(), "unknown log opt 'x' for json-file log driver");
    }
}
