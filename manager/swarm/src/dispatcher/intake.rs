//! Checks each message from an agent when it arrives, before its strings are stored in memory or in
//! the Raft log.
//!
//! An error message or hostname that is too long is shortened in the middle. Other strings, such as
//! a container id, would be useless if shortened. If such a string is too long, the dispatcher
//! refuses the item that contains it, and accepts the rest of the message. The dispatcher does not
//! end the session, because the agent would reconnect and send the same string again.

use std::fmt;

use skep_proto::convert::required;
use skep_proto::model::data::DATA_BYTES_MAX;
use skep_proto::model::text::shorten;
use skep_proto::model::{ClusterEpoch, FeatureLevel, NodeDescription, Platform, TaskId, TaskStatus};
use skep_proto::pb;

use super::error::DispatchError;
use skep_manager_state::limits::{
    ENGINE_LABELS_BYTES_MAX, MANAGERS_NAMED_MAX, NAME_BYTES_MAX, REASON_BYTES_MAX, SERVICE_PORTS_MAX,
};
use skep_manager_state::store::NodeCredentials;

/// Length in bytes of a SHA-256 digest. Agents identify root certificates by such digests.
const DIGEST_LEN: usize = 32;

/// Names of the message fields that were shortened or removed because they were too long.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShortenedTexts(Vec<&'static str>);

impl ShortenedTexts {
    /// Returns whether no field was too long.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn shorten(&mut self, what: &'static str, text: String, max: usize) -> String {
        if text.len() <= max {
            return text;
        }
        self.0.push(what);
        shorten(&text, max).into_owned()
    }
}

impl fmt::Display for ShortenedTexts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

/// The contents of a `Hello` message, which is the first message of an agent.
#[derive(Debug)]
pub struct AgentHello {
    /// Description of the machine.
    pub description: Box<NodeDescription>,
    /// The feature level at which the description was read.
    pub level: FeatureLevel,
    /// The address that the agent has reported for itself. Empty if unknown.
    pub address: String,
    /// Time on the machine's clock when the agent sent the `Hello` message. 0 if the agent does not
    /// know the time.
    pub clock_ms: u64,
    /// The credentials that the node uses now.
    pub credentials: Option<NodeCredentials>,
    /// The latest cluster epoch that the agent knows.
    pub epoch: ClusterEpoch,
    /// HOST:PORT of the managers that the agent knows.
    pub managers: Vec<String>,
}

/// Reads a `Hello` message. Also returns the names of the fields that were too long.
#[must_use]
pub(crate) fn read_hello(hello: pb::Hello, level: FeatureLevel) -> (AgentHello, ShortenedTexts) {
    let (description, mut cut) = read_description(hello.description.unwrap_or_default(), level);
    let mut managers = hello.managers;
    let named = managers.len();
    managers.retain(|address| address.len() <= NAME_BYTES_MAX);
    managers.truncate(MANAGERS_NAMED_MAX);
    if managers.len() < named {
        cut.0.push("managers");
    }
    let mut address = hello.address;
    if address.len() > NAME_BYTES_MAX {
        cut.0.push("address");
        address = String::new();
    }
    let credentials = hello.credentials.and_then(|said| {
        let credentials = read_credentials(said);
        cut.0.extend(credentials.is_none().then_some("credentials"));
        credentials
    });
    let (clock_ms, epoch) = (hello.clock_ms, ClusterEpoch(hello.epoch));
    (AgentHello { description, level, address, clock_ms, credentials, epoch, managers }, cut)
}

/// Reads the credentials of an agent. Returns `None` if the digest of a root certificate is too
/// long.
#[must_use]
pub(crate) fn read_credentials(said: pb::Credentials) -> Option<NodeCredentials> {
    let pb::Credentials { root, trust, lock } = said;
    (root.len().max(trust.len()) <= DIGEST_LEN).then_some(NodeCredentials { root, trust, lock })
}

/// Reads a node description. If the labels are too long in total, the last labels are dropped. A
/// label is never shortened, because it would then be a different label.
#[must_use]
pub(crate) fn read_description(
    said: pb::NodeDescription,
    level: FeatureLevel,
) -> (Box<NodeDescription>, ShortenedTexts) {
    let mut cut = ShortenedTexts::default();
    let mut read = NodeDescription::from(said);
    read.limit_to(level);
    let mut name = |what, text: &mut String| *text = cut.shorten(what, std::mem::take(text), NAME_BYTES_MAX);
    let Platform { os, architecture } = &mut read.platform;
    name("hostname", &mut read.hostname);
    name("operating system", os);
    name("architecture", architecture);
    name("engine version", &mut read.engine_version);
    read.trouble = cut.shorten("trouble", read.trouble, REASON_BYTES_MAX);
    let (labels, mut bytes) = (read.engine_labels.len(), 0);
    read.engine_labels.retain(|key, value| {
        bytes += key.len() + value.len();
        bytes <= ENGINE_LABELS_BYTES_MAX
    });
    if read.engine_labels.len() < labels {
        cut.0.push("engine labels");
    }
    let (kinds, mut bytes) = (read.generic_resources.len(), 0);
    read.generic_resources.retain(|resource| {
        bytes += resource.names.iter().chain([&resource.kind]).map(|text| text.len() + 1).sum::<usize>();
        bytes <= ENGINE_LABELS_BYTES_MAX
    });
    cut.0.extend((read.generic_resources.len() < kinds).then_some("generic resources"));
    read.data.truncate(DATA_BYTES_MAX);
    (Box::new(read), cut)
}

