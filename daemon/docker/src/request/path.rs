//! Compares the path of a request with the patterns of the API. A pattern such as `/images/{}/json`
//! has at most one placeholder.

use percent_encoding::percent_decode_str;

/// Matches a path against a pattern, and returns the decoded value of the placeholder (empty if the
/// pattern has none). Returns `None` if the path does not match. The placeholder also matches
/// slashes, because image names can contain them.
pub(crate) fn match_path(pattern: &str, path: &str) -> Option<String> {
    let Some((start, end)) = pattern.split_once("{}") else {
        return (pattern == path).then(String::new);
    };
    let name = path.strip_prefix(start)?.strip_suffix(end)?;
    (!name.is_empty()).then(|| percent_decode_str(name).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_placeholder_accepts_a_name_with_slashes() {
        let name = |pattern, path| match_path(pattern, path);
        let found = |text: &str| Some(text.to_owned());
        assert_eq!(name("/images/{}/json", "/images/127.0.0.1:5000/me/bb:1/json"), found("127.0.0.1:5000/me/bb:1"));
        assert_eq!(name("/images/{}/json", "/images/me%2Fbb/json"), found("me/bb"));
        assert_eq!(name("/images/{}/json", "/images/json/json"), found("json"));
        assert_eq!(name("/images/{}", "/images/a/json"), found("a/json"));
        assert_eq!(name("/containers/{}/json", "/containers//c1/json"), found("/c1"));
        assert_eq!(name("/containers/{}/json", "/containers/\u{e9}%ff/json"), found("\u{e9}\u{fffd}"));
        assert_eq!(name("/images/json", "/images/json"), found(""));
        for path in ["/images/json", "/images//json", "/images", "/images/a/history", "/image/a/json"] {
            assert_eq!(name("/images/{}/json", path), None, "{path}");
        }
    }
}
