//! Errors for invalid user input, and for output that cannot be formatted.

/// A flag has an invalid value, or a template cannot be evaluated for the given objects.
///
/// Each of these errors is a mistake of the user. The caller prints the message with its cause and
/// exits with code 2.
#[derive(Debug, thiserror::Error, PartialEq)]
pub(crate) enum FormatError {
    /// The template has a syntax error.
    #[error("read the template at {line}:{column}")]
    ReadTemplate {
        /// Line of the error, counted from 1.
        line: usize,
        /// Column of the error in characters, counted from 1.
        column: usize,
        /// Description of the error.
        #[source]
        problem: TemplateProblem,
    },
    /// The template has valid syntax, but its evaluation failed.
    #[error("evaluate <{at}> of the template at {line}:{column}")]
    Evaluate {
        /// Part of the template that failed.
        at: String,
        /// Line where the failed part begins, counted from 1.
        line: usize,
        /// Column where the failed part begins, in characters and counted from 1.
        column: usize,
        /// Reason for the failure.
        #[source]
        problem: TemplateProblem,
    },
    /// A size is not a number with a known unit, or does not fit in 63 bits.
    #[error(
        "read the size {text:?}: give a number with an optional unit of b, k, m, g, t or p, such as 512m or 1.5GiB, less than 8192p"
    )]
    ReadSize {
        /// Text from the user.
        text: String,
    },
    /// A number of CPUs is not a decimal number, or has more than 9 digits after the point.
    #[error("read the number of cpus {text:?}: give a decimal with at most 9 digits after the point, such as 0.5")]
    ReadCpus {
        /// Text from the user.
        text: String,
    },
    /// A duration is invalid: the number is missing, the unit is unknown, the value is negative, or
    /// its nanoseconds do not fit in 63 bits.
    #[error(
        "read the duration {text:?}: give numbers with the units ms, s, m, h, d or w, such as 1m30s; it must not be negative, and \
         must be less than 292 years"
    )]
    ReadDuration {
        /// Text from the user.
        text: String,
    },
    /// A duration is shorter than a millisecond but not zero.
    #[error("read the duration {text:?}: the shortest duration is 1ms")]
    TooFine {
        /// Text from the user.
        text: String,
    },
    /// A filter has no `=`.
    #[error("read the filter {text:?}: write it as name=value")]
    ReadFilter {
        /// Text from the user.
        text: String,
    },
    /// The command does not support this filter.
    #[error("filter by {name:?}: the filters of this command are {known}")]
    UnknownFilter {
        /// Name of the filter that the user gave.
        name: String,
        /// Names of the filters that the command supports, separated by commas.
        known: String,
    },
    /// A filter accepts only some values, and the user gave another value.
    #[error("filter by {name}={value:?}: the value must be {known}")]
    FilterValue {
        /// Name of the filter.
        name: String,
        /// The text that the user wrote after the `=`.
        value: String,
        /// The values that the filter accepts.
        known: String,
    },
}

/// The reason why a template cannot be read or evaluated.
#[derive(Debug, thiserror::Error, PartialEq)]
#[error("{0}")]
pub(crate) struct TemplateProblem(pub(crate) String);
