//! Defines where the shim sends a container's output.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_common::mask::SecretValues;

use super::codec::FileLimits;

/// Where the shim sends the output of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogConfig {
    /// Limits of the log files. `None` means that the output is not stored in files.
    pub files: Option<FileLimits>,
    /// A program that also receives the output.
    pub receiver: Option<ReceiverConfig>,
    /// The JSON file that replaces the compact files.
    #[serde(default)]
    pub json: Option<JsonFile>,
    /// Size of the buffer for the receiver in the non-blocking mode. `None` means the blocking mode.
    #[serde(default)]
    pub buffer_bytes: Option<u64>,
    /// If set, these values and the passwords in URLs are hidden.
    #[serde(default)]
    pub secrets: Option<SecretValues>,
}

/// A log file in the format of Docker's driver `json-file`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonFile {
    /// Path of the current file.
    pub path: PathBuf,
    /// The field `attrs` of each line.
    pub attributes: BTreeMap<String, String>,
}

/// A program that receives the output of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReceiverConfig {
    /// A syslog server.
    Syslog(SyslogConfig),
    /// The journal of systemd on this machine.
    Journald {
        /// Names and values of fields that every journal entry contains. The names must be valid
        /// for the journal.
        fields: Vec<(String, String)>,
    },
}

/// How to send lines to a syslog server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyslogConfig {
    /// The server.
    pub server: SyslogServer,
    /// Number of the facility, from 0 to 23.
    pub facility: u8,
    /// Format of the messages.
    pub format: SyslogFormat,
    /// Text that marks the lines of this container.
    pub tag: String,
    /// Name of this machine.
    pub hostname: String,
}

/// The address of a syslog server. If there are several addresses, the shim uses the first one that
/// is reachable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogServer {
    /// Sockets on this machine, for datagrams or streams.
    Unix(Vec<PathBuf>),
    /// UDP.
    Udp(Vec<SocketAddr>),
    /// TCP.
    Tcp(Vec<SocketAddr>),
}

/// The format of syslog messages. The variants have the same names as the values of Docker's option
/// `syslog-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogFormat {
    /// The format for a syslog server on the same machine. Messages in this format contain no
    /// hostname.
    Local,
    /// RFC 3164.
    Rfc3164,
    /// RFC 5424 with the time in seconds.
    Rfc5424,
    /// RFC 5424 with the time in microseconds.
    Rfc5424Micro,
}

/// The error for an invalid log option. Error messages show this error after the words "failed to".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogOptionError {
    /// The template of the tag is invalid.
    #[error(
        "use the log tag {tag:?}: it may contain {{{{.ID}}}}, {{{{.FullID}}}}, {{{{.Name}}}}, {{{{.ImageID}}}}, {{{{.ImageFullID}}}}, \
             {{{{.ImageName}}}}, {{{{.Hostname}}}}, {{{{.DaemonName}}}} and {{{{index .ContainerLabels \"KEY\"}}}}, but no other template"
    )]
    Tag {
        /// The template.
        tag: String,
    },
    /// The address of the syslog server is invalid.
    #[error("use the syslog address {address:?}: it must be udp://HOST[:PORT], tcp://HOST[:PORT] or unix://PATH")]
    Address {
        /// The address.
        address: String,
    },
    /// The attributes of a JSON file are too large.
    #[error(
        "add {bytes} bytes of attributes to each log line: at most {max} are allowed; select fewer labels and variables"
    )]
    Attributes {
        /// Size of the attributes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The syslog facility does not exist.
    #[error(
        "use the syslog facility {facility:?}: it must be a name such as daemon or local0, or a number from 0 to 23"
    )]
    Facility {
        /// The facility.
        facility: String,
    },
    /// The syslog format does not exist.
    #[error("use the syslog format {format:?}: it must be rfc3164, rfc5424 or rfc5424micro")]
    Format {
        /// The format.
        format: String,
    },
    /// The syslog server or the journal does not accept a connection.
    #[error("connect to {receiver}: {reason}; start it, or choose another log driver")]
    Unreachable {
        /// Name and address of the receiver.
        receiver: String,
        /// The cause.
        reason: String,
    },
    /// The name of the syslog server cannot be resolved.
    #[error("find the syslog server {host}: {reason}")]
    Lookup {
        /// Name and port of the server.
        host: String,
        /// The cause.
        reason: String,
    },
}
