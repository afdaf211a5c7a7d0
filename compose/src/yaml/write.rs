//! Prints a tree as YAML.

use super::tree::{Value, YamlNode};

/// Formats a document as YAML. If `escapes_dollars` is set, each `$` in a value is written as `$$`,
/// so that interpolating the output again does not change the values.
pub(crate) fn write(document: &YamlNode, escapes_dollars: bool) -> String {
    lines(document, escapes_dollars).into_iter().map(|line| line + "\n").collect()
}

fn lines(node: &YamlNode, escapes_dollars: bool) -> Vec<String> {
    let indented = |line: String| format!("  {line}");
    let mut all = Vec::new();
    match &node.value {
        Value::Null => all.push("null".to_owned()),
        Value::Text { text, is_plain } if escapes_dollars => all.push(scalar(&text.replace('$', "$$"), *is_plain)),
        Value::Text { text, is_plain } => all.push(scalar(text, *is_plain)),
        Value::List(items) if items.is_empty() => all.push("[]".to_owned()),
        Value::Map(map) if map.is_empty() => all.push("{}".to_owned()),
        Value::List(items) => {
            for item in items {
                let mut below = lines(item, escapes_dollars).into_iter();
                all.extend(below.next().map(|first| format!("- {first}")));
                all.extend(below.map(indented));
            }
        }
        Value::Map(map) => {
            for (key, child) in map {
                let (key, below) = (scalar(key, false), lines(child, escapes_dollars));
                if child.depth() == 1 {
                    all.push(format!("{key}: {}", below.concat()));
                } else {
                    all.push(format!("{key}:"));
                    all.extend(below.into_iter().map(indented));
                }
            }
        }
    }
    all
}

/// Formats a scalar. Adds quotes if a YAML parser could otherwise misread the scalar.
fn scalar(text: &str, was_plain: bool) -> String {
    let is_simple = text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '/')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-:=@".contains(letter))
        && !text.ends_with(':');
    let lower = text.to_ascii_lowercase();
    let looks_typed = text.starts_with(|first: char| first.is_ascii_digit())
        || ["true", "false", "yes", "no", "on", "off", "y", "n"].contains(&lower.as_str());
    if is_simple && lower != "null" && (was_plain || !looks_typed) {
        return text.to_owned();
    }
    let escaped = text.chars().map(|letter| match letter {
        '"' | '\\' => format!("\\{letter}"),
        '\n' => "\\n".to_owned(),
        _ if letter.is_control() || letter == '\u{feff}' => format!("\\u{:04x}", u32::from(letter)),
        _ => letter.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
