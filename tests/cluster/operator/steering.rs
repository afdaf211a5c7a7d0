//! Lets the seed decide where new data goes. The leader chooses among equal nodes at random, and the
//! later actions depend on that choice.
//!
//! The other nodes are paused for this moment. A constraint or a preference would stay in the spec. It
//! would then lead a task to its data even if the managers had forgotten that data.

use std::thread;

use super::knowledge::Operator;
use super::site::{Client, MACHINES};
use crate::support::{SOON, wait_for};

impl Operator {
    /// Chooses a machine that accepts tasks.
    pub(super) fn new_home(&mut self, except: Option<usize>) -> Option<usize> {
        self.dice.pick((0..MACHINES).filter(|node| Some(*node) != except && self.site.hosts[*node].is_available()))
    }

    /// Runs `work` while only these machines accept new tasks and volumes.
    pub(super) fn with_only<T>(&self, open: &[usize], work: impl FnOnce() -> T) -> T {
        let others = (0..MACHINES).filter(|node| !open.contains(node) && self.site.hosts[*node].is_available());
        let set = |availability: &str| {
            for node in others.clone() {
                let id = self.site.hosts[node].id.as_ref().unwrap();
                self.site.ask(&format!("node update -d --availability {availability} {id}"));
            }
        };
        set("pause");
        let result = work();
        set("active");
        result
    }

    /// Runs a harmless deploy, whose revision of a database gets new data on `node`. The pause ends
    /// with the start of that server, because the rest of the deploy can need other machines.
    pub(super) fn deploy_on(&self, node: usize, (database, revision): (&str, u64), client: Client, line: &str) {
        self.note(&format!("{database} goes to {}", self.site.hostname(node)));
        thread::scope(|scope| {
            self.with_only(&[node], || {
                scope.spawn(|| self.harmless(client, line));
                wait_for(&format!("the first server of {database}"), SOON, || {
                    self.servers(database).iter().any(|server| server.revision == revision).then_some(())
                });
            });
        });
    }
}
