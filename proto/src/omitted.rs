//! Recognizes requests in which a client has left fields out.
//!
//! In proto3, a missing number equals zero. But `skep`, Docker's API and each reply always set certain
//! fields, in all releases. A message without them was written by hand.

use crate::pb;

impl pb::ServiceSpec {
    /// Returns whether the spec has all the parts that the command line sends.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let has_policies =
            |task: &pb::TaskSpec| task.placement.is_some() && task.restart.is_some_and(|it| it.condition != 0);
        self.mode.is_some() && self.update.is_some() && self.task.as_ref().is_some_and(has_policies)
    }
}

impl pb::LogOptions {
    /// Selects both streams if the options select none, and then all lines if they would give none.
    #[must_use]
    pub fn with_defaults(self) -> Self {
        if self.stdout || self.stderr {
            return self;
        }
        let tail = if self.tail == 0 && !self.follow { -1 } else { self.tail };
        Self { tail, stdout: true, stderr: true, ..self }
    }
}
