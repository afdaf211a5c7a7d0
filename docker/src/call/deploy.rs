//! Notices which services a client deploys together.
//!
//! `docker stack deploy` lists the services of its stack, and then creates or updates each service of
//! its files, all on one connection. No call says which services the files have. But the managers must
//! know that, to tell a renamed service from a second one that shares a volume on purpose.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::pb;

/// Maximum number of services that a connection remembers. It forgets the oldest first.
const NAMES_MAX: usize = 1_024;

/// The stack that a connection has listed last, and the services that it has sent since.
#[derive(Clone, Debug, Default)]
pub(crate) struct StackDeploy(Arc<Mutex<(String, Vec<String>)>>);

impl StackDeploy {
    fn lock(&self) -> MutexGuard<'_, (String, Vec<String>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a deploy if a list of services has the label of a stack as its filter.
    pub(crate) fn begin(&self, filter: &str) {
        if let Some((NAMESPACE_LABEL, stack)) = filter.split_once('=') {
            *self.lock() = (stack.to_owned(), Vec::new());
        }
    }

    /// Adds a service to the deploy, and returns its services so far. Returns `None` if the service is
    /// no part of a deploy.
    pub(crate) fn add(&self, spec: &pb::ServiceSpec) -> Option<pb::DeployedServices> {
        let (stack, names) = &mut *self.lock();
        if stack_of(&spec.labels) != Some(stack) {
            return None;
        }
        names.drain(..names.len().saturating_sub(NAMES_MAX));
        names.push(spec.name.clone());
        Some(pb::DeployedServices { names: names.clone() })
    }
}
