//! Compares the names of objects.

/// Returns whether `name` begins with `prefix`. The case of ASCII letters does not matter.
#[must_use]
pub fn has_prefix(name: &str, prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_matches_in_any_case() {
        assert_eq!(["WE", "", "eb", "webs"].map(|prefix| has_prefix("web", prefix)), [true, true, false, false]);
        assert!(!has_prefix("é", "e"));
    }
}
