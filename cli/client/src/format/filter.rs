//! Parses the `--filter name=value` flags of a command.
//!
//! An object must match all filters. If one filter has several values, the object must match any
//! one of them. The label filter is an exception: as in Docker, the object must have all given
//! labels.

use std::collections::BTreeMap;

use regex::bytes::RegexBuilder;
use skep_common::label::has_label;
use skep_common::name::has_prefix;

use super::error::FormatError;

/// The values of a command's `--filter` flags, grouped by filter name.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ListFilters {
    values: BTreeMap<String, Vec<String>>,
}

impl ListFilters {
    /// Parses the values of all `--filter` flags. `known` contains the filters that the command
    /// supports.
    ///
    /// # Errors
    /// [`FormatError::ReadFilter`] if a value has no `=`. [`FormatError::UnknownFilter`] if the
    /// command does not have the filter.
    pub(crate) fn parse<S: AsRef<str>>(arguments: &[S], known: &[&str]) -> Result<Self, FormatError> {
        let mut filters = Self::default();
        for argument in arguments {
            let text = argument.as_ref();
            let (name, value) =
                text.split_once('=').ok_or_else(|| FormatError::ReadFilter { text: text.to_owned() })?;
            let name = name.trim().to_lowercase();
            if !known.contains(&name.as_str()) {
                return Err(FormatError::UnknownFilter { name, known: known.join(", ") });
            }
            filters.values.entry(name).or_default().push(value.trim().to_owned());
        }
        Ok(filters)
    }

    /// Adds a value to the filter `name`, in addition to the values from the command line.
    pub(crate) fn add(&mut self, name: &str, value: &str) {
        self.values.entry(name.to_owned()).or_default().push(value.to_owned());
    }

    /// Returns the filters as JSON for the Docker API, or an empty string if there are no filters.
    pub(crate) fn to_json(&self) -> String {
        if self.values.is_empty() { String::new() } else { serde_json::json!(self.values).to_string() }
    }

    /// Checks that the given filter has only values from the allowed list `words`. Ignores letter
    /// case, because tables show these words capitalized.
    ///
    /// # Errors
    /// [`FormatError::FilterValue`] if a value is not in `words`. The message lists the valid
    /// values.
    pub(crate) fn expect_words(&mut self, name: &str, words: &[&str]) -> Result<(), FormatError> {
        for value in self.values.get_mut(name).into_iter().flatten() {
            let known = words.iter().find(|word| word.eq_ignore_ascii_case(value));
            let refused =
                || FormatError::FilterValue { name: name.to_owned(), value: value.clone(), known: alternatives(words) };
            *value = (*known.ok_or_else(refused)?).to_owned();
        }
        Ok(())
    }

    /// Replaces the keyword `word` with `value` in the values of the given filter. For example,
    /// `self` is replaced with the id of this node.
    pub(crate) fn replace(&mut self, name: &str, word: &str, value: &str) {
        let given = self.values.get_mut(name).into_iter().flatten();
        given.filter(|given| *given == word).for_each(|given| value.clone_into(given));
    }

    /// Returns the values of a filter in the order of the flags, or an empty list if the filter was
    /// not given.
    pub(crate) fn values(&self, name: &str) -> &[String] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns true if `actual` equals one of the values of the filter, or if the filter was not
    /// given.
    pub(crate) fn is_exact(&self, name: &str, actual: &str) -> bool {
        self.holds(name, |wanted| actual == wanted)
    }

    /// Returns true if `actual` begins with one of the values of the filter, or if the filter was
    /// not given. As in Docker Swarm, the case of letters does not matter.
    pub(crate) fn is_prefix(&self, name: &str, actual: &str) -> bool {
        self.holds(name, |wanted| has_prefix(actual, wanted))
    }

    /// Returns true if a part of `actual` matches one of the regular expressions of the filter, or if
    /// the filter was not given.
    pub(crate) fn is_match(&self, name: &str, actual: &str) -> bool {
        let pattern = |wanted: &str| RegexBuilder::new(wanted).unicode(false).build();
        self.holds(name, |wanted| actual == wanted || pattern(wanted).is_ok_and(|it| it.is_match(actual.as_bytes())))
    }

