//! Answers the users' questions about logs and about the past, from the history of the nodes.
//!
//! - **Owns** nothing that is stored. Each node keeps its own history (`skep-history`), and each manager a diary there.
//! - **Input and output.** [`selection`] turns a query into a question. `service` sends it to the nodes,
//!   and merges their answers. [`facts`] finds the entries for a manager's diary, and [`timeline`] reads
//!   the entries of all managers.
//! - **Invariants.** A token gets only what was stored under the name of its stack; the node and the leader both
//!   check this. A node that does not answer is named, and costs only its own data.
//! - **Crash and leader change.** Open calls fail. Nothing is lost.
//! - **`ServiceLogs`** is the same question about the files of the existing tasks, which a node can also follow.
//! - **Why compare states for the diary?** `apply` must not depend on a disk that history may have filled.

mod facts;
mod selection;
mod service;
#[cfg(test)]
mod tests;
mod timeline;

pub use facts::{DiaryKeeper, problem_entry};
pub(crate) use selection::HistoryError;
pub use service::{HistoryService, LogSelection};
