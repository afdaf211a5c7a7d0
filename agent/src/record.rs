//! Defines the format of the file with the task list. The file consists of a magic number, a salt,
//! the length of the list, and the list as encrypted protobuf. A later version of Skep can add
//! fields and still read files of this version. The file may be longer than the list. Bytes after
//! the list are ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use prost::Message;
use ring::hmac;
use skep_proto::convert::{ConvertError, required};
use skep_proto::pb;
use skep_proto::seal::{self, KEY_LEN, NONCE_LEN};
use zeroize::Zeroizing;

use crate::order::{Template, TemplateKey};
use crate::worker::{TaskList, TaskRecord};

/// Magic number of the file. The digit is the version of the format.
const MAGIC: &[u8; 8] = b"SKEPTL3\n";

/// Magic number of the previous format, which had a checksum instead of encryption. The agent
/// converts such a file to the current format on its first write.
const MAGIC_2: &[u8; 8] = b"SKEPTL2\n";

/// Magic number of the first format, which had a checksum and no length.
const MAGIC_1: &[u8; 8] = b"SKEPTL1\n";

/// Length of the salt in bytes. Each write uses a new salt, and so a new key.
pub const SALT_LEN: usize = 32;

/// Context string for encrypting the task list. Decryption must use the same string.
const PURPOSE: &str = "skep task list";

/// The reason why a task list cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The magic number is unknown.
    #[error("this version does not know its format")]
    Magic,
    /// The list is damaged, or was encrypted with another key.
    #[error("it is damaged, or the file `key` in the same directory contains another key")]
    Sealed,
    /// The list could be decrypted, but is not valid protobuf.
    #[error("it cannot be decoded")]
    Protobuf(#[from] prost::DecodeError),
    /// The content has an invalid value.
    #[error("it contains an invalid value")]
    Value(#[from] ConvertError),
}

#[derive(Clone, PartialEq, prost::Message)]
struct ListMessage {
    #[prost(message, repeated, tag = "1")]
    templates: Vec<pb::TaskTemplate>,
    #[prost(message, repeated, tag = "2")]
    tasks: Vec<RecordMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RecordMessage {
    #[prost(message, optional, tag = "1")]
    assignment: Option<pb::Assignment>,
    #[prost(message, optional, tag = "2")]
    status: Option<pb::TaskStatus>,
}

/// Derives a single-use key from the task list key and the salt.
fn derive(key: &[u8; KEY_LEN], salt: &[u8]) -> Zeroizing<[u8; KEY_LEN]> {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), salt);
    Zeroizing::new(tag.as_ref().try_into().expect("the digest has the length of a key"))
}

/// Encodes a task list and encrypts it. The salt must be random.
///
/// # Panics
/// Never: the length of the digest is constant.
#[must_use]
pub fn encode(list: &EncodedList, key: &[u8; KEY_LEN], salt: &[u8; SALT_LEN]) -> Vec<u8> {
    ListEncoder::default().encode(list, key, salt)
}

/// A task list whose tasks are already encoded. The agent writes the whole list whenever a task
/// changes, so the worker caches the bytes of each task.
#[derive(Clone, Debug, Default)]
pub struct EncodedList {
    /// Templates that the tasks use.
    pub(crate) templates: Vec<Arc<Template>>,
    /// The results of [`encode_record`], concatenated.
    pub(crate) records: Vec<u8>,
}

impl From<&TaskList> for EncodedList {
    fn from(list: &TaskList) -> Self {
        Self { templates: list.templates.clone(), records: list.records.iter().flat_map(encode_record).collect() }
    }
}

/// Encodes one task as a part of a list.
pub(crate) fn encode_record(record: &TaskRecord) -> Box<[u8]> {
    ListMessage { templates: Vec::new(), tasks: vec![record.into()] }.encode_to_vec().into()
}

/// Encodes task lists. Caches the encoded templates, because templates are large and rarely change.
#[derive(Default)]
pub(crate) struct ListEncoder(BTreeMap<TemplateKey, (Weak<Template>, Zeroizing<Vec<u8>>)>);

/// Omits the templates, because they can contain passwords.
impl fmt::Debug for ListEncoder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ListEncoder").finish_non_exhaustive()
    }
}

