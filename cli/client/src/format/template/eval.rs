//! Evaluates the syntax tree for one row.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::compiled::Row;
use super::functions;
use super::tree::{
    BranchKind, LocatedProblem, OperandKind, Pipeline, Span, TemplateBranch, TemplateCommand, TemplateNode,
    TemplateOperand,
};
use super::value::{display, kind, truth};

type EvalResult<T> = Result<T, LocatedProblem>;
type SharedValue<'v> = Cow<'v, Value>;

/// Maximum output length for one row, in bytes. A template that exceeds the limit fails. Even an
/// object in `inspect` has only a few kilobytes, so such long output probably comes from loops that
/// were nested by mistake.
const MAX_OUTPUT: usize = 64 << 20;

/// Maximum number of evaluation steps for one row. A step is one syntax tree node or one loop
/// iteration. A template that exceeds the limit fails, after about a second of work.
const MAX_STEPS: usize = 5_000_000;

/// How the evaluation continues after a node of the syntax tree.
#[derive(PartialEq)]
enum EvalFlow {
    Next,
    Break,
    Continue,
}

/// Evaluates `nodes` for `row` and returns the output.
pub(super) fn evaluate(nodes: &[TemplateNode], row: &Row) -> EvalResult<String> {
    let root = Cow::Borrowed(&row.fields);
    let mut evaluator = Evaluator { row, variables: vec![("$", root.clone())], out: String::new(), steps: 0 };
    evaluator.nodes(nodes, &root)?;
    Ok(evaluator.out)
}

struct Evaluator<'v> {
    row: &'v Row,
    variables: Vec<(&'v str, SharedValue<'v>)>,
    out: String,
    steps: usize,
}

impl<'v> Evaluator<'v> {
    fn nodes<'t: 'v>(&mut self, nodes: &'t [TemplateNode], dot: &SharedValue<'v>) -> EvalResult<EvalFlow> {
        for node in nodes {
            self.step()?;
            let flow = match node {
                TemplateNode::Text(text) => self.print(text)?,
                TemplateNode::Action(pipeline) => self.action(pipeline, dot)?,
                TemplateNode::Branch(branch) => self.branch(branch, dot)?,
                TemplateNode::Break => EvalFlow::Break,
                TemplateNode::Continue => EvalFlow::Continue,
            };
            if flow != EvalFlow::Next {
                return Ok(flow);
            }
        }
        Ok(EvalFlow::Next)
    }

    fn step(&mut self) -> EvalResult<()> {
        self.steps += 1;
        if self.steps > MAX_STEPS {
            return fault(Span::default(), format!("the template takes more than {MAX_STEPS} steps"));
        }
        Ok(())
    }

    fn print(&mut self, text: &str) -> EvalResult<EvalFlow> {
        if self.out.len() + text.len() > MAX_OUTPUT {
            return fault(Span::default(), format!("the text grows beyond {MAX_OUTPUT} bytes"));
        }
        self.out.push_str(text);
        Ok(EvalFlow::Next)
    }

    fn action<'t: 'v>(&mut self, pipeline: &'t Pipeline, dot: &SharedValue<'v>) -> EvalResult<EvalFlow> {
        let value = self.pipeline(pipeline, dot)?;
        if pipeline.variables.is_empty() { self.print(&display(&value)) } else { Ok(EvalFlow::Next) }
    }

    /// Evaluates `if`, `with` or `range`. Variables that are declared in the block go out of scope
    /// at its end.
    fn branch<'t: 'v>(&mut self, branch: &'t TemplateBranch, dot: &SharedValue<'v>) -> EvalResult<EvalFlow> {
        let known = self.variables.len();
        let value = if branch.kind == BranchKind::Range {
            self.commands(&branch.pipeline, dot)?
        } else {
            self.pipeline(&branch.pipeline, dot)?
        };
        let flow = match branch.kind {
            BranchKind::Range => self.range(branch, &value, dot)?,
            BranchKind::If if truth(&value) => self.nodes(&branch.body, dot)?,
            BranchKind::With if truth(&value) => self.nodes(&branch.body, &value)?,
            _ => self.nodes(&branch.otherwise, dot)?,
        };
        self.variables.truncate(known);
        Ok(flow)
    }

    fn range<'t: 'v>(
        &mut self,
        branch: &'t TemplateBranch,
        value: &SharedValue<'v>,
        dot: &SharedValue<'v>,
    ) -> EvalResult<EvalFlow> {
        let Some(pairs) = elements(value) else {
            let span = branch.pipeline.commands.first().map(command_span).unwrap_or_default();
            return fault(span, format!("range can't iterate over {}", kind(value)));
        };
        if pairs.is_empty() {
            return self.nodes(&branch.otherwise, dot);
        }
        for (key, element) in pairs {
            self.step()?;
            let known = self.variables.len();
            self.bind_pair(&branch.pipeline, key, &element);
            let flow = self.nodes(&branch.body, &element)?;
            self.variables.truncate(known);
            if flow == EvalFlow::Break {
                break;
            }
        }
        Ok(EvalFlow::Next)
    }

