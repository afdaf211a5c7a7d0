//! A parsed template, and the row that is its input.

use std::collections::BTreeMap;

use serde_json::Value;

use super::eval::evaluate;
use super::lexer::lex;
use super::parser::parse;
use super::tree::{Span, TemplateNode};
use crate::format::error::{FormatError, TemplateProblem};

/// The input of a template: one row of a listing.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Row {
    /// An object with Docker's field names. All rows of a listing have the same fields. An empty
    /// field is `""` or `null`.
    pub(crate) fields: Value,
    /// Maps in which a template can look up keys. For example, `{{.Label "key"}}` returns the value
    /// of `key` in the map `Label`. `{{json .}}` does not print these maps.
    pub(crate) lookups: BTreeMap<&'static str, Value>,
}

impl Row {
    /// Creates a row without lookup maps. See [`Row::with_lookup`].
    pub(crate) fn new(fields: Value) -> Self {
        Self { fields, lookups: BTreeMap::new() }
    }

    /// Adds a lookup map. For example, if `name` is `Label`, then `{{.Label "k"}}` returns the
    /// value of `k` in `object`. A missing key gives an empty string.
    #[must_use]
    pub(crate) fn with_lookup(mut self, name: &'static str, object: Value) -> Self {
        self.lookups.insert(name, object);
        self
    }
}

/// A parsed template. It is parsed once and evaluated once per row.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OutputTemplate {
    source: String,
    nodes: Vec<TemplateNode>,
}

impl OutputTemplate {
    /// Parses the template of `inspect --format`. Outside of `{{ }}`, a backslash is an ordinary
    /// character.
    ///
    /// # Errors
    /// [`FormatError::ReadTemplate`] if the template has a syntax error.
    pub(crate) fn parse(source: &str) -> Result<Self, FormatError> {
        Self::compile(source, false)
    }

    /// Parses the template of `ls --format`. Outside of `{{ }}`, `\t` is a tab and `\n` a line
    /// break.
    ///
    /// # Errors
    /// [`FormatError::ReadTemplate`] if the template has a syntax error.
    pub(crate) fn parse_with_escapes(source: &str) -> Result<Self, FormatError> {
        Self::compile(source, true)
    }

    fn compile(source: &str, expand: bool) -> Result<Self, FormatError> {
        let nodes = lex(source, expand).and_then(|lexemes| parse(&lexemes, source.len())).map_err(|fault| {
            let (line, column) = place(source, fault.span.start);
            FormatError::ReadTemplate { line, column, problem: TemplateProblem(fault.problem) }
        })?;
        Ok(Self { source: source.to_owned(), nodes })
    }

    /// Evaluates the template for one row. Does not add a line break at the end.
    ///
    /// # Errors
    /// [`FormatError::Evaluate`] if the template does not match the row.
    pub(crate) fn render(&self, row: &Row) -> Result<String, FormatError> {
        evaluate(&self.nodes, row).map_err(|fault| {
            let (line, column) = place(&self.source, fault.span.start);
            FormatError::Evaluate { at: self.quote(fault.span), line, column, problem: TemplateProblem(fault.problem) }
        })
    }

    /// Returns the syntax tree. The header of a table is derived from it.
    pub(crate) fn nodes(&self) -> &[TemplateNode] {
        &self.nodes
    }

    fn quote(&self, span: Span) -> String {
        self.source.get(span.start..span.end).unwrap_or_default().to_owned()
    }
}

/// Returns the line and column of the byte at this offset, both counted from 1.
fn place(source: &str, byte: usize) -> (usize, usize) {
    let before = source.get(..byte).unwrap_or(source);
    let line_start = before.rfind('\n').map_or(0, |end| end + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}
