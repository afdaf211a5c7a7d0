//! Parses the query in the URL of a request.

use percent_encoding::percent_decode_str;

use super::Filters;
use crate::error::HttpError;

/// The decoded parameters of the query, in the order of the URL.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let decode = |part: &str| percent_decode_str(&part.replace('+', " ")).decode_utf8_lossy().into_owned();
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(key), decode(value))
        });
        Self(pairs.collect())
    }

    /// Returns the first value of a parameter, or an empty string if it is missing.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.0.iter().find(|(name, _)| name == key).map_or("", |(_, value)| value)
    }

    /// Returns the value of a parameter, or `None` if it is missing or empty.
    pub(crate) fn optional(&self, key: &str) -> Option<&str> {
        Some(self.text(key)).filter(|text| !text.is_empty())
    }

    /// Returns all values of a parameter.
    pub(crate) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Returns the value of a boolean parameter. As in Docker, an empty value, `0`, `no`, `false`
    /// and `none` are false. Every other value is true.
    pub(crate) fn flag(&self, key: &str) -> bool {
        !matches!(self.text(key).trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Returns the value of a boolean parameter that defaults to true.
    pub(crate) fn flag_or_missing(&self, key: &str) -> bool {
        self.optional(key).is_none() || self.flag(key)
    }

    /// Returns the number in a parameter, or `None` if the parameter is missing or empty.
    ///
    /// # Errors
    /// If the value is not a number.
    pub(crate) fn number(&self, key: &str) -> Result<Option<i64>, HttpError> {
        let Some(text) = self.optional(key) else { return Ok(None) };
        let invalid = |_| HttpError::invalid(format!("invalid value for {key}: {text:?} is not a number"));
        text.trim().parse().map(Some).map_err(invalid)
    }

    /// Parses the `filters` parameter.
    ///
    /// # Errors
    /// If the JSON is malformed, or if a filter is not one of `known`.
    pub(crate) fn filters(&self, known: &[&str]) -> Result<Filters, HttpError> {
        let filters = Filters::parse(self.text("filters"))?;
        filters.check_names(known)?;
        Ok(filters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_in_the_query_are_decoded() {
        let query = Query::parse("names=a%2Fb&names=c+d&x&=y&&empty=&ps_args=-o%3Dpid");
        assert_eq!(query.all("names").collect::<Vec<_>>(), ["a/b", "c d"]);
        assert_eq!((query.text("names"), query.text("x"), query.text("nope")), ("a/b", "", ""));
        assert_eq!((query.optional("empty"), query.optional("ps_args")), (None, Some("-o=pid")));
    }

    #[test]
    fn boolean_query_parameter_accepts_several_spellings() {
        for (text, expected) in [
            ("1", true),
            ("true", true),
            ("True", true),
            ("yes", true),
            ("0", false),
            ("False", false),
            ("none", false),
            ("", false),
        ] {
            assert_eq!(Query::parse(&format!("force={text}")).flag("force"), expected, "{text}");
        }
        assert!(!Query::parse("").flag("force"));
        assert_eq!(Query::parse("limit=-1").number("limit").unwrap(), Some(-1));
        assert_eq!(Query::parse("limit=").number("limit").unwrap(), None);
        assert!(Query::parse("limit=x").number("limit").is_err());
    }
}
