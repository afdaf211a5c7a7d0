//! The services that users have removed from their stacks since the last deploy. See `swarm/src/data/replacement.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::pb;

use super::State;

/// Maximum number of records. A further one displaces the oldest.
const FORMER_MAX: usize = 16_384;

/// The keys are the names of the stack and of the service, in lower case.
pub(super) type FormerTable = BTreeMap<(String, String), Arc<pb::FormerService>>;

impl State {
    /// Returns the records of a stack. Their services may have returned in an unfinished deploy.
    pub fn former_services(&self, stack: &str) -> impl Iterator<Item = &Arc<pb::FormerService>> + use<'_> {
        let stack = stack.to_ascii_lowercase();
        let later = self.former.range((stack.clone(), String::new())..);
        later.take_while(move |(key, _)| key.0 == stack).map(|(_, record)| record)
    }

    /// Stores or forgets a record. Returns the record that undoes this.
    pub(super) fn set_former_service(&mut self, record: pb::FormerService) -> pb::FormerService {
        let key = (record.stack.to_ascii_lowercase(), record.name.clone());
        let before = self.former.remove(&key).map_or_else(|| forgotten(&record), Arc::unwrap_or_clone);
        if !record.is_forgotten {
            self.former.insert(key, record.into());
        }
        before
    }

    /// Returns the record that forgets the oldest one, if there are too many.
    pub(super) fn surplus_former_service(&self) -> Option<pb::FormerService> {
        let all = (self.former.len() > FORMER_MAX).then(|| self.former.values())?;
        all.min_by_key(|it| (!it.successors.is_empty(), it.index)).map(|it| forgotten(it))
    }
}

/// Returns the record that removes another one from the state.
pub fn forgotten(record: &pb::FormerService) -> pb::FormerService {
    pb::FormerService {
        stack: record.stack.clone(),
        name: record.name.clone(),
        is_forgotten: true,
        ..Default::default()
    }
}
