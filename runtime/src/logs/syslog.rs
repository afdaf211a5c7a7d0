//! Parses the options for a syslog server, and creates syslog messages.

use std::path::PathBuf;

use jiff::ZonedDateTime;

use super::{LogLine, LogOptionError, Stream, SyslogConfig, SyslogFormat};

/// Sockets of the machine's syslog server. *Source:* the Go package `log/syslog`, which Docker
/// uses.
const LOCAL_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// Default port of syslog servers. *Source:* RFC 5426 and Docker.
const PORT: u16 = 514;

/// Names of the syslog facilities. The position of a name is the number of the facility. The
/// facilities 12 to 15 have no standard names. *Source:* RFC 5424, section 6.2.1, and Docker.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];

/// Facility that is used if the option is empty. *Source:* Docker.
const DEFAULT_FACILITY: &str = "daemon";

/// The address of a syslog server, before its name is resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyslogAddress {
    /// Sockets on this machine.
    Unix(Vec<PathBuf>),
    /// UDP, with the name or IP address of the server, and the port.
    Udp(String, u16),
    /// TCP, with the name or IP address of the server, and the port.
    Tcp(String, u16),
}

/// Parses the address of a syslog server. An empty string means the server of this machine.
///
/// # Errors
/// [`LogOptionError::Address`].
pub fn parse_address(text: &str) -> Result<SyslogAddress, LogOptionError> {
    let invalid = || LogOptionError::Address { address: text.to_owned() };
    if text.is_empty() {
        return Ok(SyslogAddress::Unix(LOCAL_SOCKETS.map(PathBuf::from).to_vec()));
    }
    let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
    match scheme {
        "unix" | "unixgram" if rest.starts_with('/') => Ok(SyslogAddress::Unix(vec![PathBuf::from(rest)])),
        "udp" => host_and_port(rest).map(|(host, port)| SyslogAddress::Udp(host, port)).ok_or_else(invalid),
        "tcp" => host_and_port(rest).map(|(host, port)| SyslogAddress::Tcp(host, port)).ok_or_else(invalid),
        _ => Err(invalid()),
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address is in brackets.
fn host_and_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, port)) => (host, Some(port.strip_prefix(':')?)),
        None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    };
    let port = port.map_or(Some(PORT), |port| port.parse().ok().filter(|port| *port > 0))?;
    let is_valid = !host.is_empty() && !host.contains(['/', '@', '?', ' ']);
    is_valid.then(|| (host.to_owned(), port))
}

/// Returns the number of a facility. An empty string means `daemon`.
///
/// # Errors
/// [`LogOptionError::Facility`].
pub fn parse_facility(text: &str) -> Result<u8, LogOptionError> {
    let name = if text.is_empty() { DEFAULT_FACILITY } else { text };
    let named = FACILITIES.iter().position(|facility| *facility == name).and_then(|number| u8::try_from(number).ok());
    let number = named.or_else(|| name.parse().ok().filter(|number| usize::from(*number) < FACILITIES.len()));
    number.ok_or_else(|| LogOptionError::Facility { facility: text.to_owned() })
}

/// Parses the name of a format. An empty string means [`SyslogFormat::Local`].
///
/// # Errors
/// [`LogOptionError::Format`].
pub fn parse_format(text: &str) -> Result<SyslogFormat, LogOptionError> {
    match text {
        "" => Ok(SyslogFormat::Local),
        "rfc3164" => Ok(SyslogFormat::Rfc3164),
        "rfc5424" => Ok(SyslogFormat::Rfc5424),
        "rfc5424micro" => Ok(SyslogFormat::Rfc5424Micro),
        _ => Err(LogOptionError::Format { format: text.to_owned() }),
    }
}

/// Replaces spaces and control characters in `text` with underscores. In a syslog message, these
/// characters would end the field too early.
#[must_use]
pub fn field(text: &str) -> String {
    text.chars().map(|c| if c.is_whitespace() || c.is_control() { '_' } else { c }).collect()
}

