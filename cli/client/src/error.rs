//! Turns an error into one lowercase sentence and an exit code.

use std::error::Error;

use super::docker::error::DockerError;
use super::format::error::FormatError;
use crate::exit::Exit;

/// An error with its own exit code. Its message is printed without changes.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    /// Exit code of the program.
    pub exit: Exit,
    /// Message for the user.
    pub message: String,
}

/// Returns a usage error, for a command-line mistake that clap cannot detect.
pub fn usage(message: impl Into<String>) -> anyhow::Error {
    CommandError { exit: Exit::Usage, message: message.into() }.into()
}

/// Returns an error without a message. It is used after a broken pipe on the output, and after
/// Ctrl-C.
pub(crate) fn silent() -> anyhow::Error {
    CommandError { exit: Exit::Failed, message: String::new() }.into()
}

/// Returns the error for a command that did not finish within its time limit.
pub(crate) fn timed_out(message: String) -> anyhow::Error {
    CommandError { exit: Exit::TimedOut, message }.into()
}

/// Runs the calls one after the other, also after a failure, and returns all results.
pub(crate) async fn in_turn<F: Future>(calls: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut results = Vec::new();
    for call in calls {
        results.push(call.await);
    }
    results
}

/// Separates the successful results from the errors. Keeps the order of both.
pub(crate) fn split_results<T>(results: Vec<anyhow::Result<T>>) -> (Vec<T>, Vec<anyhow::Error>) {
    let (mut good, mut bad) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(value) => good.push(value),
            Err(error) => bad.push(error),
        }
    }
    (good, bad)
}

/// Combines several errors into one, for a command that handles several arguments. If all errors
/// have the same exit code, the result keeps that code. Otherwise, its code is [`Exit::Failed`].
///
/// # Errors
/// If `errors` is not empty.
pub fn all(mut errors: Vec<anyhow::Error>) -> anyhow::Result<()> {
    if errors.len() <= 1 {
        return errors.pop().map_or(Ok(()), Err);
    }
    let exits: Vec<Exit> = errors.iter().map(exit).collect();
    let exit = if exits.iter().all(|one| *one == exits[0]) { exits[0] } else { Exit::Failed };
    let messages: Vec<String> = errors.iter().map(message).collect();
    Err(CommandError { exit, message: messages.join("\n") }.into())
}

/// Returns the exit code for an error. An invalid flag value counts as a usage error.
pub(crate) fn exit(error: &anyhow::Error) -> Exit {
    let usage = if error.is::<FormatError>() { Exit::Usage } else { Exit::Failed };
    error.downcast_ref::<CommandError>().map_or(usage, |ended| ended.exit)
}

/// Returns the message for an error. A message from the daemon stays unchanged. For a local error,
/// the message includes the chain of causes.
pub fn message(error: &anyhow::Error) -> String {
    if let Some(ended) = error.downcast_ref::<CommandError>() {
        return ended.message.clone();
    }
    if let Some(why) = error.chain().find_map(connection_error) {
        return format!(
            "failed to get the daemon's answer: the connection broke ({why}); check whether the daemon still runs, and read its log"
        );
    }
    let texts: Vec<String> = error.chain().map(text).collect();
    let mut text = texts.join(": ");
    if !error.chain().any(|e| e.is::<tonic::Status>() || e.is::<DockerError>()) {
        text.insert_str(0, "failed to ");
    }
    text
}

/// If the error is a broken connection, returns its innermost cause, because the outer errors add
/// no information. Returns `None` for an error that the daemon sent.
fn connection_error(error: &(dyn Error + 'static)) -> Option<String> {
    error.downcast_ref::<tonic::Status>()?.source().map(innermost)
}

/// Returns the text of the last error in a chain of causes.
pub(crate) fn innermost(mut error: &(dyn Error + 'static)) -> String {
    while let Some(cause) = error.source() {
        error = cause;
    }
    error.to_string()
}

fn text(error: &(dyn Error + 'static)) -> String {
    let Some(status) = error.downcast_ref::<tonic::Status>() else { return error.to_string() };
    // An older version gives these answers to an unknown method and to an unknown service.
    let is_unknown = status.message().is_empty() || status.message().starts_with("there is no service");
    if status.code() == tonic::Code::Unimplemented && is_unknown {
        return "failed to run the command: this daemon or the leader is too old for it; upgrade them first".to_owned();
    }
    status.message().to_owned()
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn error_message_from_the_daemon_is_not_changed() {
        let error = anyhow::Error::from(tonic::Status::not_found("failed to find service web"));
        assert_eq!(message(&error), "failed to find service web");
        assert_eq!(exit(&error), Exit::Failed);
    }

    #[test]
    fn unknown_call_asks_for_an_upgrade() {
        for (text, is_old) in [("", true), ("there is no service \"x\" here", true), ("not supported", false)] {
            assert_eq!(message(&tonic::Status::unimplemented(text).into()).contains("upgrade"), is_old, "{text}");
        }
    }

    #[test]
    fn connection_error_shows_the_innermost_cause() {
        let cause = std::io::Error::other(std::io::Error::other("broken pipe"));
        let error = anyhow::Error::from(tonic::Status::from_error(Box::new(cause)));
        let message = message(&error);
        assert!(
            message.starts_with("failed to get the daemon's answer: the connection broke (broken pipe)"),
            "{message}"
        );
    }

    #[test]
    fn error_and_causes_are_printed_as_one_sentence() {
        let error = Err::<(), _>(std::io::Error::other("gone")).context("read the archive x.tar").unwrap_err();
        assert_eq!(message(&error), "failed to read the archive x.tar: gone");
    }

    #[test]
    fn each_failed_argument_is_reported_on_its_own_line() {
        assert!(all(Vec::new()).is_ok());
        let error = all(vec![usage("one"), usage("two")]).unwrap_err();
        assert_eq!((message(&error).as_str(), exit(&error)), ("one\ntwo", Exit::Usage));
        let error = all(vec![usage("one"), tonic::Status::not_found("failed to find b").into()]).unwrap_err();
        assert_eq!((message(&error).as_str(), exit(&error)), ("one\nfailed to find b", Exit::Failed));
    }

    #[test]
    fn usage_error_has_its_own_exit_code() {
        let error = usage("give a name");
        assert_eq!((message(&error).as_str(), exit(&error)), ("give a name", Exit::Usage));
    }
}
