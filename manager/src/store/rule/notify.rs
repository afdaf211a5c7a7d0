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
pub struct NotifyRecord(pub(crate) Arc<pb::NotifyState>);

impl fmt::Debug for NotifyRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifyRecord").field("version", &self.0.version).finish_non_exhaustive()
    }
}

impl Change {
    /// Returns the change that replaces the state of the notifications.
    #[doc(hidden)]
    #[must_use]
    pub fn notify(state: pb::NotifyState) -> Self {
        Self::SetNotify(NotifyRecord(Arc::new(state)))
    }
}

impl State {
    /// Returns the state of the notifications.
    #[doc(hidden)]
    #[must_use]
    pub fn notify(&self) -> &pb::NotifyState {
        &self.notify.0
    }

    /// Forgets the webhook, so that a copy of the swarm posts nothing.
    #[doc(hidden)]
    pub fn switch_notify_off(&mut self) {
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
