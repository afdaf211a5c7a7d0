//! The progress display of a command that waits for a service to converge.
//!
//! [`mod@lines`] turns a snapshot into lines. [`screen`] turns the lines into the text that
//! replaces the previous lines on the terminal.
//!
//! *Input and output*: After each change of the service, the caller creates a [`ProgressSnapshot`].
//! [`Screen::draw`] returns text, which the caller must write to the output unchanged.
//!
//! *Invariants*: On a terminal, each line is shorter than the terminal width, so no line wraps.
//! [`screen`] relies on this, because it moves the cursor up by the number of lines that it wrote.
//! In a file or pipe, unchanged lines are not written again, and there are no progress bars.
//!
//! *Where to read next*: [`ProgressSnapshot`], then [`Screen`].

mod lines;
mod screen;

pub use lines::transfer_bar;
pub(crate) use lines::{Overall, ProgressSnapshot, SlotLine, SlotState, WaitPhase, bar, lines, node_label, slot_label};
pub use screen::{ProgressOutput, Screen};
