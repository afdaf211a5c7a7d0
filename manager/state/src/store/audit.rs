//! The audit log: the newest records of each kind, within a size limit.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;
use skep_proto::model::id::ID_PREFIX_MIN;
use skep_proto::pb::{AuditKind, AuditRecord};

use super::state::State;

/// A name of this length begins less than one id in 900 million, so the log is not searched for it.
const UNLIKE_NAMES_FROM: usize = 6;

/// Maximum size of the records of changes in bytes. A new record displaces the oldest ones.
const CHANGES_BYTES_MAX: usize = 4 << 20;
/// The same limit for each other kind. So a flood of refusals displaces only refusals.
const OTHERS_BYTES_MAX: usize = 1 << 20;

/// The records stay encoded, because they are rarely read.
#[derive(Clone, Debug, Default)]
pub(super) struct AuditLog(BTreeMap<AuditKind, RecordQueue>);

#[derive(Clone, Debug, Default)]
struct RecordQueue {
    records: VecDeque<Bytes>,
    bytes: usize,
}

impl AuditLog {
    pub(super) fn add(&mut self, record: &AuditRecord) {
        let max = if record.kind() == AuditKind::Change { CHANGES_BYTES_MAX } else { OTHERS_BYTES_MAX };
        let (queue, encoded) = (self.0.entry(record.kind()).or_default(), record.encode_to_vec());
        queue.bytes += encoded.len();
        queue.records.push_back(encoded.into());
        while queue.bytes > max
            && let Some(oldest) = queue.records.pop_front()
        {
            queue.bytes -= oldest.len();
        }
    }

    /// Returns whether a recorded change concerns an object, such as `service web`, in lower case.
    fn mentions(&self, object: &str) -> bool {
        let part = format!("; {object}: ");
        let changes = self.0.get(&AuditKind::Change).into_iter().flat_map(|queue| &queue.records);
        let mut records = changes.rev().filter_map(|bytes| AuditRecord::decode(&bytes[..]).ok());
        records.any(|it| it.object.eq_ignore_ascii_case(object) || it.detail.to_ascii_lowercase().contains(&part))
    }

    /// Returns the records kind by kind, oldest first.
    pub(super) fn encoded(&self) -> Vec<Bytes> {
        self.0.values().flat_map(|queue| &queue.records).cloned().collect()
    }
}

impl State {
    /// Returns whether a word may select the object of this kind whose id begins with it. A short word
    /// that was a name must not, or the repeated removal of `blog` could remove another object.
    pub fn is_id_prefix(&self, kind: &str, word: &str) -> bool {
        word.len() >= UNLIKE_NAMES_FROM
            || (word.len() >= ID_PREFIX_MIN && !self.audit.mentions(&format!("{kind} {word}").to_ascii_lowercase()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_refusals_stays_within_its_limit_and_displaces_no_change() {
        let mut log = AuditLog::default();
        let record =
            |at, kind: AuditKind| AuditRecord { at, kind: kind.into(), detail: "x".repeat(1000), ..Default::default() };
        log.add(&record(0, AuditKind::Change));
        (1..=5000).for_each(|at| log.add(&record(at, AuditKind::Refusal)));
        let times: Vec<u64> = log.encoded().into_iter().map(|it| AuditRecord::decode(it).unwrap().at).collect();
        assert_eq!((times.first(), times.last()), (Some(&0), Some(&5000)));
        assert!((1000..1100).contains(&times.len()), "{}", times.len());
    }
}
