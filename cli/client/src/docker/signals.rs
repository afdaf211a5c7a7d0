//! Handles the signals that the client receives while it is attached to a program in a container.

use anyhow::Context;
use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{ApiRequest, DockerClient};
use crate::error::CommandError;
use crate::exit::Exit;

/// Names and numbers of the handled signals. Without a handler, each of these signals would
/// terminate the client.
const SIGNALS: [(&str, u8); 6] = [("HUP", 1), ("INT", 2), ("QUIT", 3), ("USR1", 10), ("USR2", 12), ("TERM", 15)];

/// Number of INT or TERM signals after which the client exits, even if the program in the container
/// is still running.
const INTERRUPTS_MAX: u32 = 3;

/// The registered handlers for all signals in `SIGNALS`.
pub(crate) struct Signals {
    all: Vec<(&'static str, u8, Signal)>,
}

impl Signals {
    /// Registers the handlers. After this call, the signals no longer end the client.
    ///
    /// # Errors
    /// If a signal handler cannot be installed.
    pub(crate) fn register() -> anyhow::Result<Self> {
        let register = |(name, number): (&'static str, u8)| {
            let handler = signal(SignalKind::from_raw(number.into())).context("register signal handlers")?;
            Ok((name, number, handler))
        };
        Ok(Self { all: SIGNALS.into_iter().map(register).collect::<anyhow::Result<_>>()? })
    }

    async fn next(&mut self) -> (&'static str, u8) {
        let waits = self.all.iter_mut().map(|(name, number, handler)| {
            Box::pin(async move {
                handler.recv().await;
                (*name, *number)
            })
        });
        select_all(waits).await.0
    }

    /// Forwards all signals to `container`. Returns only when a signal must terminate the client.
    /// The result is the error to exit with. If `container` is `None`, returns on the first signal.
    pub(super) async fn forward(&mut self, client: &DockerClient, container: Option<&str>) -> anyhow::Error {
        let mut interrupts = 0;
        loop {
            let (name, number) = self.next().await;
            let Some(container) = container else {
                return ended_by(number);
            };
            interrupts += u32::from(["INT", "TERM"].contains(&name));
            if interrupts == INTERRUPTS_MAX {
                return ended_by(number);
            }
            // Ignore an error. The call fails if the container has just ended, and then the signal
            // is not needed.
            let _ = client.call(ApiRequest::post("/containers/{}/kill", container).with("signal", name)).await;
        }
    }
}

/// Returns the error for a client that was ended by a signal. The exit code is 128 plus the number
/// of the signal, as in shells.
fn ended_by(number: u8) -> anyhow::Error {
    CommandError { exit: Exit::Program(128 + number), message: String::new() }.into()
}
