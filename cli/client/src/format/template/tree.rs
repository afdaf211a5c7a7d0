//! The syntax tree of a template. The parser builds it; the evaluator and the table header read it.

use serde_json::Value;

/// A range in the source of the template. Error messages show the text in this range.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct Span {
    /// Offset of the first byte.
    pub(crate) start: usize,
    /// Offset after the last byte.
    pub(crate) end: usize,
}

/// A problem and its position in the source. The position is later converted to a line and a
/// column.
#[derive(Debug)]
pub(super) struct LocatedProblem {
    /// Position in the source.
    pub(super) span: Span,
    /// The problem.
    pub(super) problem: String,
}

/// A node of the syntax tree.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TemplateNode {
    /// Text that is printed unchanged.
    Text(String),
    /// `{{pipeline}}`. The value of the pipeline is printed, unless the pipeline sets variables.
    Action(Pipeline),
    /// `{{if}}`, `{{with}}` or `{{range}}`.
    Branch(Box<TemplateBranch>),
    /// `{{break}}`.
    Break,
    /// `{{continue}}`.
    Continue,
}

/// Kind of a [`TemplateBranch`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum BranchKind {
    /// Evaluates the body if the pipeline's value is true.
    If,
    /// Like `If`, but in the body, `.` is the pipeline's value.
    With,
    /// Evaluates the body once per element. In the body, `.` is the element.
    Range,
}

/// An `if`, `with` or `range` block. `else if` is stored as a nested [`TemplateBranch`] in
/// `otherwise`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TemplateBranch {
    /// Kind of control structure.
    pub(crate) kind: BranchKind,
    /// The condition, or the value to iterate over.
    pub(crate) pipeline: Pipeline,
    /// The block that is evaluated if the condition is true. For `range`, it is evaluated once for
    /// each element.
    pub(crate) body: Vec<TemplateNode>,
    /// The block after `{{else}}`. It is evaluated if the condition is false, or if `range` has no
    /// elements.
    pub(crate) otherwise: Vec<TemplateNode>,
}

/// A sequence of commands. Each command gets the value of the previous one as its last argument.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Pipeline {
    /// Variables before `:=` or `=`. Only `range` can have two.
    pub(crate) variables: Vec<String>,
    /// Whether the variables are assigned with `=` instead of `:=`. If so, the variables must
    /// already exist.
    pub(crate) assigns: bool,
    /// The commands; at least one.
    pub(crate) commands: Vec<TemplateCommand>,
}

/// A command: one operand, or a function or field with its arguments.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TemplateCommand {
    /// The operands; at least one. The first operand is called with the other operands as
    /// arguments.
    pub(crate) operands: Vec<TemplateOperand>,
}

/// A value in a command, and its position.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TemplateOperand {
    /// Position in the source.
    pub(crate) span: Span,
    /// Kind and value of the operand.
    pub(crate) kind: OperandKind,
}

/// Kind and value of an operand.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum OperandKind {
    /// Quoted text, a number, `true`, `false` or `nil`.
    Literal(Value),
    /// A field path such as `.A.B`. The list contains the field names, and is empty for `.`.
    Field(Vec<String>),
    /// `$name.A.B`. The name includes the `$`.
    Variable(String, Vec<String>),
    /// `(pipeline).A.B`.
    Nested(Box<Pipeline>, Vec<String>),
    /// Name of a function.
    Function(&'static str),
}
