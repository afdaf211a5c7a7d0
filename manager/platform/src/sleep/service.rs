//! The leader's list of the stacks that requests and commands need awake.
#![expect(async_fn_in_trait, reason = "each trait has one implementation, so callers see that its futures are Send")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use easy_ext::ext;
use parking_lot::Mutex;
use skep_proto::model::ServiceId;
use skep_proto::model::stack::stack_of;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::client::PlatformMemory;
use crate::sleep::SleepRules;
use skep_manager_state::store::{StoreView, Topics};
use skep_manager_swarm::access::service::{ServiceWaker, StaysAwake};

/// A command waits this long for its stack, and then goes on. It may be the repair.
const WAKE_TIME_MAX: Duration = Duration::from_secs(30);

/// Connects the users of stacks with the loop that lets them sleep. All names are in lower case.
#[derive(Debug, Default)]
pub struct StackUses {
    open: Mutex<BTreeMap<String, usize>>,
    /// The stacks that were used since the loop has last looked.
    recent: Mutex<BTreeSet<String>>,
    pub(crate) changed: Notify,
}

impl StackUses {
    /// Wakes a stack, and restarts its idle time.
    pub(crate) fn touch(&self, name: &str) {
        self.recent.lock().insert(name.to_ascii_lowercase());
        self.changed.notify_one();
    }

    pub(crate) fn take_recent(&self) -> BTreeSet<String> {
        std::mem::take(&mut *self.recent.lock())
    }

    pub(crate) fn is_open(&self, name: &str) -> bool {
        self.open.lock().contains_key(name)
    }
}

/// Keeps a stack awake until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct StackUse {
    store: StoreView,
    name: String,
}

impl Drop for StackUse {
    fn drop(&mut self) {
        let uses = self.store.stack_uses();
        {
            let mut open = uses.open.lock();
            if let Some(count @ 2..) = open.remove(&self.name) {
                open.insert(self.name.clone(), count - 1);
            }
        }
        uses.touch(&self.name);
    }
}

/// The calls that keep stacks awake.
#[ext(StackWaking)]
pub impl StoreView {
    /// Returns the stacks that requests and commands need awake.
    fn stack_uses(&self) -> &StackUses {
        &PlatformMemory::of(self).uses
    }

    /// Begins to wake a stack, if this manager leads.
    fn use_stack(&self, name: &str) -> StackUse {
        let name = name.to_ascii_lowercase();
        *self.stack_uses().open.lock().entry(name.clone()).or_default() += 1;
        self.stack_uses().touch(&name);
        StackUse { store: self.clone(), name }
    }

    /// Wakes a stack, and waits until it runs or fails to. So a change meets the same tasks as without sleep:
    /// it replaces them in its order, and is judged and rolled back as usual.
    async fn wake_stack(&self, name: &str) -> StackUse {
        let used = self.use_stack(name);
        used.until_awake().await;
        used
    }

    /// Like [`Self::use_stack`], for the stack of a service.
    fn use_stack_of(&self, service: ServiceId) -> Option<StackUse> {
        let name = stack_of(&self.read().service(service)?.spec.labels)?.to_owned();
        Some(self.use_stack(&name))
    }

    /// Like [`Self::wake_stack`], for the stack of a service.
    async fn wake_stack_of(&self, service: Option<ServiceId>) -> Option<StackUse> {
        let used = self.use_stack_of(service?)?;
        used.until_awake().await;
        Some(used)
    }
}

/// Wakes the stacks of the services to which users connect.
#[derive(Debug)]
pub struct StackWaker(pub StoreView);

#[async_trait::async_trait]
impl ServiceWaker for StackWaker {
    fn keep_awake(&self, service: ServiceId) -> Option<StaysAwake> {
        Some(Box::new(self.0.use_stack_of(service)?))
    }

    async fn wake(&self, service: Option<ServiceId>) -> Option<StaysAwake> {
        Some(Box::new(self.0.wake_stack_of(service).await?))
    }
}

impl StackUse {
    async fn until_awake(&self) {
        if !self.store.read().needs_waking(&self.name) {
            return;
        }
        let mut subscription = self.store.subscribe_to(Topics { services: true, objects: true, ..Topics::NONE });
        let has_woken = || self.store.read().has_woken(&self.name);
        let waking = async {
            while !has_woken() {
                subscription.changed().await;
            }
        };
        let _ = timeout(WAKE_TIME_MAX, waking).await;
    }
}