impl ListEncoder {
    /// Returns the same bytes as [`encode`].
    pub(crate) fn encode(&mut self, list: &EncodedList, key: &[u8; KEY_LEN], salt: &[u8; SALT_LEN]) -> Vec<u8> {
        self.update_templates(&list.templates);
        // Protobuf merges concatenated messages, so these parts decode as one list.
        let templates = self.0.values().map(|(_, bytes)| bytes.as_slice());
        let parts: Vec<&[u8]> = templates.chain([list.records.as_slice()]).collect();
        // The key is used only once, so the nonce can be constant.
        let body = seal::seal_parts(&derive(key, salt), PURPOSE, [0; NONCE_LEN], &parts);
        [MAGIC.as_slice(), salt, &(body.len() as u64).to_be_bytes(), &body].concat()
    }

    /// Adds new templates to the cache, and evicts unused ones.
    fn update_templates(&mut self, templates: &[Arc<Template>]) {
        if self.0.values().map(|(known, _)| known.as_ptr()).eq(templates.iter().map(Arc::as_ptr)) {
            return;
        }
        let mut before = std::mem::take(&mut self.0);
        for template in templates {
            let known = before.remove(&template.key()).filter(|(old, _)| old.as_ptr() == Arc::as_ptr(template));
            let entry = known.unwrap_or_else(|| {
                let message = ListMessage { templates: vec![(&**template).into()], tasks: Vec::new() };
                (Arc::downgrade(template), Zeroizing::new(message.encode_to_vec()))
            });
            self.0.insert(template.key(), entry);
        }
    }
}

/// Decodes a task list.
///
/// # Errors
/// If the bytes are damaged, were not written by [`encode`], or need another key.
pub fn decode(bytes: &[u8], key: &[u8; KEY_LEN]) -> Result<TaskList, DecodeError> {
    if let Some(rest) = bytes.strip_prefix(MAGIC_1) {
        let (sum, body) = rest.split_first_chunk().ok_or(DecodeError::Sealed)?;
        return decode_clear(*sum, body);
    }
    if let Some(rest) = bytes.strip_prefix(MAGIC_2) {
        let (sum, rest) = rest.split_first_chunk().ok_or(DecodeError::Sealed)?;
        return decode_clear(*sum, body_of(rest)?);
    }
    let rest = bytes.strip_prefix(MAGIC).ok_or(DecodeError::Magic)?;
    let (salt, rest) = rest.split_first_chunk::<SALT_LEN>().ok_or(DecodeError::Sealed)?;
    let clear = seal::open(&derive(key, salt), PURPOSE, body_of(rest)?).ok_or(DecodeError::Sealed)?;
    Ok(ListMessage::decode(clear.as_slice())?.try_into()?)
}

/// Returns the bytes of the list. `bytes` begins with their length.
fn body_of(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let (length, rest) = bytes.split_first_chunk::<8>().ok_or(DecodeError::Sealed)?;
    let length = usize::try_from(u64::from_be_bytes(*length)).map_err(|_| DecodeError::Sealed)?;
    rest.get(..length).ok_or(DecodeError::Sealed)
}

/// Decodes a list in one of the formats without encryption.
fn decode_clear(checksum: [u8; 4], body: &[u8]) -> Result<TaskList, DecodeError> {
    if crc32fast::hash(body).to_be_bytes() != checksum {
        return Err(DecodeError::Sealed);
    }
    Ok(ListMessage::decode(body)?.try_into()?)
}

impl TryFrom<ListMessage> for TaskList {
    type Error = ConvertError;

    fn try_from(message: ListMessage) -> Result<Self, ConvertError> {
        // Skip templates that this version considers invalid. The agent must still start, and tasks
        // that already run with these templates keep running.
        let templates = message.templates.into_iter().filter_map(|template| template.try_into().ok()).map(Arc::new);
        let records = message.tasks.into_iter().map(TryInto::try_into);
        Ok(Self { templates: templates.collect(), records: records.collect::<Result<_, ConvertError>>()? })
    }
}

impl From<&TaskRecord> for RecordMessage {
    fn from(record: &TaskRecord) -> Self {
        Self { assignment: Some((&record.assignment).into()), status: Some((&record.status).into()) }
    }
}

impl TryFrom<RecordMessage> for TaskRecord {
    type Error = ConvertError;

