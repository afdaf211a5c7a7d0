//! Parses an image reference.
//!
//! Properties: the short form and the long form of a reference mean the same image. No part of a
//! reference can change the structure of a URL or a path.

use skep_image_reference::ImageReference;

pub(super) fn check(input: &[u8]) -> bool {
    let Ok(reference) = ImageReference::parse(&String::from_utf8_lossy(input)) else { return false };
    let digest = reference.digest().map(|digest| format!("@{digest}")).unwrap_or_default();
    let long = format!("{}/{}:{}{digest}", reference.registry(), reference.path(), reference.tag());
    for text in [&reference.to_string(), &long] {
        assert_eq!(ImageReference::parse(text).as_ref(), Ok(&reference), "{text}");
    }
    assert!(long.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@[]".contains(&byte)), "{long}");
    assert!(reference.path().split('/').chain([reference.tag()]).all(|part| !matches!(part, "" | "." | "..")));
    assert!(!reference.registry().contains(['/', '@']) && !reference.tag().contains(['/', ':', '@']));
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let pinned = format!("[fd00::1]:5000/a__b/c--d:v1.0@sha256:{}", "0a".repeat(32));
    super::bytes_of(&["web", "index.docker.io/library/web:1", "docker.io/team/a.b", "localhost/a/b", &pinned])
}
