//! Parses Docker's placeholders in environment variables and hostnames, such as `{{.Task.Slot}}`.
//! Managers validate the placeholders, and agents replace them with values.

use std::collections::BTreeMap;

use super::id::{NodeId, ServiceId, TaskId};

/// One piece of a template: literal text or a placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Literal text.
    Text(String),
    /// A placeholder. Each task has its own value for it.
    Value(Placeholder),
}

/// The value that a placeholder refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placeholder {
    /// The service's id.
    ServiceId,
    /// The service's name.
    ServiceName,
    /// The value of a service label. Empty if the service has no such label.
    ServiceLabel(String),
    /// The node's id.
    NodeId,
    /// The node's hostname.
    NodeHostname,
    /// The node's operating system.
    NodeOs,
    /// The node's processor architecture.
    NodeArchitecture,
    /// The task's id.
    TaskId,
    /// The task's name.
    TaskName,
    /// The task's slot: a number, or the node's id for a global service.
    TaskSlot,
    /// The task's slot number minus one. Zero for a global service.
    TaskIndex,
}

/// The values of all placeholders for one task.
#[derive(Clone, Copy, Debug)]
pub struct TaskValues<'a> {
    /// Id of the service.
    pub service: ServiceId,
    /// Name of the service.
    pub service_name: &'a str,
    /// Labels of the service.
    pub service_labels: &'a BTreeMap<String, String>,
    /// Id of the node.
    pub node: NodeId,
    /// Hostname of the node.
    pub hostname: &'a str,
    /// Processor architecture of the node.
    pub architecture: &'a str,
    /// Id of the task.
    pub task: TaskId,
    /// Slot of the task. Zero for a global service.
    pub slot: u32,
}

impl TaskValues<'_> {
    /// Replaces every placeholder in `text`.
    ///
    /// # Errors
    /// If a placeholder is unknown or not closed.
    pub fn expand(&self, text: &str) -> Result<String, TemplateError> {
        let filled = pieces(text)?.into_iter().map(|piece| match piece {
            Piece::Text(text) => text,
            Piece::Value(placeholder) => self.value(&placeholder),
        });
        Ok(filled.collect())
    }

    pub(super) fn value(&self, placeholder: &Placeholder) -> String {
        let slot = || if self.slot == 0 { self.node.to_string() } else { self.slot.to_string() };
        match placeholder {
            Placeholder::ServiceId => self.service.to_string(),
            Placeholder::ServiceName => self.service_name.to_owned(),
            Placeholder::ServiceLabel(key) => self.service_labels.get(key).cloned().unwrap_or_default(),
            Placeholder::NodeId => self.node.to_string(),
            Placeholder::NodeHostname => self.hostname.to_owned(),
            Placeholder::NodeOs => "linux".to_owned(),
            Placeholder::NodeArchitecture => self.architecture.to_owned(),
            Placeholder::TaskId => self.task.to_string(),
            Placeholder::TaskName => format!("{}.{}.{}", self.service_name, slot(), self.task),
            Placeholder::TaskSlot => slot(),
            Placeholder::TaskIndex => self.slot.saturating_sub(1).to_string(),
        }
    }
}