    fn try_from(message: RecordMessage) -> Result<Self, ConvertError> {
        Ok(Self {
            assignment: required(message.assignment, "task record", "assignment")?.try_into()?,
            status: required(message.status, "task record", "status")?.try_into()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;
    use skep_proto::model::{ContainerSpec, DesiredState, Moment, ServiceId, TaskId, TaskSpec, TaskState, TaskStatus};

    use super::*;
    use crate::assignment::TaskAssignment;

    const KEY: [u8; KEY_LEN] = [3; KEY_LEN];

    fn encoded(list: &TaskList) -> Vec<u8> {
        encode(&list.into(), &KEY, &[9; SALT_LEN])
    }

    fn list() -> TaskList {
        let container = ContainerSpec { image: "skep/hello".into(), ..ContainerSpec::default() };
        let template = Template {
            service: ServiceId::new(1),
            spec_version: 2,
            service_name: "web".into(),
            service_labels: [("a".to_owned(), "b".to_owned())].into(),
            spec: TaskSpec { container, ..TaskSpec::default() },
            ports: Vec::new(),
        };
        let assignment = TaskAssignment {
            task: TaskId::new(3),
            template: template.key(),
            slot: 4,
            desired: DesiredState::Running,
            generation: 5,
            named_after: Some(TaskId::new(2)),
        };
        let status = TaskStatus { exit_code: Some(7), ..TaskStatus::new(TaskState::Failed, Moment(6), "started") };
        TaskList { templates: vec![Arc::new(template)], records: vec![TaskRecord { assignment, status }] }
    }

    #[test]
    fn task_list_survives_a_round_trip() {
        assert_eq!(decode(&encoded(&list()), &KEY).unwrap(), list());
        assert_eq!(decode(&encoded(&TaskList::default()), &KEY).unwrap(), TaskList::default());
    }

    #[test]
    fn encoder_removes_replaced_and_unused_templates_from_its_cache() {
        let (mut encoder, mut list) = (ListEncoder::default(), list());
        let mut round_trip =
            |list: &TaskList| decode(&encoder.encode(&list.into(), &KEY, &[9; SALT_LEN]), &KEY).unwrap();
        assert_eq!([round_trip(&list), round_trip(&list)], [list.clone(), list.clone()]);
        Arc::make_mut(&mut list.templates[0]).service_name = "other".to_owned();
        assert_eq!(round_trip(&list), list);
        assert_eq!(round_trip(&TaskList::default()), TaskList::default());
        assert!(encoder.0.is_empty());
    }

    #[test]
    fn environment_variables_are_encrypted_in_the_stored_task_list() {
        let mut list = list();
        Arc::make_mut(&mut list.templates[0]).spec.container.env = vec!["PASSWORD=hunter2".to_owned()];
        let bytes = encoded(&list);
        assert!(!bytes.windows(7).any(|part| part == b"hunter2"));
        assert_eq!(decode(&bytes, &KEY).unwrap(), list);
        assert_matches!(decode(&bytes, &[4; KEY_LEN]), Err(DecodeError::Sealed));
    }

    #[test]
    fn task_lists_in_the_previous_formats_can_be_read() {
        let body = ListMessage { templates: vec![(&*list().templates[0]).into()], tasks: Vec::new() }.encode_to_vec();
        let length = (body.len() as u64).to_be_bytes();
        let old = [MAGIC_2.as_slice(), &crc32fast::hash(&body).to_be_bytes(), &length, &body, b"rest"].concat();
        assert_eq!(decode(&old, &KEY).unwrap().templates, list().templates);
        let first = [MAGIC_1.as_slice(), &crc32fast::hash(&body).to_be_bytes(), &body].concat();
        assert_eq!(decode(&first, &KEY).unwrap().templates, list().templates);
        assert_matches!(decode(&first[..first.len() - 1], &KEY), Err(DecodeError::Sealed));
    }

    #[test]
    fn stored_tasks_survive_an_invalid_template() {
        let mut list = list();
        Arc::make_mut(&mut list.templates[0]).spec = TaskSpec::default();
        let read = decode(&encoded(&list), &KEY).unwrap();
        assert_eq!((read.templates.len(), read.records), (0, list.records));
    }

    #[test]
    fn corruption_of_any_byte_in_the_task_list_is_detected() {
        let good = encoded(&list());
        for place in 0..good.len() {
            let mut bad = good.clone();
            bad[place] ^= 1;
            assert!(decode(&bad, &KEY).is_err(), "byte {place}");
            assert!(decode(&good[..place], &KEY).is_err(), "cut at {place}");
        }
    }

    proptest! {
        #[test]
        fn decoder_does_not_panic_on_any_bytes(bytes: Vec<u8>) {
            let _ = decode(&bytes, &KEY);
            for magic in [MAGIC, MAGIC_2, MAGIC_1] {
                let _ = decode(&[magic.as_slice(), &bytes].concat(), &KEY);
            }
        }
    }
}
