//! Stacks: services, networks, secrets and configs that are changed together.
//!
//! - **Owns** one object for each stack, with the stack's history and the state of its newest
//!   deploy. A service belongs to a stack if it has Docker's stack label. The stack object is not
//!   needed for this. So stacks from `docker stack deploy`, which have no stack object, work too.
//! - **Input and output.** [`deploy`] compares the requested stack with the cluster state.
//!   [`rollback`] compares an earlier revision with the cluster state. Both return one transaction
//!   and its description. `stack plan` shows this description, so the plan always matches the
//!   deploy. The description also lists the changes that the store refused in a dry run.
//! - **Invariants.** A deploy changes everything or nothing. Deploying an unchanged stack writes
//!   nothing, unless it runs a job again or follows an automatic rollback.
//!   A deploy never changes the content of a secret or
//!   config, but creates a new object for the new content. The old object stays while the stack's
//!   history refers to it. The history never contains the content of a secret.
//! - **One order.** A deploy creates all new services at once, to reserve their names and ports.
//!   The stack object lists the services that wait for their dependencies. Until then, a new service
//!   gets no tasks, and an existing one keeps its old spec. A rollback has the same order, but runs
//!   no job.
//! - **What does not wait.** A port moves to another service at once. A service whose data another
//!   one takes over changes at once too, because the two must not run together.
//! - **Crash and leader change.** A deploy continues without its client, because the loop in
//!   [`run`] needs only the stored state to finish it. The loop lets waiting services start,
//!   records the result, and starts a rollback if needed.
//! - **Why does the stack loop share code with the API?** An automatic
//!   rollback uses the same code as a rollback that a user requests. The loop also checks services
//!   with the same progress reports that users see.
//!
//! [`draft`] collects the changes, [`objects`] matches networks, secrets and configs, [`progress`]
//! finds failed and waiting services, [`order`] lets changes wait, [`deferred`] applies them,
//! [`steps`] has the rules of migrations, [`new_data`] repeats them on other data, [`race`] finds competing changes, [`volumes`] keeps
//! slots with their volumes, [`revision`] stores the specs, [`stall`] ends waits without
//! progress, and [`advance`] decides the loop's next step. [`restored_data`] repeats migrations after a restore.
//! [`sleep`] stops idle stacks. [`crashes`] finds crash loops that begin late, [`rollback_target`] the last release, and [`by_hand`] the changes that a deploy undoes.

pub mod advance;
mod by_hand;
mod crashes;
pub mod database_image;
mod deferred;
pub mod deploy;
mod draft;
mod new_data;
pub mod notices;
pub mod object_versions;
pub mod objects;
mod order;
pub mod ports;
pub mod progress;
mod race;
mod recover_after;
pub mod restored_data;
mod revision;
pub mod rollback;
mod rollback_target;
mod routes;
pub mod run;
mod sleep;
mod stall;
mod start_first;
mod steps;
#[cfg(test)]
mod tests;
mod volumes;

pub use draft::StackTransaction;
pub(crate) use revision::{changes_since, has_tasks_of, source_of};
pub use rollback_target::note_failed_deploy;
