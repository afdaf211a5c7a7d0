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

/// Lives as long as the connection of a client.
#[derive(Debug, Default)]
pub struct DockerSession(StackDeploy);

impl DockerSession {
    /// Marks a request as one of this connection.
    pub fn attach<B>(&self, request: &mut http::Request<B>) {
        request.extensions_mut().insert(self.0.clone());
    }
}

/// The stack that a connection has listed last, and the services that it has removed or sent since.
#[derive(Clone, Debug, Default)]
pub(crate) struct StackDeploy(Arc<Mutex<DeployProgress>>);

#[derive(Debug, Default)]
struct DeployProgress {
    stack: String,
    services: pb::DeployedServices,
}

fn remember(names: &mut Vec<String>, name: &str) {
    names.drain(..names.len().saturating_sub(NAMES_MAX));
    names.push(name.to_owned());
}

impl StackDeploy {
    fn lock(&self) -> MutexGuard<'_, DeployProgress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a deploy if a list of services has the label of a stack as its filter.
    pub(crate) fn begin(&self, filter: &str) {
        let Some((NAMESPACE_LABEL, stack)) = filter.split_once('=') else { return };
        let mut deploy = self.lock();
        // Docker lists the stack again after its prune.
        if deploy.stack != stack || !deploy.services.names.is_empty() {
            *deploy = DeployProgress { stack: stack.to_owned(), ..DeployProgress::default() };
        }
    }

    /// Notes the removal of a service.
    pub(crate) fn prune(&self, spec: &pb::ServiceSpec) {
        let DeployProgress { stack, services } = &mut *self.lock();
        if stack_of(&spec.labels) == Some(stack) {
            remember(&mut services.pruned, &spec.name);
        }
    }

    /// Adds a service to the deploy, and returns its services so far. Returns `None` if the service is
    /// no part of a deploy.
    pub(crate) fn add(&self, spec: &pb::ServiceSpec) -> Option<pb::DeployedServices> {
        let DeployProgress { stack, services } = &mut *self.lock();
        if stack_of(&spec.labels) != Some(stack) {
            return None;
        }
        // The client has removed the whole stack, so the other services may return too.
        if services.pruned.contains(&spec.name) {
            services.pruned.clear();
        }
        remember(&mut services.names, &spec.name);
        Some(services.clone())
    }
}
