//! Collects the audit records and uses of tokens that belong to no transaction, for a common write.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::text::{NAME_BYTES_MAX, REASON_BYTES_MAX, shorten};
use skep_proto::model::{ApiToken, ApiTokenId, Moment};
use skep_proto::pb::{self, AuditKind, AuditRecord};

use skep_manager_state::store::State;

/// Maximum number of waiting records of one kind. Further events are only counted.
const RECORDS_MAX: usize = 256;
/// The time for which refusals and uses of tokens wait for other records.
const PATIENCE: Duration = Duration::from_secs(60);
/// A use of a token is stored only if its stored use is older than this.
const USE_PRECISION: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct AuditBacklog {
    waiting: BTreeMap<AuditKind, Vec<AuditRecord>>,
    /// The records of the write in progress.
    writing: Vec<AuditRecord>,
    uses: BTreeMap<ApiTokenId, Moment>,
    due: Option<Moment>,
}

/// Returns the record with texts of a limited length.
pub(super) fn bounded(mut record: AuditRecord) -> AuditRecord {
    let AuditRecord { actor, node, peer, action, object, stack, detail, .. } = &mut record;
    let names = [actor, node, peer, action, object, stack].map(|text| (text, NAME_BYTES_MAX));
    for (text, max) in names.into_iter().chain([(detail, REASON_BYTES_MAX)]).filter(|(text, max)| text.len() > *max) {
        *text = shorten(text, max).into_owned();
    }
    record
}

impl AuditBacklog {
    pub(super) fn add(&mut self, record: AuditRecord, now: Moment) {
        let (kind, record) = (record.kind(), bounded(record));
        self.write_by(if kind == AuditKind::Refusal { now + PATIENCE } else { now });
        let waiting = self.waiting.entry(kind).or_default();
        fn key(it: &AuditRecord) -> [&String; 6] {
            [&it.detail, &it.peer, &it.actor, &it.action, &it.object, &it.node]
        }
        let same = waiting.iter().position(|other| kind == AuditKind::Refusal && key(other) == key(&record));
        if let Some(counter) = waiting.get_mut(same.unwrap_or(RECORDS_MAX)) {
            counter.repeats = counter.repeats.saturating_add(record.repeats).saturating_add(1);
        } else if waiting.len() < RECORDS_MAX {
            waiting.push(record);
        } else {
            let AuditRecord { at, kind, repeats, .. } = record;
            let detail = "too many events to record each one".to_owned();
            waiting.push(AuditRecord { at, kind, repeats, detail, ..Default::default() });
        }
    }

    pub(super) fn note_use(&mut self, token: &ApiToken, now: Moment) {
        self.uses.insert(token.id, now);
        if token.last_used_at.is_none_or(|stored| now.since(stored) > USE_PRECISION) {
            self.write_by(now + PATIENCE);
        }
    }

    fn write_by(&mut self, at: Moment) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn last_use(&self, token: &ApiToken) -> Option<Moment> {
        self.uses.get(&token.id).copied().max(token.last_used_at)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &AuditRecord> {
        self.writing.iter().chain(self.waiting.values().flatten())
    }

    /// Returns the next batch if it is due.
    pub(super) fn begin_write(&mut self, state: &State, now: Moment) -> Option<pb::AuditBatch> {
        self.due.take_if(|due| *due <= now)?;
        self.writing = std::mem::take(&mut self.waiting).into_values().flatten().collect();
        self.uses.retain(|id, at| state.api_token(*id).is_some_and(|token| token.last_used_at < Some(*at)));
        let last_uses = self.uses.iter().map(|(id, at)| (id.to_string(), at.0)).collect();
        Some(pb::AuditBatch { records: self.writing.clone(), last_uses })
    }

    /// Ends a write. After a failure, its records wait for another attempt.
    pub(super) fn end_write(&mut self, is_stored: bool, now: Moment) {
        let records = std::mem::take(&mut self.writing);
        if !is_stored {
            records.into_iter().for_each(|record| self.add(record, now + PATIENCE));
        }
    }
}

/// Returns whether a record meets the conditions of a request.
pub(super) fn is_selected(request: &pb::ListAuditRequest, record: &AuditRecord) -> bool {
    let has = |wanted: &[String], text: &str, separator| {
        let (first, second) = text.split_once(separator).unwrap_or((text, text));
        wanted.is_empty()
            || wanted.iter().any(|word| [text, first, second].iter().any(|it| it.eq_ignore_ascii_case(word)))
    };
    let is_part = |name: &String| record.kind() == AuditKind::Change && record.detail.contains(&format!(" {name}: "));
    let login = record.actor.strip_prefix("token:");
    record.at >= request.since
        && (request.until == 0 || record.at <= request.until)
        && (request.kinds.is_empty() || request.kinds.contains(&record.kind))
        && (has(&request.actors, &record.actor, ':') || login.is_some_and(|name| has(&request.actors, name, ':')))
        && has(&request.nodes, &record.node, ' ')
        && has(&request.actions, &record.action, ' ')
        && has(&request.stacks, &record.stack, ' ')
        && (has(&request.objects, &record.object, ' ') || request.objects.iter().any(is_part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_refusals_is_counted_and_shares_one_late_write() {
        let (mut backlog, state, now) = (AuditBacklog::default(), State::default(), Moment(1));
        for number in 0..3000 {
            let peer = (number % 1000).to_string();
            backlog.add(AuditRecord { kind: AuditKind::Refusal.into(), peer, ..Default::default() }, now);
        }
        assert_eq!(backlog.begin_write(&state, now + PATIENCE / 2), None);
        let records = backlog.begin_write(&state, now + PATIENCE).unwrap().records;
        assert_eq!((records.len(), records.iter().map(|it| it.repeats + 1).sum()), (RECORDS_MAX + 1, 3000));

        backlog.end_write(false, now);
        assert_eq!(backlog.begin_write(&state, now + PATIENCE * 2).unwrap().records, records);
        backlog.end_write(true, now);
        assert_eq!(backlog.begin_write(&state, now + PATIENCE * 9), None);
    }
}
