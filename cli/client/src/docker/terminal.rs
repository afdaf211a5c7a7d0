//! Controls the user's terminal while it is attached to a program in a container.

use std::io::{self, IsTerminal};

use anyhow::Context;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// A guard that keeps the user's terminal in raw mode until it is dropped. Raw mode passes on each
/// key immediately and without echo, so that the container's terminal can interpret the keys.
pub(super) struct RawTerminal(Termios);

impl RawTerminal {
    /// Switches the terminal of standard input to raw mode. Returns `None` if standard input is not
    /// a terminal.
    ///
    /// # Errors
    /// If the settings of the terminal cannot be changed.
    pub(super) fn begin() -> anyhow::Result<Option<Self>> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(io::stdin()).context("read the settings of the terminal")?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).context("change the settings of the terminal")?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // An error means that the terminal no longer exists. Then there are no settings to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &self.0);
    }
}

/// Returns the height and width of the terminal on standard output, or `None` if they are unknown.
pub(crate) fn size() -> Option<(u16, u16)> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    Some((size.ws_row, size.ws_col)).filter(|(height, width)| *height != 0 && *width != 0)
}