    /// Sets the loop variables of a `range`. A single variable gets the current element. If there
    /// are two variables, the first gets the key and the second gets the element.
    fn bind_pair<'t: 'v>(&mut self, pipeline: &'t Pipeline, key: Value, element: &SharedValue<'v>) {
        match pipeline.variables.as_slice() {
            [only] => self.bind(only, element.clone(), pipeline.assigns),
            [first, second] => {
                self.bind(first, Cow::Owned(key), pipeline.assigns);
                self.bind(second, element.clone(), pipeline.assigns);
            }
            _ => (),
        }
    }

    fn bind(&mut self, name: &'v str, value: SharedValue<'v>, assigns: bool) {
        match self.variables.iter_mut().rev().find(|(known, _)| assigns && *known == name) {
            Some(known) => known.1 = value,
            None => self.variables.push((name, value)),
        }
    }

    fn pipeline<'t: 'v>(&mut self, pipeline: &'t Pipeline, dot: &SharedValue<'v>) -> EvalResult<SharedValue<'v>> {
        let value = self.commands(pipeline, dot)?;
        for name in &pipeline.variables {
            self.bind(name, value.clone(), pipeline.assigns);
        }
        Ok(value)
    }

    fn commands<'t: 'v>(&mut self, pipeline: &'t Pipeline, dot: &SharedValue<'v>) -> EvalResult<SharedValue<'v>> {
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(self.command(command, piped, dot)?);
        }
        Ok(piped.unwrap_or(Cow::Owned(Value::Null)))
    }

    /// Evaluates one command of a pipeline: calls its first operand with the other operands as
    /// arguments. The result of the previous command is passed as the last argument.
    fn command<'t: 'v>(
        &mut self,
        command: &'t TemplateCommand,
        piped: Option<SharedValue<'v>>,
        dot: &SharedValue<'v>,
    ) -> EvalResult<SharedValue<'v>> {
        let Some((first, others)) = command.operands.split_first() else {
            return Ok(Cow::Owned(Value::Null));
        };
        if let OperandKind::Function(name @ ("and" | "or")) = first.kind {
            return self.and_or(name == "or", command, piped, dot);
        }
        let mut arguments = Vec::with_capacity(others.len() + 1);
        for operand in others {
            arguments.push(self.operand(operand, dot)?);
        }
        arguments.extend(piped);
        let problem = |problem| LocatedProblem { span: command_span(command), problem };
        match &first.kind {
            OperandKind::Function(name) => functions::call(name, &arguments).map(Cow::Owned).map_err(problem),
            _ if arguments.is_empty() => self.operand(first, dot),
            _ => self.look_up(first, &arguments, dot),
        }
    }

    /// Evaluates the functions `and` and `or` with short-circuiting. Returns the operand that
    /// decided the result.
    fn and_or<'t: 'v>(
        &mut self,
        stop_at: bool,
        command: &'t TemplateCommand,
        piped: Option<SharedValue<'v>>,
        dot: &SharedValue<'v>,
    ) -> EvalResult<SharedValue<'v>> {
        let mut last = None;
        for operand in &command.operands[1..] {
            let value = self.operand(operand, dot)?;
            if truth(&value) == stop_at {
                return Ok(value);
            }
            last = Some(value);
        }
        let function = if stop_at { "or" } else { "and" };
        let missing = format!("{function} takes at least 1 arguments, not 0");
        piped.or(last).ok_or(LocatedProblem { span: command_span(command), problem: missing })
    }

    /// Evaluates a lookup such as `{{.Label "k"}}`. Returns an empty string if the key does not
    /// exist.
    fn look_up<'t: 'v>(
        &mut self,
        first: &'t TemplateOperand,
        arguments: &[SharedValue<'v>],
        dot: &SharedValue<'v>,
    ) -> EvalResult<SharedValue<'v>> {
        let callable =
            matches!(&first.kind, OperandKind::Field(names) | OperandKind::Variable(_, names) if !names.is_empty());
        let target = self.operand(first, dot)?;
        match (&*target, arguments) {
            (Value::Object(fields), [key]) if callable && key.is_string() => {
                let found = key.as_str().and_then(|key| fields.get(key)).cloned();
                Ok(Cow::Owned(found.unwrap_or_else(|| Value::String(String::new()))))
            }
            (Value::Null, [key]) if callable && key.is_string() => Ok(Cow::Owned(Value::String(String::new()))),
            _ => fault(first.span, "it takes no argument".to_owned()),
        }
    }

    fn operand<'t: 'v>(&mut self, operand: &'t TemplateOperand, dot: &SharedValue<'v>) -> EvalResult<SharedValue<'v>> {
        let (start, names): (SharedValue<'v>, &[String]) = match &operand.kind {
            OperandKind::Literal(value) => (Cow::Borrowed(value), &[]),
            OperandKind::Field(names) => (dot.clone(), names),
            OperandKind::Variable(name, names) => (self.variable(name), names),
            OperandKind::Nested(pipeline, names) => (self.pipeline(pipeline, dot)?, names),
            OperandKind::Function(name) => {
                let answer =
                    functions::call(name, &[]).map_err(|problem| LocatedProblem { span: operand.span, problem })?;
                (Cow::Owned(answer), &[])
            }
        };
        names.iter().try_fold(start, |value, name| {
            self.field(value, name).map_err(|problem| LocatedProblem { span: operand.span, problem })
        })
    }

    /// Returns the value of a variable. The parser has checked that the variable exists.
    fn variable(&self, name: &str) -> SharedValue<'v> {
        let found = self.variables.iter().rev().find(|(known, _)| *known == name);
        found.map_or(Cow::Owned(Value::Null), |(_, value)| value.clone())
    }

    fn field(&self, value: SharedValue<'v>, name: &str) -> Result<SharedValue<'v>, String> {
        let found = match &value {
            Cow::Borrowed(Value::Object(fields)) => fields.get(name).map(Cow::Borrowed),
            Cow::Owned(Value::Object(fields)) => fields.get(name).cloned().map(Cow::Owned),
            other => return Err(format!("can't evaluate field {name} of {}", kind(other))),
        };
        if let Some(found) = found.or_else(|| self.lookup(&value, name)) {
            return Ok(found);
        }
        match value.as_object() {
            Some(fields) if self.is_row(&value) || is_record(fields) => {
                Err(format!("can't evaluate field {name}; the fields here are {}", self.names(&value, fields)))
            }
            _ => Ok(Cow::Owned(Value::Null)),
        }
    }

    /// Returns the lookup map with this name, such as `Label` in `{{.Label "k"}}`. Lookup maps
    /// exist only at the top level of a row, so nested objects have none.
    fn lookup(&self, value: &SharedValue<'v>, name: &str) -> Option<SharedValue<'v>> {
        if self.is_row(value) { self.row.lookups.get(name).map(Cow::Borrowed) } else { None }
    }

    fn is_row(&self, value: &SharedValue<'v>) -> bool {
        matches!(value, Cow::Borrowed(inner) if std::ptr::eq(*inner, &self.row.fields))
    }

    fn names(&self, value: &SharedValue<'v>, fields: &Map<String, Value>) -> String {
        let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
        if self.is_row(value) {
            names.extend(self.row.lookups.keys());
        }
        names.sort_unstable();
        names.join(", ")
    }
}

/// Returns whether the object is treated as a record (like a Go struct) instead of a map. Accessing
/// an unknown field of a record is an error. See `mod.rs`.
fn is_record(fields: &Map<String, Value>) -> bool {
    !fields.is_empty() && fields.keys().all(|key| key.starts_with(char::is_uppercase))
}

fn fault<T>(span: Span, problem: String) -> EvalResult<T> {
    Err(LocatedProblem { span, problem })
}

fn command_span(command: &TemplateCommand) -> Span {
    let start = command.operands.first().map_or(0, |first| first.span.start);
    let end = command.operands.last().map_or(0, |last| last.span.end);
    Span { start, end }
}

/// Returns the keys and elements of a list or an object. Returns an empty list for null.
fn elements<'v>(value: &SharedValue<'v>) -> Option<Vec<(Value, SharedValue<'v>)>> {
    match value {
        Cow::Borrowed(Value::Array(items)) => Some(numbered(items.iter().map(Cow::Borrowed))),
        Cow::Owned(Value::Array(items)) => Some(numbered(items.iter().cloned().map(Cow::Owned))),
        Cow::Borrowed(Value::Object(fields)) => {
            Some(fields.iter().map(|(key, value)| (Value::from(key.as_str()), Cow::Borrowed(value))).collect())
        }
        Cow::Owned(Value::Object(fields)) => {
            Some(fields.iter().map(|(key, value)| (Value::from(key.as_str()), Cow::Owned(value.clone()))).collect())
        }
        Cow::Borrowed(Value::Null) | Cow::Owned(Value::Null) => Some(Vec::new()),
        _ => None,
    }
}

fn numbered<'v>(items: impl Iterator<Item = SharedValue<'v>>) -> Vec<(Value, SharedValue<'v>)> {
    items.enumerate().map(|(index, item)| (Value::from(index), item)).collect()
}
