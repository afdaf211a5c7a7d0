//! Handles the values of flags that are optional or repeated.

/// Reads each value of a repeated flag.
///
/// # Errors
/// Returns the first error of `read`.
pub(crate) fn read_all<T>(texts: &[String], read: impl Fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Vec<T>> {
    texts.iter().map(|text| read(text)).collect()
}

/// Replaces a setting if its flag was given.
pub(crate) fn set<T>(place: &mut T, given: Option<T>) {
    if let Some(value) = given {
        *place = value;
    }
}
