//! The pauses of routes. A pause names its stack, so it never passes to the next owner of a host.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::pb;

use super::State;

/// The pauses by stack and host.
pub(super) type PauseTable = BTreeMap<(String, String), Arc<pb::RoutePause>>;

impl State {
    /// Returns all pauses, also those whose routes do not exist at present.
    pub fn pauses(&self) -> impl Iterator<Item = &pb::RoutePause> {
        self.pauses.values().map(AsRef::as_ref)
    }

    /// Returns one pause. `stack` is empty outside of stacks, and `host` is empty for a whole stack.
    pub fn pause(&self, stack: &str, host: &str) -> Option<&pb::RoutePause> {
        self.pauses.get(&(stack.to_ascii_lowercase(), host.to_owned())).map(AsRef::as_ref)
    }

    /// Stores or ends a pause. Returns the value that undoes this.
    pub(super) fn set_pause(&mut self, pause: pb::RoutePause) -> pb::RoutePause {
        let key = (pause.stack.clone(), pause.host.clone());
        let before =
            if pause.is_ended { self.pauses.remove(&key) } else { self.pauses.insert(key.clone(), pause.into()) };
        let (stack, host) = key;
        before.map_or(pb::RoutePause { stack, host, is_ended: true, ..Default::default() }, Arc::unwrap_or_clone)
    }
}