/// Reads the status report for one task.
///
/// # Errors
/// If the report is malformed, or if a field is too long and cannot be shortened.
pub(crate) fn read_report(said: pb::TaskReport) -> Result<(TaskId, TaskStatus), DispatchError> {
    let task = TaskId::from_bytes(&said.task).map_err(|error| DispatchError::Message(error.into()))?;
    let mut status = required(said.status, "task report", "status")?;
    let too_large = |what, size: usize, max| {
        if size > max { Err(DispatchError::TooLarge { task, what, size, max }) } else { Ok(()) }
    };
    too_large("bytes in its container id", status.container_id.len(), NAME_BYTES_MAX)?;
    too_large("ports", status.ports.len(), SERVICE_PORTS_MAX)?;
    for text in [&mut status.message, &mut status.error] {
        if text.len() > REASON_BYTES_MAX {
            *text = shorten(text, REASON_BYTES_MAX).into_owned();
        }
    }
    Ok((task, TaskStatus::try_from(status)?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost::Message as _;

    use super::*;

    fn huge() -> String {
        "é".repeat(2 << 20)
    }

    #[test]
    fn huge_strings_in_a_hello_message_are_shortened() {
        let labels = [("a", "1".to_owned()), ("b", huge()), ("z", "9".to_owned())];
        let said = pb::NodeDescription {
            hostname: huge(),
            platform: Some(pb::Platform { os: huge(), architecture: huge() }),
            resources: None,
            engine_version: huge(),
            engine_labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
            trouble: huge(),
            ..Default::default()
        };
        let hello = pb::Hello {
            description: Some(said),
            address: huge(),
            managers: [vec![huge()], vec!["m:1".to_owned(); 100]].concat(),
            credentials: Some(pb::Credentials { root: vec![1; 33], ..pb::Credentials::default() }),
            ..pb::Hello::default()
        };
        let (greeting, cut) = read_hello(hello, FeatureLevel::NEWEST);
        let said = pb::NodeDescription::from(&*greeting.description);
        assert!(said.encoded_len() < 4 * NAME_BYTES_MAX + REASON_BYTES_MAX + 100, "{}", said.encoded_len());
        assert!(said.hostname.starts_with('é') && said.engine_labels == BTreeMap::from([("a".into(), "1".into())]));
        assert_eq!((greeting.address.as_str(), greeting.managers.len()), ("", MANAGERS_NAMED_MAX));
        assert_eq!(greeting.credentials, None);
        let expected = "hostname, operating system, architecture, engine version, trouble, engine labels, managers, address, \
                    credentials";
        assert_eq!(cut.to_string(), expected);
    }

    #[test]
    fn normal_node_description_is_not_shortened() {
        let labels = BTreeMap::from([("zone".to_owned(), "a".repeat(ENGINE_LABELS_BYTES_MAX - 4))]);
        let usual = NodeDescription {
            hostname: "h".repeat(64),
            trouble: "the disk is full".into(),
            engine_labels: labels,
            ..NodeDescription::default()
        };
        let (read, cut) = read_description((&usual).into(), FeatureLevel::NEWEST);
        assert!(cut.is_empty() && *read == usual, "{cut}");
    }

    #[test]
    fn report_with_a_huge_container_id_is_refused() {
        let task = TaskId::new(1);
        let item = |status| read_report(pb::TaskReport { task: task.to_bytes(), status: Some(status) });
        let (_, status) = item(pb::TaskStatus { error: huge(), message: huge(), ..Default::default() }).unwrap();
        assert!(status.error.len() <= REASON_BYTES_MAX && status.message.len() <= REASON_BYTES_MAX);
        let refused = item(pb::TaskStatus { container_id: huge(), ..Default::default() }).unwrap_err();
        let expected = format!(
            "accept the report on task {task}: it has 4194304 bytes in its container id, and at most {NAME_BYTES_MAX} are allowed"
        );
        assert_eq!(refused.to_string(), expected);
        let ports = vec![
            pb::PortConfig { protocol: 1, target: 80, published: 1, mode: 2, ..Default::default() };
            SERVICE_PORTS_MAX + 1
        ];
        assert!(item(pb::TaskStatus { ports, ..Default::default() }).is_err());
    }
}
