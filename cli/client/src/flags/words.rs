//! Splits the value of `--entrypoint` or `--args` into words, as a shell does.

use crate::error::usage;

/// Returns the words of a flag's value.
///
/// # Errors
/// If a closing quotation mark is missing, or if the text ends with a backslash.
pub(crate) fn words(text: &str) -> anyhow::Result<Vec<String>> {
    skep_common::shell::words(text).ok_or_else(|| {
        usage(format!("failed to split {text:?} into words: a quote is not closed, or the text ends with a backslash"))
    })
}
