//! Parses labels of the form `KEY=VALUE`.

use std::collections::BTreeMap;

use crate::error::usage;

/// Parses labels. A label without `=` has an empty value. If a key occurs several times, the last
/// value wins.
///
/// # Errors
/// If a label has no key.
pub(crate) fn labels(texts: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    texts.iter().map(|text| label(text)).collect()
}

fn label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        return Err(usage(format!("failed to use {text:?} as a label: write KEY=VALUE")));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Removes the labels whose keys are in the list `remove`, then sets the labels in the list `add`.
///
/// # Errors
/// If a label has no key.
pub(crate) fn edit_labels(
    current: &mut BTreeMap<String, String>,
    remove: &[String],
    add: &[String],
) -> anyhow::Result<()> {
    current.retain(|key, _| !remove.contains(key));
    current.extend(labels(add)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn label_value_is_optional() {
        let read = labels(&texts(&["a=1", "b", "c=x=y", "a=2"])).unwrap();
        let pairs: Vec<(&str, &str)> = read.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(pairs, [("a", "2"), ("b", ""), ("c", "x=y")]);
        assert!(labels(&texts(&["=1"])).is_err());
    }

    #[test]
    fn removed_label_can_be_set_again_in_the_same_command() {
        let mut current = labels(&texts(&["a=1", "b=2"])).unwrap();
        edit_labels(&mut current, &texts(&["a", "b"]), &texts(&["b=3"])).unwrap();
        assert_eq!(current, labels(&texts(&["b=3"])).unwrap());
    }
}
