//! Formats the output of `inspect`: a JSON array, or one line per object.

use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{PrettyFormatter, Serializer};
use skep_common::terminal::escape_lines;

use super::error::FormatError;
use super::template::{OutputTemplate, Row};

/// Output format of `inspect`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum InspectFormat {
    /// An indented JSON array of all objects. This is the default.
    Array,
    /// One line of JSON per object.
    Json,
    /// The output of a template, evaluated for each object.
    Each(OutputTemplate),
}

impl InspectFormat {
    /// Parses the value of `--format`. As in Docker, `\n` in an `inspect` template is printed
    /// literally. Only listings convert it to a line break.
    ///
    /// # Errors
    /// [`FormatError::ReadTemplate`] if the template is invalid.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, FormatError> {
        match text {
            None | Some("") => Ok(Self::Array),
            Some("json") => Ok(Self::Json),
            Some(template) => Ok(Self::Each(OutputTemplate::parse(template)?)),
        }
    }
}

/// Formats `objects` for output. Each object must contain every field of its type, with `null` for
/// an empty field.
///
/// # Errors
/// [`FormatError::Evaluate`] if the template uses a field that does not exist.
pub(crate) fn render(objects: &[Value], format: &InspectFormat) -> Result<String, FormatError> {
    let mut out = String::new();
    match format {
        InspectFormat::Array => out.push_str(&escape_lines(&indented(&Value::from(objects)))),
        InspectFormat::Json => out.extend(objects.iter().map(|object| escape_lines(&format!("{object}\n")))),
        InspectFormat::Each(template) => {
            for object in objects {
                out.push_str(&template.render(&Row::new(object.clone()))?);
                out.push('\n');
            }
        }
    }
    Ok(out)
}

/// Formats a value as JSON with a final line break. Indents by four spaces, as Docker does.
fn indented(value: &Value) -> String {
    let mut bytes = Vec::new();
    let mut serializer = Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(b"    "));
    value.serialize(&mut serializer).expect("a JSON value has text keys, and memory takes every write");
    bytes.push(b'\n');
    String::from_utf8(bytes).expect("JSON is UTF-8")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(format: Option<&str>) -> String {
        let objects = [
            json!({"ID": "a", "Spec": {"Name": "web", "Labels": {}, "Args": ["<x>"]}}),
            json!({"ID": "b", "Spec": null}),
        ];
        render(&objects, &InspectFormat::parse(format).unwrap()).unwrap()
    }

    #[test]
    fn inspect_command_prints_an_indented_array_by_default() {
        let text = r#"[
    {
        "ID": "a",
        "Spec": {
            "Args": [
                "<x>"
            ],
            "Labels": {},
            "Name": "web"
        }
    },
    {
        "ID": "b",
        "Spec": null
    }
]
"#;
        assert_eq!(shown(None), text);
        assert_eq!(render(&[], &InspectFormat::Array), Ok("[]\n".to_owned()));
    }

    #[test]
    fn formatted_inspect_output_has_one_line_per_object() {
        assert_eq!(shown(Some("{{.ID}}")), "a\nb\n");
        assert_eq!(shown(Some(r"{{.ID}}\n")), "a\\n\nb\\n\n");
        assert_eq!(shown(Some("{{json .Spec}}")).lines().last(), Some("null"));
        assert_eq!(shown(Some("json")).lines().last(), Some(r#"{"ID":"b","Spec":null}"#));
        assert_eq!(shown(Some("{{with .Spec}}{{.Name}}{{else}}-{{end}}")), "web\n-\n");
    }
}
