//! Creates the header line for `--format 'table TEMPLATE'`.
//!
//! This module reads the field names from the template's syntax tree. Docker instead evaluates the
//! template with the column headers as field values. That approach is not used here, because
//! template functions and comparisons can fail when they get a header instead of a real value.

use super::listing::Column;
use crate::format::template::{BranchKind, OperandKind, OutputTemplate, Pipeline, TemplateNode, display};

/// Returns the header line for a template. Each `{{ }}` action is replaced by the header of its
/// first field. For example, `{{.ID}} / {{.Name}}` becomes `ID / NAME`. The text between `{{else}}`
/// and `{{end}}` is left out.
pub(super) fn header_line(template: &OutputTemplate, columns: &[Column]) -> String {
    let mut header = HeaderBuilder { columns, dots: Vec::new(), out: String::new() };
    header.nodes(template.nodes());
    header.out
}

/// Returns the header of a field. If the field has no column, the header is derived from the field
/// name: `TLS STATUS` for `TLSStatus`.
pub(super) fn field_header(field: &str, columns: &[Column]) -> String {
    match columns.iter().find(|column| column.field == field) {
        Some(column) => column.header.to_owned(),
        None => spaced(field).to_uppercase(),
    }
}

struct HeaderBuilder<'a> {
    columns: &'a [Column],
    /// Stack of column headers, one for each enclosing `{{with}}` or `{{range}}` block. The top
    /// header is printed for `{{.}}`.
    dots: Vec<String>,
    out: String,
}

impl HeaderBuilder<'_> {
    fn nodes(&mut self, nodes: &[TemplateNode]) {
        for node in nodes {
            match node {
                TemplateNode::Text(text) => self.out.push_str(text),
                TemplateNode::Action(pipeline) if pipeline.variables.is_empty() => {
                    let header = self.pipeline(pipeline).unwrap_or_default();
                    self.out.push_str(&header);
                }
                TemplateNode::Branch(branch) => {
                    let scoped = branch.kind != BranchKind::If;
                    if scoped {
                        let dot = self.pipeline(&branch.pipeline).unwrap_or_default();
                        self.dots.push(dot);
                    }
                    self.nodes(&branch.body);
                    if scoped {
                        self.dots.pop();
                    }
                }
                TemplateNode::Action(_) | TemplateNode::Break | TemplateNode::Continue => (),
            }
        }
    }

    /// Returns the header of the first field in the pipeline. If the pipeline is a single constant,
    /// returns the constant.
    fn pipeline(&self, pipeline: &Pipeline) -> Option<String> {
        let found = pipeline.commands.iter().find_map(|command| {
            command.operands.iter().enumerate().find_map(|(index, operand)| {
                self.operand(&operand.kind, command.operands.get(index + 1).map(|next| &next.kind))
            })
        });
        found.or_else(|| match pipeline.commands.as_slice() {
            [only] => match &only.operands.as_slice() {
                [constant] => literal(&constant.kind),
                _ => None,
            },
            _ => None,
        })
    }

    fn operand(&self, operand: &OperandKind, next: Option<&OperandKind>) -> Option<String> {
        match operand {
            OperandKind::Field(names) if names.is_empty() => self.dots.last().cloned(),
            OperandKind::Field(names) | OperandKind::Variable(_, names) if !names.is_empty() => {
                let looked_up = if names.len() == 1 { next.and_then(literal) } else { None };
                looked_up.map(|key| key_header(&key)).or_else(|| Some(field_header(names.last()?, self.columns)))
            }
            OperandKind::Variable(name, _) => Some(name.trim_start_matches('$').to_uppercase()),
            OperandKind::Nested(pipeline, names) => match names.last() {
                Some(name) => Some(field_header(name, self.columns)),
                None => self.pipeline(pipeline),
            },
            _ => None,
        }
    }
}

fn literal(operand: &OperandKind) -> Option<String> {
    match operand {
        OperandKind::Literal(value) => Some(display(value)),
        _ => None,
    }
}

/// Returns the header for a label. Like in Docker, this is the last part of the label's key: `git
/// branch` for `com.example.git-branch`.
fn key_header(key: &str) -> String {
    key.rsplit('.').next().unwrap_or_default().replace(['-', '_'], " ")
}

/// Inserts a space before each upper-case letter that begins a word.
fn spaced(field: &str) -> String {
    let letters: Vec<char> = field.chars().collect();
    let mut out = String::new();
    for (index, letter) in letters.iter().enumerate() {
        let after_lower = index > 0 && letters[index - 1].is_lowercase();
        let before_lower = index > 0 && letters.get(index + 1).is_some_and(|next| next.is_lowercase());
        if letter.is_uppercase() && (after_lower || before_lower) {
            out.push(' ');
        }
        out.push(*letter);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] =
        &[Column { header: "ID", field: "ID" }, Column { header: "CONTAINER ID", field: "Container" }];

    #[test]
    fn table_header_is_derived_from_the_template_fields() {
        let cases = [
            ("{{.ID}}\t{{.Container}}", "ID\tCONTAINER ID"),
            ("{{.TLSStatus}}\t{{.CreatedAt}}\t{{.IPAddress}}", "TLS STATUS\tCREATED AT\tIP ADDRESS"),
            ("{{.ID | upper}}", "ID"),
            ("{{printf \"%.5s\" .Container}}", "CONTAINER ID"),
            ("{{json .ID}}", "ID"),
            ("{{.Label \"com.example.git-branch\"}}", "git branch"),
            ("{{if .Self}}{{.ID}} *{{else}}{{.ID}}{{end}}", "ID *"),
            ("{{range .Ports}}{{.}}{{end}}", "PORTS"),
            ("{{with $x := .ID}}{{$x}}{{end}}", "X"),
            ("{{\"fixed\"}}\t{{(index .Ports 0).Host}}", "fixed\tHOST"),
            ("{{$x := .ID}}{{.Spec.Name}}", "NAME"),
        ];
        for (source, header) in cases {
            let template = OutputTemplate::parse_with_escapes(source).unwrap();
            assert_eq!(header_line(&template, COLUMNS), header, "{source}");
        }
    }
}
