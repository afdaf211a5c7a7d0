//! Hides the secrets of a task in the output of a health check, a hook or another command that Skep runs in it.
//!
//! Viewers and chats get this output in errors. It passes the same mask as the log, before anything cuts it.

use skep_common::mask::{MaskedStream, SecretMask};
use skep_common::task::blocking;

use super::ContainerError;
use super::containers::Containers;
use super::instance::Container;

/// The filter for one stream of a command.
#[derive(Clone, Debug)]
pub enum OutputFilter {
    /// The log of the container hides nothing, because it is no task.
    Open,
    /// The secrets are hidden.
    Masked(MaskedStream),
    /// The secrets cannot be read, so nothing passes.
    Closed,
}

impl OutputFilter {
    /// Returns the filter for a command with further `variables`. Call it before the command starts, because the
    /// container may end with the command.
    pub(super) async fn of(container: &Container, variables: &[String]) -> Self {
        let (mut spec, pid) = {
            let current = container.current();
            if current.record.config.spec.log_extras.secret_files.is_none() {
                return Self::Open;
            }
            (current.record.config.spec.clone(), current.run.pid)
        };
        spec.log_extras.image_name.clone_from(&spec.image);
        spec.env.extend_from_slice(variables);
        blocking(move || match spec.secret_values_in(pid) {
            Ok(values) => Self::Masked(MaskedStream::new(SecretMask::new(&values))),
            Err(_) => Self::Closed,
        })
        .await
    }

    /// Returns the bytes that may be shown. An empty `chunk` ends the stream.
    pub fn pass(&mut self, chunk: &[u8]) -> Vec<u8> {
        match self {
            Self::Open => chunk.to_vec(),
            Self::Masked(stream) => stream.pass(chunk),
            Self::Closed => Vec::new(),
        }
    }
}

impl Containers {
    /// Returns the filter for a command that the caller is about to start in a container.
    ///
    /// # Errors
    /// If the container does not exist.
    pub async fn output_filter(&self, reference: &str) -> Result<OutputFilter, ContainerError> {
        let container = self.engine.find(reference)?;
        Ok(OutputFilter::of(&container, &[]).await)
    }
}
