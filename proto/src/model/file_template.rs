//! Expands secrets and configs that have the template driver `golang`.
//!
//! A template can contain comments, Go's trim markers `{{-` and `-}}`, the placeholders of
//! [`template`](super::template), and the functions `secret`, `config` and `env`. As in Docker,
//! `secret` and `config` take the target path of another file in the same container. They insert
//! that file's data unchanged.

use std::collections::BTreeMap;

use zeroize::Zeroizing;

use super::object::ObjectKind;
use super::template::{Placeholder, TaskValues, action_end, placeholder, quoted};

/// Maximum size of an expanded template in bytes. The limit exists because the file is sent to the
/// node in one message.
pub(crate) const EXPANDED_BYTES_MAX: usize = 2 << 20;

/// Maximum number of characters of a template action (`{{…}}`) that appear in an error message. The
/// limit exists because a template can contain secrets.
const SHOWN_MAX: usize = 40;

/// The reason why a template cannot be expanded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileTemplateError {
    /// The data is not text.
    #[error("it is not UTF-8 text")]
    NotText,
    /// An action (`{{…}}`) is not closed.
    #[error("the {{{{ in line {line} has no }}}}")]
    Unclosed {
        /// Line number, starting at 1.
        line: usize,
    },
    /// An action is unknown.
    #[error(
        "the action in line {line} is not supported; use secret, config or env with a quoted name, or a placeholder \
         such as .Task.Slot"
    )]
    Unsupported {
        /// Line number, starting at 1.
        line: usize,
    },
    /// The template refers to a file that the container does not have.
    #[error("it uses the {kind} with the target {target:?}, which the service does not have; add it with --{kind}")]
    NoFile {
        /// The kind of the missing object.
        kind: ObjectKind,
        /// The path of the missing file. A long path is shortened.
        target: String,
    },
    /// The result is too large.
    #[error("the result has more than {EXPANDED_BYTES_MAX} bytes")]
    TooLarge,
}

/// The values that a template can use.
pub struct TemplateInputs<'a> {
    /// The values of the placeholders.
    pub values: &'a TaskValues<'a>,
    /// The environment of the container, as in its spec.
    pub env: &'a [String],
    /// Returns the data of the secret or config that has the given target path.
    pub file: &'a dyn Fn(ObjectKind, &str) -> Option<&'a [u8]>,
}

impl std::fmt::Debug for TemplateInputs<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TemplateInputs").field("values", self.values).finish_non_exhaustive()
    }
}

enum Action {
    Text(String),
    Value(Placeholder),
    File(ObjectKind, String),
    Env(String),
}

/// Returns the data with all actions replaced by their values.
///
/// # Errors
/// If the data is not a valid template, or if the template refers to a file that does not exist.
pub fn expand_file(data: &[u8], inputs: &TemplateInputs<'_>) -> Result<Zeroizing<Vec<u8>>, FileTemplateError> {
    let text = str::from_utf8(data).map_err(|_| FileTemplateError::NotText)?;
    let (mut out, mut rest) = (Zeroizing::new(Vec::new()), text);
    let mut variables = BTreeMap::new();
    while let Some((before, after)) = rest.split_once("{{") {
        let line = || text[..text.len() - after.len()].matches('\n').count() + 1;
        let is_comment = after.trim_start_matches(['-', ' ']).starts_with("/*");
        let skipped = if is_comment { after.find("*/").unwrap_or(after.len()) } else { 0 };
        let end =
            skipped + action_end(&after[skipped..]).ok_or_else(|| FileTemplateError::Unclosed { line: line() })?;
        let (inner, trims_before) = after[..end].strip_prefix("- ").map_or((&after[..end], false), |it| (it, true));
        let (inner, trims_after) = inner.strip_suffix(" -").map_or((inner, false), |it| (it, true));
        out.extend_from_slice(if trims_before { before.trim_ascii_end() } else { before }.as_bytes());
        if !is_comment {
            let action = action(inner.trim()).ok_or_else(|| FileTemplateError::Unsupported { line: line() })?;
            append(&mut out, action, inputs, &mut variables)?;
        }
        rest = if trims_after { after[end + 2..].trim_ascii_start() } else { &after[end + 2..] };
        if out.len() > EXPANDED_BYTES_MAX {
            return Err(FileTemplateError::TooLarge);
        }
    }
    out.extend_from_slice(rest.as_bytes());
    if out.len() > EXPANDED_BYTES_MAX { Err(FileTemplateError::TooLarge) } else { Ok(out) }
}

