//! Sends the output of tasks to the managers, for `skep service logs`.
//!
//! This component stores nothing. The manager sends the log subscriptions for this node, and the
//! agent answers each one with a stream of lines. The stream has backpressure: only a few batches
//! are buffered between the executor and the manager. So if a reader is slow, the agent waits
//! instead of filling its memory.
//!
//! - A subscription ends when all its lines are sent, when the manager closes the subscription, or
//!   when the connection is lost. After the last line, the agent closes the stream.
//! - The lines of all tasks are merged by timestamp. If the reader follows the logs, the agent
//!   tells the reader when all existing lines have been sent.
//! - If the log of a task ends without a newline, the agent marks the last line as complete.
//! - If the log of a task cannot be read, the reader gets an error message for this task. The logs
//!   of the other tasks continue.
//! - A leader change ends all subscriptions. The readers must subscribe again.
//!
//! [`batch`] collects the lines of one message, and [`run`] contains the loops.

pub mod batch;
pub mod run;
