//! Stores the webhook of the swarm, and the problems that were announced there.

use std::fmt;
use std::sync::Arc;

use skep_proto::pb;

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::{Change, State};
use super::check_version;

/// The state of the notifications. `Debug` omits it, because the URL is a credential.
#[derive(Clone, Default, PartialEq)]
pub struct NotifyRecord(pub Arc<pb::NotifyState>);

impl fmt::Debug for NotifyRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifyRecord").field("version", &self.0.version).finish_non_exhaustive()
    }
}

impl Change {
    /// Returns the change that replaces the state of the notifications.
    #[must_use]
    pub fn notify(state: pb::NotifyState) -> Self {
        Self::SetNotify(NotifyRecord(Arc::new(state)))
    }
}

impl State {
    /// Returns the state of the notifications.
    #[must_use]
    pub fn notify(&self) -> &pb::NotifyState {
        &self.notify.0
    }

    /// Forgets the webhook, so that a copy of the swarm posts nothing.
    pub(crate) fn switch_notify_off(&mut self) {
        self.notify = NotifyRecord::default();
    }
}

impl ApplyContext<'_> {
    pub(in super::super) fn set_notify(&mut self, mut record: NotifyRecord) -> Result<(), Refusal> {
        check_version("state of", &"notifications", self.state.notify().version, record.0.version)?;
        Arc::make_mut(&mut record.0).version += 1;
        self.write_notify(record);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{Cluster, Moment};

    use super::*;
    use crate::fixture::World;
    use crate::fixture::records::transaction;
    use crate::store::{ChangedObjects, StateBuilder, Store};

    const URL: &str = "http://chat.test/a";

    fn set_url(url: &str) -> Vec<Change> {
        vec![Change::notify(pb::NotifyState { url: url.to_owned(), ..Default::default() })]
    }

    fn state_with_webhook() -> State {
        let mut world = World::new(0);
        world.create_cluster(5);
        world.apply(set_url(URL));
        world.state
    }

    #[test]
    fn write_from_an_older_state_is_refused() {
        let mut state = state_with_webhook();
        let results = state.apply(99, vec![transaction(1, set_url(""))], &mut ChangedObjects::default());
        assert_matches!(results[..], [Err(Refusal::Stale { .. })]);
    }

    #[test]
    fn restored_state_keeps_the_webhook_unless_it_is_a_trial() {
        let (store, _) = Store::new();
        store.install(state_with_webhook());
        let mut builder = StateBuilder::default();
        store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
        let mut copy = builder.finish(9);
        assert_eq!(copy.notify().url, URL);
        let fresh = Cluster::clone(copy.cluster().unwrap());
        copy.separate(fresh, |_, _| false, Moment(1)).unwrap();
        assert_eq!(copy.notify().url, "");
    }
}
