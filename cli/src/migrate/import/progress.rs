//! Shows the progress and the results of an import.

use std::pin::pin;
use std::time::Duration;

use skep_client::Exit;
use skep_client::shared::{
    CommandError, ProgressOutput, Screen, all_errors, decimal_size, draw_progress, message, print, progress_output,
    transfer_bar,
};
use skep_common::terminal::escape_line;
use tokio::time::timeout;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// What has happened to one object.
#[derive(Debug)]
pub(super) enum Imported {
    Now,
    Earlier,
    /// The object has not moved, for a reason that is no failure.
    Not(String),
}

/// Prints one line for each object, and collects the failures.
#[derive(Debug, Default)]
pub(super) struct ImportLog {
    imported: usize,
    present: usize,
    left: usize,
    failures: Vec<anyhow::Error>,
}

impl ImportLog {
    pub(super) fn add(&mut self, subject: &str, result: anyhow::Result<Imported>) -> anyhow::Result<()> {
        let (count, line) = match result {
            Ok(Imported::Now) => (&mut self.imported, "imported".to_owned()),
            Ok(Imported::Earlier) => (&mut self.present, "already in Skep".to_owned()),
            Ok(Imported::Not(reason)) => (&mut self.left, format!("not imported: {reason}")),
            Err(error) => {
                let message = escape_line(&format!("{subject}: {}", message(&error)));
                self.failures.push(CommandError { exit: Exit::Failed, message }.into());
                return print(&(escape_line(&format!("{subject}: failed")) + "\n"));
            }
        };
        *count += 1;
        print(&(escape_line(&format!("{subject}: {line}")) + "\n"))
    }

    /// Prints the totals, and returns the failures.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let Self { imported, present, left, failures } = self;
        print(&format!(
            "{imported} imported, {present} already in Skep, {left} not imported, {} failed\n",
            failures.len()
        ))?;
        all_errors(failures)
    }
}

/// Waits for a copy of `total` bytes. A terminal shows how many of them are `done`.
pub(super) async fn with_progress<T>(
    subject: &str,
    total: u64,
    done: impl Fn() -> u64,
    copy: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let output = progress_output();
    let (mut screen, mut copy) = (Screen::new(output), pin!(copy));
    let title = escape_line(&format!("{subject}: copying {}", decimal_size(total)));
    loop {
        let mut lines = vec![title.clone()];
        if matches!(output, ProgressOutput::Terminal(_)) {
            lines.push(transfer_bar(done().min(total), total));
        }
        draw_progress(&mut screen, &lines)?;
        if let Ok(result) = timeout(REDRAW_INTERVAL, &mut copy).await {
            draw_progress(&mut screen, &[])?;
            return result;
        }
    }
}