/// Formats a log line as a syslog message, with the local timestamp `at` and the process id `pid`.
/// The message ends with a newline, which separates messages on a stream.
#[must_use]
pub fn message(config: &SyslogConfig, line: &LogLine, at: &ZonedDateTime, pid: u32) -> Vec<u8> {
    let severity = match line.stream {
        Stream::Stdout => 6,
        Stream::Stderr => 3,
    };
    let (priority, tag, host) = (config.facility * 8 + severity, &config.tag, &config.hostname);
    let head = match config.format {
        SyslogFormat::Local => format!("<{priority}>{} {tag}[{pid}]: ", at.strftime("%b %e %H:%M:%S")),
        SyslogFormat::Rfc3164 => format!("<{priority}>{} {host} {tag}[{pid}]: ", at.strftime("%b %e %H:%M:%S")),
        SyslogFormat::Rfc5424 => {
            format!("<{priority}>1 {} {host} {tag} {pid} {tag} - ", at.strftime("%Y-%m-%dT%H:%M:%S%:z"))
        }
        SyslogFormat::Rfc5424Micro => {
            format!("<{priority}>1 {} {host} {tag} {pid} {tag} - ", at.strftime("%Y-%m-%dT%H:%M:%S%.6f%:z"))
        }
    };
    [head.as_bytes(), &line.bytes, b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::SyslogServer;

    #[test]
    fn syslog_address_can_have_a_port() {
        let udp = |host: &str, port| Ok(SyslogAddress::Udp(host.to_owned(), port));
        assert_eq!(parse_address("udp://logs.lan"), udp("logs.lan", 514));
        assert_eq!(parse_address("udp://[2001:db8::1]:99"), udp("2001:db8::1", 99));
        assert_eq!(parse_address("udp://[::1]"), udp("::1", 514));
        assert_eq!(parse_address("tcp://10.0.0.1:601"), Ok(SyslogAddress::Tcp("10.0.0.1".to_owned(), 601)));
        let unix = |paths: &[&str]| Ok(SyslogAddress::Unix(paths.iter().map(PathBuf::from).collect()));
        assert_eq!(parse_address("unix:///run/log"), unix(&["/run/log"]));
        assert_eq!(parse_address(""), unix(&LOCAL_SOCKETS));
    }

    #[test]
    fn invalid_syslog_address_is_refused() {
        for text in [
            "logs.lan",
            "tcp://",
            "tcp://:5",
            "tcp://a:0",
            "tcp://a:b",
            "unix://run",
            "tcp+tls://a",
            "udp://a/b",
            "udp://[::1]5",
        ] {
            assert_eq!(parse_address(text), Err(LogOptionError::Address { address: text.to_owned() }));
        }
    }

    #[test]
    fn syslog_facility_can_be_a_name_or_a_number() {
        let numbers = ["", "kern", "local7", "23", "5"].map(parse_facility);
        assert_eq!(numbers, [Ok(3), Ok(0), Ok(23), Ok(23), Ok(5)]);
        for text in ["24", "-1", "local8", " "] {
            assert_eq!(parse_facility(text), Err(LogOptionError::Facility { facility: text.to_owned() }));
        }
    }

    #[test]
    fn syslog_messages_have_the_requested_format() {
        let at: ZonedDateTime = "2026-03-01T09:05:07.123456789+01:00[+01:00]".parse().unwrap();
        let line = |stream| LogLine { at_ms: 0, rest_ns: 0, stream, bytes: b"hello".to_vec(), partial: false };
        let text = |format: &str, stream| {
            let config = SyslogConfig {
                server: SyslogServer::Unix(Vec::new()),
                facility: 3,
                format: parse_format(format).unwrap(),
                tag: field("my tag"),
                hostname: "host".to_owned(),
            };
            String::from_utf8(message(&config, &line(stream), &at, 7)).unwrap()
        };
        assert_eq!(text("", Stream::Stdout), "<30>Mar  1 09:05:07 my_tag[7]: hello\n");
        assert_eq!(text("rfc3164", Stream::Stderr), "<27>Mar  1 09:05:07 host my_tag[7]: hello\n");
        assert_eq!(text("rfc5424", Stream::Stdout), "<30>1 2026-03-01T09:05:07+01:00 host my_tag 7 my_tag - hello\n");
        assert_eq!(
            text("rfc5424micro", Stream::Stdout),
            "<30>1 2026-03-01T09:05:07.123456+01:00 host my_tag 7 my_tag - hello\n"
        );
        assert!(parse_format("json").is_err());
    }
}
