//! A store for tests that works without Raft.
//!
//! Call `testing::start()` in a Tokio runtime to get a store that applies its proposals in order.
//! The first proposal gets index 1. Without a runtime, call [`Store::apply`] with an index instead.
#![expect(clippy::disallowed_methods, reason = "driver: starts the task that replaces Raft")]

use super::Store;

/// Returns a store that applies each proposal at the next index. An async task applies the
/// proposals, and ends with the Tokio runtime of the test.
#[must_use]
pub fn start() -> Store {
    let (store, mut proposals) = Store::new();
    let applied = store.clone();
    tokio::spawn(async move {
        while let Some(proposal) = proposals.recv().await {
            let index = applied.read().index() + 1;
            let results = applied.apply(index, proposal.transactions);
            // The proposer may have stopped waiting for the results. Its transactions were applied
            // anyway.
            drop(proposal.reply.send(Ok(results)));
        }
    });
    store
}
