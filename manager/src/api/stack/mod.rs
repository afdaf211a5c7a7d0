//! Stacks: services, networks, secrets and configs that are changed together.
//!
//! - **Owns** one object for each stack, with the stack's history and the state of its newest
//!   deploy. Docker's stack label alone decides which services belong to a stack. So stacks from
//!   `docker stack deploy` work too, although they have no stack object.
//! - **Input and output.** [`deploy`] compares the requested stack with the state, and [`rollback`]
//!   does the same for an earlier revision. Both return one transaction and its description. `stack
//!   plan` shows this description, so the plan and the deploy cannot differ. The description also
//!   lists the changes that the store refused in a dry run.
//! - **Invariants.** A deploy changes everything or nothing. An unchanged stack causes no write.
//!   A deploy never changes the content of a secret or config. New content gets a new object, and
//!   the old one stays while the history refers to it. The history contains no data of secrets.
//! - **Dependencies.** A deploy creates all services at once, to reserve their names and ports. A
//!   new service gets no tasks while the stack object lists it as waiting for a dependency. An
//!   existing service waits only for its pre-start jobs, and keeps its old spec until they succeed.
//! - **Crash and leader change.** The loop in [`run`] finishes each deploy from the stored state.
//!   It releases the waiting services, records the result, and starts a rollback if needed. So a
//!   deploy continues without its client.
//! - **Why is this part of the API?** The loop plans a rollback with the same code as a user's
//!   request. It also evaluates services with the same progress reports that users see.
//!
//! [`draft`] collects the changes, [`objects`] matches networks, secrets and configs, [`progress`]
//! finds failed and waiting services, [`pre_start`] orders the pre-start jobs, and [`advance`]
//! decides the loop's next step.

pub mod advance;
pub mod deploy;
mod draft;
mod objects;
mod pre_start;
pub mod progress;
pub mod rollback;
pub mod run;
#[cfg(test)]
mod tests;

pub use draft::StackTransaction;
