//! Parses the filters that clients send for lists and events.
//!
//! Go clients send `{"label":{"a=b":true}}`, and other clients send `{"label":["a=b"]}`.

use std::collections::{BTreeMap, BTreeSet};

use regex::bytes::RegexBuilder;
use serde::Deserialize;

use skep_common::label::has_label;

use crate::error::HttpError;

/// Maximum size in bytes of a compiled pattern. Without this limit, a short pattern such as
/// `(a{999}){999}` could make the daemon use a lot of memory.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// The values of each filter, by filter name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<String, BTreeSet<String>>);

/// The values of one filter, in one of the two JSON forms.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Flags(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl Filters {
    /// Parses the filters of a request. An empty text means that there are no filters.
    ///
    /// # Errors
    /// If the text has neither of the two JSON forms.
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let parsed: Option<BTreeMap<String, FilterValues>> =
            serde_json::from_str(text).map_err(|_| HttpError::invalid("invalid filter"))?;
        let values = parsed.unwrap_or_default().into_iter().map(|(name, values)| {
            let values = match values {
                FilterValues::Flags(flags) => flags.into_keys().collect(),
                FilterValues::List(list) => list.into_iter().collect(),
            };
            (name, values)
        });
        Ok(Self(values.collect()))
    }

    /// Checks the names of the filters.
    ///
    /// # Errors
    /// If a name is not in `known`.
    pub(crate) fn check_names(&self, known: &[&str]) -> Result<(), HttpError> {
        match self.0.keys().find(|name| !known.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) => Err(HttpError::invalid(format!("invalid filter '{name}'"))),
        }
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.get(name).into_iter().flatten().map(String::as_str)
    }

    /// Returns the value of a boolean filter, or `None` if the client has not sent the filter.
    ///
    /// # Errors
    /// If the filter has several values, or a value that is not a boolean.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, HttpError> {
        let values: Vec<&str> = self.values(name).collect();
        match values[..] {
            [] => Ok(None),
            ["1" | "true"] => Ok(Some(true)),
            ["0" | "false"] => Ok(Some(false)),
            _ => Err(HttpError::invalid(format!("invalid filter '{name}=[{}]'", values.join(" ")))),
        }
    }

    /// Returns true if the filter `name` is not set, or if one of its values equals `value`.
    pub(crate) fn allows(&self, name: &str, value: &str) -> bool {
        !self.has(name) || self.values(name).any(|wanted| wanted == value)
    }

    /// Returns true if the filter `name` is not set, or if `text` begins with one of the filter's
    /// values.
    pub(crate) fn allows_prefix_of(&self, name: &str, text: &str) -> bool {
        !self.has(name) || self.values(name).any(|wanted| text.starts_with(wanted))
    }

    /// Returns true if the filter `name` is not set, or if one of its values matches `text`. Each
    /// value is an unanchored regular expression. An invalid expression is compared as a plain
    /// string.
    pub(crate) fn allows_pattern(&self, name: &str, text: &str) -> bool {
        let compile = |wanted: &str| RegexBuilder::new(wanted).unicode(false).size_limit(PATTERN_BYTES_MAX).build();
        let is_match = |wanted: &str| wanted == text || compile(wanted).is_ok_and(|it| it.is_match(text.as_bytes()));
        !self.has(name) || self.values(name).any(is_match)
    }

    /// Returns whether `labels` passes both label filters. It must contain every label in the
    /// `label` filter, and none of the labels in the `label!` filter. A filter entry without `=`
    /// matches any value.
    pub(crate) fn allows_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |wanted: &str| has_label(labels, wanted);
        self.values("label").all(has) && !self.values("label!").any(has)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters(text: &str) -> Filters {
        Filters::parse(text).unwrap()
    }

    #[test]
    fn both_json_forms_of_filters_have_the_same_meaning() {
        let go = filters(r#"{"label":{"a=b":true,"c":true},"status":{"running":true}}"#);
        assert_eq!(go, filters(r#"{"label":["c","a=b"],"status":["running"]}"#));
        assert_eq!(go.values("label").collect::<Vec<_>>(), ["a=b", "c"]);
        for empty in ["", " ", "{}", "null"] {
            assert_eq!(filters(empty), Filters::default());
        }
        for malformed in ["x", "[]", r#"{"a":1}"#, r#"{"a":{"b":"c"}}"#] {
            assert_eq!(Filters::parse(malformed).unwrap_err().message, "invalid filter");
        }
        assert_eq!(go.check_names(&["label"]).unwrap_err().message, "invalid filter 'status'");
        go.check_names(&["status", "label"]).unwrap();
    }

    #[test]
    fn boolean_filter_with_several_values_is_refused() {
        assert_eq!(filters(r#"{"dangling":["1"]}"#).flag("dangling").unwrap(), Some(true));
        assert_eq!(filters(r#"{"dangling":{"false":true}}"#).flag("dangling").unwrap(), Some(false));
        assert_eq!(filters("").flag("dangling").unwrap(), None);
        let error = filters(r#"{"dangling":["maybe"]}"#).flag("dangling").unwrap_err();
        assert_eq!(error.message, "invalid filter 'dangling=[maybe]'");
        assert!(filters(r#"{"dangling":["0","1"]}"#).flag("dangling").is_err());
    }

    #[test]
    fn label_filter_matches_a_key_or_a_key_value_pair() {
        let labels = BTreeMap::from([("a".to_owned(), "b=c".to_owned()), ("x".to_owned(), String::new())]);
        for (text, expected) in [
            ("{}", true),
            (r#"{"label":["a"]}"#, true),
            (r#"{"label":["a=b=c","x"]}"#, true),
            (r#"{"label":["a=b"]}"#, false),
            (r#"{"label":["a","y"]}"#, false),
            (r#"{"label!":["y"]}"#, true),
            (r#"{"label!":["a=b=c"]}"#, false),
        ] {
            assert_eq!(filters(text).allows_labels(&labels), expected, "{text}");
        }
    }

    #[test]
    fn name_filter_is_a_regular_expression() {
        let allows = |pattern: &str, name: &str| {
            let text = serde_json::json!({ "name": [pattern] }).to_string();
            filters(&text).allows_pattern("name", name)
        };
        assert!(allows("web", "my-web-1") && allows("^w.b$", "web") && !allows("^web$", "web-1"));
        assert!(!allows("(", "web") && allows("(", "("));
        assert!(allows(r"^\w+.\d$", "web-1") && !allows("web|(a{999}){999}", "web"));
        assert!(filters("").allows_pattern("name", "web"));
    }
}
