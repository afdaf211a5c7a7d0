//! Prints a tree as YAML that Skep, `docker compose` and `docker stack` read with the same meaning.

use serde_yaml::Value as Output;

use super::scalar::{TEXT_MAPS, TypedScalar};
use super::tree::{Value, YamlNode};

/// The keys for which `docker stack` refuses a number in quotes. So do all keys below `ulimits`.
const NUMBER_KEYS: &str = "target published replicas parallelism max_attempts max_failure_ratio max_replicas_per_node \
                           retries pids size value oom_score_adj";

/// The keys for which `docker stack` refuses a boolean in quotes.
const BOOLEAN_KEYS: &str = "read_only nocopy create_host_path external internal attachable privileged tty stdin_open \
                            init disable required";

/// Formats a document as YAML. If `escapes_dollars` is set, each `$` in a value is written as `$$`,
/// so that interpolating the output again does not change the values.
pub(crate) fn write(document: &YamlNode, escapes_dollars: bool) -> String {
    print(escapes_dollars, |writer| writer.node(document, &mut Vec::new()))
}

/// Returns the text of a Compose file in which each string of `document` keeps its value, also after
/// interpolation.
#[must_use]
pub fn compose_text(document: &Output) -> String {
    print(true, |writer| writer.value(document))
}

fn print(escapes_dollars: bool, convert: impl Fn(&Writer<'_>) -> Output) -> String {
    let written = |mark: &str| {
        let output = convert(&Writer { escapes_dollars, mark });
        serde_yaml::to_string(&output).expect("the keys are texts, and memory takes every write")
    };
    let (unmarked, mut mark) = (written(""), "@verbatim".to_owned());
    while unmarked.contains(&mark) {
        mark = mark.repeat(2);
    }
    written(&mark).replace(&format!("'{mark}"), "").replace(&format!("{mark}'"), "")
}

struct Writer<'a> {
    escapes_dollars: bool,
    /// A text that the document does not contain. See [`Writer::verbatim`].
    mark: &'a str,
}

impl Writer<'_> {
    /// Converts a node. `path` has the keys that lead to it.
    fn node<'n>(&self, node: &'n YamlNode, path: &mut Vec<&'n str>) -> Output {
        match &node.value {
            Value::Null => Output::Null,
            Value::Text { text, is_plain } => match unquoted(text, *is_plain, path) {
                Some(text) => self.verbatim(&text),
                None if self.escapes_dollars => self.text(&text.replace('$', "$$")),
                None => self.text(text),
            },
            Value::List(items) => Output::Sequence(items.iter().map(|item| self.node(item, path)).collect()),
            Value::Map(map) => {
                let mut entries = serde_yaml::Mapping::new();
                for (key, child) in map {
                    path.push(key);
                    entries.insert(self.text(key), self.node(child, path));
                    path.pop();
                }
                Output::Mapping(entries)
            }
        }
    }

    /// Converts a value whose scalars already have their types.
    fn value(&self, value: &Output) -> Output {
        let key = |key: &Output| key.as_str().map_or_else(|| key.clone(), |text| self.text(text));
        match value {
            Output::String(text) => self.text(&text.replace('$', "$$")),
            Output::Sequence(items) => items.iter().map(|item| self.value(item)).collect(),
            Output::Mapping(map) => {
                Output::Mapping(map.iter().map(|(it, value)| (key(it), self.value(value))).collect())
            }
            other => other.clone(),
        }
    }

    /// Converts a text. Adds quotes if YAML 1.1 may read it as a boolean, a number or a time.
    fn text(&self, text: &str) -> Output {
        let is_word = ["y", "n", "yes", "no", "on", "off", "<<", "="].iter().any(|it| it.eq_ignore_ascii_case(text));
        let is_numeric = text.trim_start_matches(['+', '-', '.', '_']).starts_with(|it: char| it.is_ascii_digit())
            && text.chars().all(|letter| letter.is_ascii_hexdigit() || "xXoO_:.+- tTZ".contains(letter));
        if is_word || is_numeric { self.verbatim(&format!("\"{text}\"")) } else { text.into() }
    }

    /// Returns a value that is printed exactly as `yaml`. serde_yaml knows only YAML 1.2, so it can
    /// write neither `"no"` nor `0440`. It quotes the marked text, and [`print()`] removes these
    /// quotes with the marks.
    fn verbatim(&self, yaml: &str) -> Output {
        format!("{0}{yaml}{0}", self.mark).into()
    }
}

/// Returns the form of a scalar that is a number or a boolean at this path. Returns `None` for a
/// text.
fn unquoted(text: &str, is_plain: bool, path: &[&str]) -> Option<String> {
    if is_plain && TypedScalar::of(text).is_some() {
        return Some(text.to_owned());
    }
    // The first two keys are a section and a name.
    let (key, parents) = path.get(2..)?.split_last()?;
    let is_one_of = |keys: &str| keys.split(' ').any(|known| known == *key);
    match parents {
        [.., parent] if TEXT_MAPS.contains(parent) => None,
        _ if path.iter().skip(2).any(|key| key.starts_with("x-")) => None,
        _ if *key == "mode" => Some(format!("0{:o}", u32::from_str_radix(text.trim_start_matches("0o"), 8).ok()?)),
        ["secrets" | "configs"] => None,
        _ if is_one_of(NUMBER_KEYS) || parents.contains(&"ulimits") => {
            let number = TypedScalar::of(text).filter(|number| !matches!(number, TypedScalar::Boolean(_)))?;
            Some(number.decimal()).filter(|decimal| decimal == text)
        }
        _ if is_one_of(BOOLEAN_KEYS) => TypedScalar::boolean(text).map(|value| value.to_string()),
        _ => None,
    }
}
