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
        problem: SyntaxProblem,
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
        problem: ValueProblem,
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

/// A syntax error in a template.
#[derive(Debug, thiserror::Error, PartialEq)]
pub(crate) enum SyntaxProblem {
    /// `{{` has no `}}`.
    #[error("the action is not closed with }}}}")]
    OpenAction,
    /// `{{/*` has no `*/}}`.
    #[error("the comment is not closed with */}}}}")]
    OpenComment,
    /// A closing quotation mark is missing.
    #[error("the quoted text is not closed")]
    OpenQuote,
    /// A backslash in quoted text is followed by an unknown character.
    #[error("unknown escape in the quoted text")]
    BadEscape,
    /// A word begins with a digit but is not a number.
    #[error("{0:?} is not a number")]
    BadNumber(String),
    /// The template contains a word or symbol that is not allowed at this position.
    #[error("unexpected {found}, expected {wanted}")]
    Unexpected {
        /// The unexpected word or symbol.
        found: String,
        /// Description of the words or symbols that are allowed at this position.
        wanted: &'static str,
    },
    /// The template calls a function that does not exist.
    #[error("function {name:?} is not defined; the functions are {known}")]
    UnknownFunction {
        /// Name of the function in the template.
        name: String,
        /// Names of all functions, separated by commas.
        known: String,
    },
    /// A variable is undeclared or out of scope.
    #[error("variable {0} is not defined")]
    UnknownVariable(String),
    /// A control structure has no `{{end}}`.
    #[error("{{{{{0}}}}} has no {{{{end}}}}")]
    NoEnd(&'static str),
    /// `break` or `continue` is outside of a loop.
    #[error("{{{{{0}}}}} is outside of {{{{range}}}}")]
    OutsideRange(&'static str),
    /// The template uses an unsupported feature of Go's template language.
    #[error("{{{{{0}}}}} is not supported: write its text directly at this place")]
    Unsupported(String),
    /// Blocks and parentheses are nested too deeply.
    #[error("blocks and parentheses are nested more than {0} levels deep")]
    TooDeep(usize),
}

/// The reason why the evaluation of a template failed.
#[derive(Debug, thiserror::Error, PartialEq)]
pub(crate) enum ValueProblem {
    /// The template uses a field that the object does not have.
    #[error("can't evaluate field {field}; the fields here are {known}")]
    NoField {
        /// Field name in the template.
        field: String,
        /// Names of the fields that the object has.
        known: String,
    },
    /// The value is not an object, so it has no fields.
    #[error("can't evaluate field {field} of {kind}")]
    NotAnObject {
        /// Field name in the template.
        field: String,
        /// Kind of the value.
        kind: &'static str,
    },
    /// An argument follows a value that is not a function.
    #[error("it takes no argument")]
    NotCallable,
    /// A function got too few or too many arguments.
    #[error("{function} takes {wanted} arguments, not {got}")]
    ArgumentCount {
        /// Name of the function.
        function: &'static str,
        /// Expected number of arguments, as text for the error message.
        wanted: &'static str,
        /// Number of arguments that the function got.
        got: usize,
    },
    /// A function got an argument of the wrong kind.
    #[error("{function} takes {wanted}, not {got}")]
    ArgumentKind {
        /// Name of the function.
        function: &'static str,
        /// Kind of argument that the function needs.
        wanted: &'static str,
        /// Kind of argument that the function got.
        got: &'static str,
    },
    /// An index is outside of a list or string.
    #[error("index {index} is out of range for {length} elements")]
    OutOfRange {
        /// Index in the template.
        index: String,
        /// Length of the list or string.
        length: usize,
    },
    /// Two values cannot be compared.
    #[error("can't compare {left} with {right}")]
    Incomparable {
        /// Kind of the left value.
        left: &'static str,
        /// Kind of the right value.
        right: &'static str,
    },
    /// `range` got a value that is neither a list nor an object.
    #[error("range can't iterate over {0}")]
    NotIterable(&'static str),
    /// A width or length in the template is too large, probably because of a typing error.
    #[error("{0} is more than the maximum width of {max} characters", max = super::template::MAX_WIDTH)]
    TooWide(String),
    /// The output of a template is too long, for example because of nested loops.
    #[error("the text grows beyond {0} bytes")]
    TooLong(usize),
    /// A template runs too long, for example because of nested loops.
    #[error("the template takes more than {0} steps")]
    TooManySteps(usize),
}
