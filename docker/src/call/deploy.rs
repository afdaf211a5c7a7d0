//! Notices which services a client deploys together.
//!
//! `docker stack deploy` lists the services of its stack, and then creates or updates each service of
//! its files, all on one connection. No call says which services the files have. But the managers must
//! know that, to tell a renamed service from a second one that shares a volume on purpose.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::pb;

/// Maximum number of services that a connection remembers. It forgets the oldest first.
const NAMES_MAX: usize = 1_024;

/// The services that were pruned before a service was refused, by its name. A repeat of that deploy prunes nothing.
static REFUSED: Mutex<BTreeMap<String, Vec<String>>> = Mutex::new(BTreeMap::new());

/// The stack that a connection has listed last, and the services that it has removed or sent since.
#[derive(Clone, Debug, Default)]
pub(crate) struct StackDeploy(Arc<Mutex<(String, pb::DeployedServices)>>);

fn remember(names: &mut Vec<String>, name: &str) {
    names.drain(..names.len().saturating_sub(NAMES_MAX));
    names.push(name.to_owned());
}

impl StackDeploy {
    fn lock(&self) -> MutexGuard<'_, (String, pb::DeployedServices)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a deploy if a list of services has the label of a stack as its filter.
    pub(crate) fn begin(&self, filter: &str) {
        let Some((NAMESPACE_LABEL, stack)) = filter.split_once('=') else { return };
        let mut deploy = self.lock();
        // Docker lists the stack again after its prune.
        if deploy.0 != stack || !deploy.1.names.is_empty() {
            *deploy = (stack.to_owned(), pb::DeployedServices::default());
        }
    }

    /// Notes the removal of a service.
    pub(crate) fn prune(&self, spec: &pb::ServiceSpec) {
        let (stack, services) = &mut *self.lock();
        if stack_of(&spec.labels) == Some(stack) {
            remember(&mut services.pruned, &spec.name);
        }
    }

    /// Keeps the prune of this deploy for the next one that sends a service.
    pub(crate) fn note_refusal(&self, service: &str) {
        let pruned = std::mem::take(&mut self.lock().1.pruned);
        if pruned.is_empty() {
            return;
        }
        let mut refused = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.len() >= NAMES_MAX {
            refused.pop_first();
        }
        refused.insert(service.to_owned(), pruned);
    }

    /// Adds a service to the deploy, and returns its services so far. Returns `None` if the service is
    /// no part of a deploy.
    pub(crate) fn add(&self, spec: &pb::ServiceSpec) -> Option<pb::DeployedServices> {
        let (stack, services) = &mut *self.lock();
        if stack_of(&spec.labels) != Some(stack) {
            return None;
        }
        // The client has removed the whole stack, so the other services may return too.
        if services.pruned.contains(&spec.name) {
            services.pruned.clear();
        }
        services
            .pruned
            .extend(REFUSED.lock().unwrap_or_else(PoisonError::into_inner).remove(&spec.name).unwrap_or_default());
        remember(&mut services.names, &spec.name);
        Some(services.clone())
    }
}
