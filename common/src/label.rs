//! Filters objects of any kind by their labels.

use std::collections::BTreeMap;

/// Returns whether the labels match a filter. The filter has Docker's format `KEY=VALUE`, or `KEY`
/// to accept any value.
#[must_use]
pub fn has_label(labels: &BTreeMap<String, String>, filter: &str) -> bool {
    match filter.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(filter),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_without_a_value_accepts_any_value() {
        let labels = BTreeMap::from([("tier".to_owned(), "a=b".to_owned())]);
        let results = ["tier", "tier=a=b", "tier=", "tier=a", "zone"].map(|filter| has_label(&labels, filter));
        assert_eq!(results, [true, true, false, false, false]);
    }
}
