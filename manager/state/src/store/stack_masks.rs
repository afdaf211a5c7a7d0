//! Keeps the stored variables of followed stacks out of the messages about these stacks.
//!
//! A message passes only the mask of its own stack. Otherwise, a team could guess the values of another.

use std::collections::BTreeMap;

use skep_common::variable_mask::VariableMask;
use skep_proto::model::Task;
use skep_proto::model::stack::stack_of;

use super::State;

/// Prepares the mask of each stack once, for a batch of messages.
#[derive(Debug)]
pub struct StackMasks<'a> {
    state: &'a State,
    masks: BTreeMap<String, VariableMask>,
}

impl<'a> StackMasks<'a> {
    /// Begins a batch.
    #[must_use]
    pub fn new(state: &'a State) -> Self {
        Self { state, masks: BTreeMap::new() }
    }

    /// Returns a message about a stack without the values of its variables.
    pub fn hide(&mut self, stack: &str, message: &str) -> String {
        if message.is_empty() {
            return String::new();
        }
        let prepare = || {
            let Some(follower) = self.state.follower_of(stack) else { return VariableMask::default() };
            let services = self.state.services_of_stack(stack);
            let names = Vec::from_iter(services.map(|it| format!("{} {}", it.spec.name, it.spec.task.container.image)));
            follower.variable_mask_beside(&names.join(" "))
        };
        self.masks.entry(stack.to_owned()).or_insert_with(prepare).hide(message)
    }

    /// Does the same for the stack of a task.
    pub fn hide_for_task(&mut self, task: &Task, message: &str) -> String {
        let stack = self.state.service(task.service).and_then(|service| stack_of(&service.spec.labels));
        self.hide(stack.unwrap_or_default(), message)
    }
}
