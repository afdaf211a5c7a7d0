//! Prints an error with all its causes. An error message never contains the message of its cause,
//! so nothing is printed twice.

use std::error::Error;
use std::fmt;

/// An error that is displayed with its whole chain of causes, outermost first, joined by `: `.
#[derive(Debug)]
pub struct ErrorChain<'a>(&'a (dyn Error + 'static));

/// Returns a value that displays `error` with all its causes.
#[must_use]
pub fn chain<'a>(error: &'a (dyn Error + 'static)) -> ErrorChain<'a> {
    ErrorChain(error)
}

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut source = self.0.source();
        while let Some(error) = source {
            write!(f, ": {error}")?;
            source = error.source();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("open the log")]
    struct WrappingError(#[source] std::io::Error);

    #[test]
    fn error_chain_contains_each_cause_once() {
        let error = WrappingError(std::io::Error::other("disk is gone"));
        assert_eq!(chain(&error).to_string(), "open the log: disk is gone");
    }
}
