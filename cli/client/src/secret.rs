//! Reads a key or passphrase from a pipe or a terminal. The terminal does not show the typed text.
//! For the command `skep secret`, see [`object`](super::object).

use std::io::{self, BufRead, IsTerminal, Read};

use anyhow::Context;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::error::{silent, usage};
use super::key_file::key_text;
use super::output::{print_to_stderr, prompt};

/// Maximum number of bytes that are read from a pipe. Keys have about fifty characters.
const INPUT_LEN_MAX: u64 = 4096;

/// Reads a secret from standard input. On a terminal, first prints the prompt `question`. The
/// parameter `what` names the secret in error messages.
///
/// # Errors
/// If the input is empty or cannot be read.
pub(crate) async fn ask(question: &str, what: &'static str) -> anyhow::Result<String> {
    let hidden = if io::stdin().is_terminal() { Some(HiddenInput::begin()?) } else { None };
    if hidden.is_some() {
        prompt(question)?;
    }
    let reading = tokio::task::spawn_blocking(move || read(what, io::stdin().is_terminal()));
    let text = tokio::select! {
        text = reading => text.with_context(|| format!("read the {what}"))?,
        _ = tokio::signal::ctrl_c() => Err(silent()),
    };
    if hidden.is_some() {
        print_to_stderr("")?;
    }
    let text = text?;
    if text.trim().is_empty() {
        return Err(usage(format!(
            "failed to read the {what}: the input is empty; type it, or send it through a pipe"
        )));
    }
    Ok(text)
}

/// Reads one line from a terminal. From a pipe, reads everything up to [`INPUT_LEN_MAX`].
fn read(what: &str, from_person: bool) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = match from_person {
        true => io::stdin().lock().read_until(b'\n', &mut bytes),
        false => io::stdin().lock().take(INPUT_LEN_MAX).read_to_end(&mut bytes),
    };
    read.map_err(anyhow::Error::from).and_then(|_| key_text(bytes)).with_context(|| format!("read the {what}"))
}

/// A guard that turns off terminal echo until it is dropped.
struct HiddenInput(Termios);

impl HiddenInput {
    fn begin() -> anyhow::Result<Self> {
        let before = tcgetattr(io::stdin()).context("read the settings of the terminal")?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdin(), OptionalActions::Flush, &hidden).context("hide the input on the terminal")?;
        Ok(Self(before))
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        // An error means that the terminal no longer exists. Then there are no settings to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