fn action(text: &str) -> Option<Action> {
    match text.split_once(' ').and_then(|(function, name)| Some((function, quoted(name.trim())?))) {
        Some(("secret", target)) => Some(Action::File(ObjectKind::Secret, target)),
        Some(("config", target)) => Some(Action::File(ObjectKind::Config, target)),
        Some(("env", name)) => Some(Action::Env(name)),
        _ => quoted(text).map(Action::Text).or_else(|| placeholder(text).map(Action::Value)),
    }
}

/// Appends the value of a template action (`{{…}}`) to `out`. `variables` caches the expanded
/// environment variables, because a template can use one large variable thousands of times.
fn append(
    out: &mut Vec<u8>,
    action: Action,
    inputs: &TemplateInputs<'_>,
    variables: &mut BTreeMap<String, String>,
) -> Result<(), FileTemplateError> {
    match action {
        Action::Text(text) => out.extend_from_slice(text.as_bytes()),
        Action::Value(placeholder) => out.extend_from_slice(inputs.values.value(&placeholder).as_bytes()),
        Action::File(kind, target) => {
            let missing = || FileTemplateError::NoFile { kind, target: target.chars().take(SHOWN_MAX).collect() };
            out.extend_from_slice((inputs.file)(kind, &target).ok_or_else(missing)?);
        }
        Action::Env(name) => {
            let value = variables.entry(name).or_insert_with_key(|name| {
                let text = inputs.env.iter().rev().find_map(|text| text.strip_prefix(name.as_str())?.strip_prefix('='));
                text.and_then(|text| inputs.values.expand(text).ok()).unwrap_or_default()
            });
            out.extend_from_slice(value.as_bytes());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::super::{NodeId, ServiceId, TaskId};
    use super::*;

    fn expand(text: &str) -> Result<String, FileTemplateError> {
        let values = TaskValues {
            service: ServiceId::new(1),
            service_name: "web",
            service_labels: &BTreeMap::new(),
            node: NodeId::new(2),
            hostname: "m1",
            architecture: "x86_64",
            task: TaskId::new(3),
            slot: 4,
        };
        let large = vec![b'x'; EXPANDED_BYTES_MAX / 2];
        let file = |kind: ObjectKind, target: &str| match (kind, target) {
            (ObjectKind::Secret, "key") => Some(b"{{hunter2}}".as_slice()),
            (ObjectKind::Config, "large") => Some(large.as_slice()),
            _ => None,
        };
        let inputs = TemplateInputs { values: &values, env: &["ID=n{{.Task.Slot}}".to_owned()], file: &file };
        expand_file(text.as_bytes(), &inputs).map(|data| String::from_utf8_lossy(&data).into_owned())
    }

    #[test]
    fn file_template_expands_all_kinds_of_placeholders() {
        let cases = [
            ("password={{ secret \"key\" }}\n", "password={{hunter2}}\n"),
            ("{{env \"ID\"}}/{{env \"I\"}}", "n4/"),
            ("{{.Service.Name}} on {{ .Node.Hostname }} ({{.Node.Platform.OS}})", "web on m1 (linux)"),
            ("a \n{{- .Task.Slot -}}\n b", "a4b"),
            ("a{{/* it's \"a }} comment */}}b {{- /* c */ -}} d", "abd"),
        ];
        for (text, expanded) in cases {
            assert_eq!(expand(text).as_deref(), Ok(expanded), "{text}");
        }
    }

    #[test]
    fn template_error_does_not_reveal_the_file_content() {
        assert_eq!(expand("a\n{{ if hunter2 }}"), Err(FileTemplateError::Unsupported { line: 2 }));
        assert_eq!(expand("{{ .Task.Slot"), Err(FileTemplateError::Unclosed { line: 1 }));
        assert_matches!(expand("{{config \"key\"}}"), Err(FileTemplateError::NoFile { .. }));
        assert_eq!(expand(&"{{config \"large\"}}".repeat(3)), Err(FileTemplateError::TooLarge));
    }

    proptest! {
        #[test]
        fn expanding_a_file_template_never_panics(text in "(\\{\\{|\\}\\}|/\\*|\\*/|[- \"aä])*") {
            let _ = expand(&text);
        }
    }
}