/// The text has an unknown or unclosed placeholder.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expand {text:?}: known placeholders are {{{{.Service.ID}}}}, .Service.Name, .Service.Labels.NAME, .Node.ID, .Node.Hostname, \
     .Task.ID, .Task.Name, .Task.Slot and .Task.Index, and each ends with }}}}; for a literal {{{{ write {{{{\"{{{{\"}}}}"
)]
pub struct TemplateError {
    /// The whole text.
    pub text: String,
}

/// Splits a template into literal text and placeholders. As in Docker, a quoted string in double
/// braces is literal text: `{{"{{"}}` becomes `{{`.
///
/// # Errors
/// If a placeholder is unknown or not closed.
pub fn pieces(text: &str) -> Result<Vec<Piece>, TemplateError> {
    let refused = || TemplateError { text: text.to_owned() };
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let end = action_end(after).ok_or_else(refused)?;
        let action = after[..end].trim();
        pieces.push(Piece::Text(before.to_owned()));
        let piece = quoted(action).map(Piece::Text).or_else(|| placeholder(action).map(Piece::Value));
        pieces.push(piece.ok_or_else(refused)?);
        rest = &after[end + 2..];
    }
    pieces.push(Piece::Text(rest.to_owned()));
    pieces.retain(|piece| !matches!(piece, Piece::Text(text) if text.is_empty()));
    Ok(pieces)
}

/// Finds the `}}` that ends a placeholder. Ignores a `}}` within quotes.
pub(super) fn action_end(text: &str) -> Option<usize> {
    let (mut quote, mut escaped) = (None, false);
    for (place, letter) in text.char_indices() {
        match quote {
            _ if escaped => escaped = false,
            Some('"') if letter == '\\' => escaped = true,
            Some(open) if letter == open => quote = None,
            Some(_) => {}
            None if letter == '"' || letter == '`' => quote = Some(letter),
            None if text[place..].starts_with("}}") => return Some(place),
            None => {}
        }
    }
    None
}

/// Parses a quoted Go string. Text in backquotes is taken literally. Text in double quotes can
/// contain escapes.
pub(super) fn quoted(text: &str) -> Option<String> {
    if let Some(inner) = text.strip_prefix('`').and_then(|rest| rest.strip_suffix('`')) {
        return (!inner.contains('`')).then(|| inner.to_owned());
    }
    let inner = text.strip_prefix('"')?.strip_suffix('"')?;
    let (mut out, mut letters) = (String::new(), inner.chars());
    while let Some(letter) = letters.next() {
        out.push(match letter {
            '"' => return None,
            '\\' => match letters.next()? {
                'n' => '\n',
                't' => '\t',
                'r' => '\r',
                same @ ('\\' | '"') => same,
                _ => return None,
            },
            other => other,
        });
    }
    Some(out)
}

pub(super) fn placeholder(name: &str) -> Option<Placeholder> {
    Some(match name {
        ".Service.ID" => Placeholder::ServiceId,
        ".Service.Name" => Placeholder::ServiceName,
        ".Node.ID" => Placeholder::NodeId,
        ".Node.Hostname" => Placeholder::NodeHostname,
        ".Node.Platform.OS" => Placeholder::NodeOs,
        ".Node.Platform.Architecture" => Placeholder::NodeArchitecture,
        ".Task.ID" => Placeholder::TaskId,
        ".Task.Name" => Placeholder::TaskName,
        ".Task.Slot" => Placeholder::TaskSlot,
        ".Task.Index" => Placeholder::TaskIndex,
        _ => Placeholder::ServiceLabel(label(name)?),
    })
}

/// Parses `.Service.Labels.NAME`, or `index .Service.Labels "NAME"` for names with dots.
fn label(name: &str) -> Option<String> {
    let plain =
        name.strip_prefix(".Service.Labels.").filter(|key| !key.is_empty() && !key.contains([' ', '"', '`', '|']));
    plain.map(str::to_owned).or_else(|| quoted(name.strip_prefix("index .Service.Labels ")?.trim()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Piece {
        Piece::Text(text.to_owned())
    }

    #[test]
    fn placeholders_are_separated_from_literal_text() {
        let label = |key: &str| Piece::Value(Placeholder::ServiceLabel(key.to_owned()));
        let cases = [
            ("", vec![]),
            ("plain }} text", vec![text("plain }} text")]),
            (
                "a{{.Task.Slot}}-{{ .Node.Hostname }}",
                vec![
                    text("a"),
                    Piece::Value(Placeholder::TaskSlot),
                    text("-"),
                    Piece::Value(Placeholder::NodeHostname),
                ],
            ),
            ("{{.Service.Labels.tier}}{{index .Service.Labels \"a.b\"}}", vec![label("tier"), label("a.b")]),
        ];
        for (template, wanted) in cases {
            assert_eq!(pieces(template), Ok(wanted), "{template}");
        }
    }

    #[test]
    fn quoted_text_between_double_braces_is_not_a_placeholder() {
        let cases = [
            ("{{\"{{\"}}.Data}}", "{{.Data}}"),
            ("{{`{{`}}.Data{{ \"}}\" }}", "{{.Data}}"),
            ("{{\"{{.Data}}\"}}", "{{.Data}}"),
            ("{{\"a\\\"\\\\\\n\"}}", "a\"\\\n"),
        ];
        for (template, wanted) in cases {
            let texts = pieces(template).unwrap().into_iter().map(|piece| match piece {
                Piece::Text(text) => text,
                Piece::Value(value) => panic!("{template} contains {value:?}"),
            });
            assert_eq!(texts.collect::<String>(), wanted, "{template}");
        }
    }

    #[test]
    fn placeholder_error_explains_how_to_escape_braces() {
        for bad in
            ["{{.Task.Colour}}", "a{{b", "{{}}", "{{\"}}", "{{.Service.Labels.}}", "{{\"a\" \"b\"}}", "{{\"\\q\"}}"]
        {
            let error = pieces(bad).unwrap_err().to_string();
            assert!(error.ends_with("write {{\"{{\"}}"), "{bad}: {error}");
        }
    }

    proptest! {
        #[test]
        fn parser_does_not_panic_on_any_text(text in "[{}. a-zA-Z\"`\\\\ä]{0,60}") {
            let _ = pieces(&text);
        }
    }
}
