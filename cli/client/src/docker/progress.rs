//! Shows the progress of a pull or push.

use serde::Deserialize;
use skep_common::terminal::escape_line;
use skep_wire::bodies::{ErrorLine, ProgressLine};

use super::error::DockerError;
use super::lines::JsonLines;
use crate::format::progress::{ProgressOutput, Screen, transfer_bar};
use crate::output::{Sink, progress_output_on, write};

/// Maximum number of layers that get their own lines on a terminal. More lines would scroll the
/// first lines off the screen.
const LAYER_LINES_MAX: usize = 20;

/// A progress message from the daemon during a pull or push.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum ProgressMessage {
    Failed(ErrorLine),
    Progress(ProgressLine),
}

/// Shows the progress of a pull or push until it ends. Shows nothing if `sink` is `None`.
///
/// # Errors
/// If the pull or push fails.
pub async fn show_progress(mut messages: JsonLines, sink: Option<Sink>) -> anyhow::Result<()> {
    let mut display = sink.map(|sink| (sink, TransferDisplay::new(progress_output_on(sink))));
    while let Some(message) = messages.next::<ProgressMessage>().await? {
        let message = match message {
            ProgressMessage::Progress(line) => line,
            ProgressMessage::Failed(line) => {
                let status = hyper::StatusCode::INTERNAL_SERVER_ERROR;
                return Err(DockerError::new(status, line.error.as_bytes()).into());
            }
        };
        if let Some((sink, display)) = &mut display {
            write(*sink, display.add(&message).as_bytes())?;
        }
    }
    Ok(())
}

/// The progress of a pull or push on the screen.
struct TransferDisplay {
    output: ProgressOutput,
    screen: Screen,
    /// The id and the displayed text of each layer, in order of first appearance.
    layers: Vec<(String, String)>,
}

impl TransferDisplay {
    fn new(output: ProgressOutput) -> Self {
        Self { output, screen: Screen::new(output), layers: Vec::new() }
    }

    /// Adds a message to the display. Returns the text that updates the screen.
    fn add(&mut self, message: &ProgressLine) -> String {
        if message.status.is_empty() {
            return String::new();
        }
        let Some(layer) = message.id.as_ref().filter(|id| !id.is_empty()) else {
            // A message without a layer id is about the whole image, and must not be overwritten.
            // Reset the display, so that later progress lines appear below the message.
            *self = Self::new(self.output);
            return escape_line(&message.status) + "\n";
        };
        let (current, total) = message.detail.as_ref().map_or((0, 0), |bytes| (bytes.current, bytes.total));
        let is_moving = current > 0 && total > 0;
        if is_moving && self.output == ProgressOutput::Plain {
            return String::new();
        }
        let bar = if is_moving { format!(" {}", transfer_bar(current, total)) } else { String::new() };
        let text = format!("{layer}: {}{bar}", message.status);
        match self.layers.iter_mut().find(|(id, _)| id == layer) {
            Some((_, old)) => *old = text,
            None => self.layers.push((layer.clone(), text)),
        }
        let shown = if self.output == ProgressOutput::Plain { usize::MAX } else { LAYER_LINES_MAX };
        let lines: Vec<String> = self.layers.iter().rev().take(shown).rev().map(|(_, text)| text.clone()).collect();
        self.screen.draw(&lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(output: ProgressOutput, messages: &[&str]) -> String {
        let mut display = TransferDisplay::new(output);
        messages.iter().map(|text| display.add(&serde_json::from_str(text).unwrap())).collect()
    }

    const PUSH: [&str; 6] = [
        r#"{"status":"The push refers to repository [127.0.0.1:5000/me/bb]"}"#,
        r#"{"status":"Preparing","progressDetail":{},"id":"45b8870c9542"}"#,
        r#"{"status":"Pushing","progressDetail":{"current":1000000,"total":2000000},"id":"45b8870c9542"}"#,
        r#"{"status":"Pushed","progressDetail":{},"id":"45b8870c9542"}"#,
        r#"{"status":"1: digest: sha256:6f size: 528"}"#,
        r#"{"progressDetail":{},"aux":{"Tag":"1","Digest":"sha256:6f","Size":528}}"#,
    ];

    #[test]
    fn progress_written_to_a_file_has_no_progress_bars() {
        let wanted = "The push refers to repository [127.0.0.1:5000/me/bb]\n45b8870c9542: Preparing\n\
                      45b8870c9542: Pushed\n1: digest: sha256:6f size: 528\n";
        assert_eq!(shown(ProgressOutput::Plain, &PUSH), wanted);
    }

    #[test]
    fn layer_progress_is_updated_in_place_on_a_terminal() {
        let text = shown(ProgressOutput::Terminal(120), &PUSH);
        assert!(text.contains("45b8870c9542: Pushing [=") && text.contains("1MB/2MB"), "{text:?}");
        assert_eq!(text.matches("\x1b[1A").count(), 2, "{text:?}");
    }
}
