//! Validates and applies changes to stack objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{
    Object, ObjectContent, ObjectId, ObjectKind, ObjectSpec, RunState, Service, ServiceId, SpecOutcome,
};
use skep_proto::pb;

use super::super::State;
use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::check_version;

impl State {
    /// Returns a stack's stored object and its content.
    #[must_use]
    pub fn stack(&self, name: &str) -> Option<(&Object, &StackContent)> {
        let object = self.object_by_name(ObjectKind::Stack, name)?;
        if let ObjectContent::Stack(content) = &object.spec.content { Some((&**object, content)) } else { None }
    }

    /// Returns whether a new service must wait for other services of its stack before it gets
    /// tasks.
    #[must_use]
    pub fn is_held_by_stack(&self, service: &Service) -> bool {
        let stack = stack_of(&service.spec.labels).and_then(|name| self.stack(name));
        !service.removing && stack.is_some_and(|(_, stack)| stack.dependencies_of(service.id).is_some())
    }
}

impl ApplyContext<'_> {
    pub(in super::super) fn change_stack(
        &mut self,
        id: ObjectId,
        was: u64,
        change: pb::StackChange,
    ) -> Result<(), Refusal> {
        let before = self.state.stack(&change.name);
        check_version("stack", &change.name, before.map_or(0, |(object, _)| object.meta.version), was)?;
        if before.is_some_and(|(object, _)| object.id != id) {
            return Err(Refusal::NoObject(id));
        }
        let meta = self.new_meta(before.map(|(object, _)| &object.meta));
        let labels = before.map_or_else(BTreeMap::new, |(object, _)| object.spec.labels.clone());
        let mut stack = before.map(|(_, stack)| stack.clone()).unwrap_or_default();
        // Notify the orchestrator about the services that no longer wait, and about those that sleep.
        let waited = stack.rollout.waiting.iter().map(|waiting| &waiting.id).chain(&stack.rollout.asleep);
        let waited = waited.chain(change.rollout.iter().flat_map(|rollout| &rollout.asleep));
        self.effects.changed.services.extend(waited.filter_map(|id| ServiceId::from_bytes(id).ok()));
        if change.forgets_history {
            stack.revisions.clear();
        }
        if let (Some(newest), Some(outcome)) = (stack.revisions.last_mut(), change.outcome) {
            newest.outcome = Some(outcome);
        }
        stack.revisions.extend(change.added);
        stack.rollout = change.rollout.unwrap_or_default();
        stack.trim();
        self.state.check_hosts(&super::route::planned_routes(&stack), Some(&change.name), "")?;
        let spec = ObjectSpec { name: change.name, labels, content: ObjectContent::Stack(stack) };
        self.write_object((ObjectKind::Stack, id), Some(Object { id, meta, spec, versions: Default::default() }));
        change.restored_volumes.into_iter().for_each(|volumes| self.restore_volume_nodes(volumes));
        let restored = change.restored.unwrap_or_default();
        restored.services.iter().for_each(|name| self.mark_as_restored(name, restored.after_failure));
        Ok(())
    }

    /// Completes the change of a service to which this transaction has given an earlier spec.
    fn mark_as_restored(&mut self, name: &str, after_failure: bool) {
        let Some(mut service) = self.state.service_by_name(name).map(|it| Service::clone(it)) else { return };
        let version = service.spec_version;
        if let Some(job) = &mut service.job_status {
            job.runs.pop_if(|run| run.spec_version == version);
            for run in job.runs.iter_mut().filter(|it| it.state == RunState::Replaced && it.ended_at == Some(self.at)) {
                "a rollback of the stack has stopped it".clone_into(&mut run.message);
            }
        }
        if after_failure {
            service.previous_spec = None;
            if let Some(failed) = service.history.past.last_mut().filter(|last| last.spec_version + 1 == version) {
                Arc::make_mut(failed).outcome = SpecOutcome::Failed;
            }
        }
        self.write_service(service.id, Some(service));
    }
}