    /// Returns whether `labels` contains every `key` or `key=value` of the filter.
    pub(crate) fn has_labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).iter().all(|wanted| has_label(labels, wanted))
    }

    /// Returns whether an object matches the common filters `id`, `name` and `label`.
    pub(crate) fn fits(&self, id: &str, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.is_prefix("id", id) && self.is_prefix("name", name) && self.has_labels("label", labels)
    }

    fn holds(&self, name: &str, fits: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|wanted| fits(wanted))
    }
}

/// Joins words into a list of alternatives, such as `a, b or c`.
fn alternatives(words: &[&str]) -> String {
    match words.split_last() {
        Some((last, before)) if !before.is_empty() => format!("{} or {last}", before.join(", ")),
        _ => words.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 4] = ["id", "label", "mode", "name"];

    fn filters(arguments: &[&str]) -> ListFilters {
        ListFilters::parse(arguments, &KNOWN).unwrap()
    }

    #[test]
    fn filter_with_several_values_matches_any_value() {
        let filters = filters(&["name=web", "name=api", "NAME = db "]);
        for (name, holds) in [("web", true), ("api-2", true), ("db", true), ("my-web", false), ("other", false)] {
            assert_eq!(filters.is_prefix("name", name), holds, "{name}");
        }
        assert!(filters.is_match("name", "my-web"));
        let anchored = self::filters(&[r"name=^web-\d$"]);
        assert!(anchored.is_match("name", "web-1") && !anchored.is_match("name", "my-web-1"));
        assert!(filters.is_exact("name", "web") && !filters.is_exact("name", "web2"));
    }

    #[test]
    fn every_object_matches_if_no_filter_is_given() {
        let filters = filters(&[]);
        assert!(filters.is_exact("id", "x") && filters.has_labels("label", &BTreeMap::new()));
    }

    #[test]
    fn filters_are_sent_as_json() {
        assert_eq!(filters(&["name=web", "name=api", "id=x"]).to_json(), r#"{"id":["x"],"name":["web","api"]}"#);
        assert_eq!(filters(&[]).to_json(), "");
    }

    #[test]
    fn object_must_have_all_labels_of_the_filter() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())]);
        let cases: [(&[&str], bool); 6] = [
            (&["label=a"], true),
            (&["label=a=1"], true),
            (&["label=a=2"], false),
            (&["label=a=1", "label=b"], true),
            (&["label=a=1", "label=c"], false),
            (&["label=b="], true),
        ];
        for (arguments, holds) in cases {
            assert_eq!(filters(arguments).has_labels("label", &labels), holds, "{arguments:?}");
        }
    }

    #[test]
    fn object_must_match_all_given_filters() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
        let cases: [(&[&str], bool); 6] = [
            (&[], true),
            (&["id=x1", "name=WE", "label=a"], true),
            (&["name=eb"], false),
            (&["id=1"], false),
            (&["name=db"], false),
            (&["label=b"], false),
        ];
        for (arguments, fits) in cases {
            assert_eq!(filters(arguments).fits("x12", "web", &labels), fits, "{arguments:?}");
        }
    }

    #[test]
    fn error_for_an_unknown_filter_shows_the_known_filters() {
        let error = ListFilters::parse(&["color=red"], &KNOWN).unwrap_err();
        assert_eq!(error.to_string(), "filter by \"color\": the filters of this command are id, label, mode, name");
        let error = ListFilters::parse(&["name"], &KNOWN).unwrap_err();
        assert_eq!(error, FormatError::ReadFilter { text: "name".to_owned() });
    }

    #[test]
    fn replacing_a_filter_value_does_not_affect_other_keys() {
        let mut filters = filters(&["name=self", "name=web", "id=self"]);
        filters.replace("name", "self", "api");
        assert!(
            filters.is_exact("name", "api") && filters.is_exact("name", "web") && !filters.is_exact("name", "self")
        );
        assert!(filters.is_exact("id", "self"));
    }

    #[test]
    fn unknown_filter_value_is_rejected() {
        let mut filters = filters(&["mode=global", "mode=swarm"]);
        let error = filters.expect_words("mode", &["replicated", "global"]).unwrap_err();
        assert_eq!(error.to_string(), "filter by mode=\"swarm\": the value must be replicated or global");
        assert_eq!(filters.expect_words("mode", &["SWARM", "Global"]), Ok(()));
        assert_eq!(filters.values("mode"), ["Global", "SWARM"]);
    }
}
