//! The history of one node: the lines of its tasks, its failed requests, samples, and a manager's diary.
//!
//! - **Owns** `DATA/history`. `services/SERVICE@STACK` has the segments of lines and requests, and a ring of
//!   samples. `node` has the ring of the machine and the diary. `live` has the logs that are not sealed yet.
//! - **Input and output.** The agent names the containers of tasks, and passes its measurements. The daemon passes
//!   requests and entries of the diary, and calls [`NodeHistory::maintain`]. A question of the leader is answered by
//!   a scan, without an index. All functions block, except where they say otherwise.
//! - **Invariants.** Data is stored under the name of its stack, and a question finds it only by this name. Data
//!   that is not stored leaves a gap, and a reader gets a warning for each gap and each damaged frame.
//! - **Crash.** A frame is synced before its log's position advances. A crash between both repeats records, and
//!   readers drop them by their numbers. A new process appends to no old segment.
//! - **Why hard links?** Shims rotate and the runtime removes their files without asking. A link keeps a file
//!   until it is sealed, so neither of them ever waits for history.
//!
//! **Room.** The last lines of ended tasks count apart, so no flood displaces them. With less than
//! a tenth of the disk free, only these lines are stored, and nothing is erased. If the clock jumps
//! ahead, at most one day of history expires in each hour.
//! **Samples.** A node measures every ten seconds while it has a leader, and stores the peak of
//! each minute. It does not count the requests that its edge serves while the daemon is stopped.
//!
//! `frame` is the format, and `segments` and `ring` are the files. `live` links the logs, `seal` turns them into
//! frames, and `budget` removes old data. `answer` serves a question, with `lines` for the search.
//! `own_logs` reads and follows the files of existing tasks, for `service logs`.

mod answer;
mod budget;
mod diary;
mod frame;
mod lines;
mod live;
mod node;
mod own_logs;
mod records;
mod requests;
mod ring;
mod samples;
mod seal;
mod segments;
#[cfg(test)]
mod tests;

pub use node::{HistorySettings, NodeHistory};
pub use samples::ServiceUse;
