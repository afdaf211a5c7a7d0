//! The gRPC service `History`. `nodes` asks the nodes, `lines` merges their lines, `logs` makes `ServiceLogs` of
//! them, and `calls` has the rest.

mod calls;
mod lines;
mod logs;
mod nodes;

pub use calls::HistoryService;
pub use logs::LogSelection;
