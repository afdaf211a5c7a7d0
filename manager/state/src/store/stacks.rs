//! Reads what the stored stacks say about their services.

use skep_proto::model::Service;
use skep_proto::model::stack::{StackContent, stack_of};

use super::state::State;

impl State {
    /// Returns the stack of a service, also while the service is being removed.
    pub fn stack_of_service(&self, service: &Service) -> Option<&StackContent> {
        Some(self.stack(stack_of(&service.spec.labels)?)?.1)
    }

    fn stack_around(&self, service: &Service) -> Option<&StackContent> {
        self.stack_of_service(service).filter(|_| !service.removing)
    }

    /// Returns whether a service gets no tasks, because its stack is idle.
    #[must_use]
    pub fn is_asleep(&self, service: &Service) -> bool {
        let asleep = self.stack_around(service).map(|stack| &stack.rollout.asleep);
        asleep.is_some_and(|ids| !ids.is_empty() && ids.contains(&service.id.to_bytes()))
    }

    /// Returns whether the stack of a service is asleep, or has begun to stop its services.
    pub fn is_in_sleeping_stack(&self, service: &Service) -> bool {
        self.stack_around(service).is_some_and(|stack| !stack.rollout.asleep.is_empty())
    }
}
