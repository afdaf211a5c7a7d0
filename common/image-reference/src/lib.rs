//! Image references: `[registry/][path/]name[:tag][@digest]`, parsed and displayed as in Docker.
//!
//! The managers check the references in service specs, and the image store of each node uses
//! references to find images. Both must accept the same references, but their crates do not depend
//! on each other. So the grammar has its own crate, which depends on no other crate of Skep.
//!
//! *Source*: the grammar in `reference.go` of github.com/distribution/reference, which Docker uses.

use std::fmt;

/// The registry that is used if a reference contains none. The short form of a reference omits this
/// registry.
const DEFAULT_REGISTRY: &str = "docker.io";
/// Prefix that Docker Hub adds to an image name without a slash: `web` means `library/web`. The
/// short form omits this prefix.
const DEFAULT_PATH: &str = "library/";
/// The tag that is used if a reference contains none.
const DEFAULT_TAG: &str = "latest";
/// Maximum length of registry and path together, in bytes. Registries have the same limit.
const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a tag in bytes. Registries have the same limit.
const TAG_BYTES_MAX: usize = 128;
/// The digest algorithms that Docker accepts, each with its number of hex digits.
const ALGORITHMS: [(&str, usize); 2] = [("sha256", 64), ("sha512", 128)];

/// A valid image reference. Different spellings of one reference are equal, for example `web` and
/// `docker.io/library/web:latest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReference {
    registry: String,
    path: String,
    tag: String,
    digest: Option<String>,
}

/// The reason why a text is not an image reference, for example "it is empty".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidReference(pub &'static str);

impl ImageReference {
    /// Parses a reference.
    ///
    /// # Errors
    /// If the text is not a valid image reference.
    pub fn parse(text: &str) -> Result<Self, InvalidReference> {
        parse(text).map_err(InvalidReference)
    }

    /// Returns the registry, for example `docker.io` or `localhost:5000`.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns the path on the registry, for example `library/web`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the tag. A reference without a tag has the tag `latest`.
    #[must_use]
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// Returns the digest with its algorithm, such as `sha256:…`, if the reference has one.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// Returns the name and the tag in short form, such as `web:latest`.
    #[must_use]
    pub fn familiar(&self) -> String {
        format!("{}:{}", self.repository(), self.tag)
    }

    /// Returns the shortest unambiguous form of the name, without the tag.
    #[must_use]
    pub fn repository(&self) -> String {
        // Keep `docker.io` in `docker.io/a.io/web`, or `a.io` would be parsed as the registry.
        if self.registry != DEFAULT_REGISTRY || self.path.split('/').next().is_some_and(is_host) {
            return format!("{}/{}", self.registry, self.path);
        }
        let bare = self.path.strip_prefix(DEFAULT_PATH);
        // Keep the prefix `library/` if the rest contains a slash: `library/a/b` is not the same as
        // `a/b`.
        bare.filter(|name| !name.contains('/') && !is_id(name)).unwrap_or(&self.path).to_owned()
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.familiar())?;
        self.digest.iter().try_for_each(|digest| write!(out, "@{digest}"))
    }
}

fn parse(text: &str) -> Result<ImageReference, &'static str> {
    if text.is_empty() {
        return Err("it is empty");
    }
    let (rest, digest) = split_digest(text)?;
    let (name, tag) = split_tag(rest);
    let (registry, path) = split_registry(name);
    check_registry(registry)?;
    check_path(path)?;
    check_tag(tag)?;
    let alone = registry == DEFAULT_REGISTRY && !path.contains('/');
    let path = if alone { format!("{DEFAULT_PATH}{path}") } else { path.to_owned() };
    if registry.len() + 1 + path.len() > NAME_BYTES_MAX {
        return Err("it is longer than 255 bytes");
    }
    Ok(ImageReference { registry: registry.to_owned(), path, tag: tag.to_owned(), digest: digest.map(str::to_owned) })
}

fn split_digest(text: &str) -> Result<(&str, Option<&str>), &'static str> {
    match text.split_once('@') {
        None => Ok((text, None)),
        Some((name, digest)) if is_digest(digest) => Ok((name, Some(digest))),
        Some(_) => Err("the text after @ is not sha256: with 64 hex digits or sha512: with 128 hex digits"),
    }
}

/// Returns whether the text is a digest with its algorithm: `sha256:` with 64 lowercase hex digits,
/// or `sha512:` with 128.
#[must_use]
pub fn is_digest(text: &str) -> bool {
    let Some((algorithm, hex)) = text.split_once(':') else { return false };
    ALGORITHMS.contains(&(algorithm, hex.len())) && is_hex(hex)
}

/// Returns whether a reference spells out its registry: `docker.io/library/web` does, and `web` does not.
#[must_use]
pub fn names_registry(text: &str) -> bool {
    text.split_once('/').is_some_and(|(first, _)| is_host(first))
}

/// Returns whether the text has only lowercase hex digits.
#[must_use]
pub fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Separates the tag from the rest of a reference. A colon after the last slash starts a tag. An
/// earlier colon starts the port of a registry.
fn split_tag(text: &str) -> (&str, &str) {
    match text.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (text, DEFAULT_TAG),
    }
}

/// Separates the registry from the path. The text before the first slash is a registry if it
/// contains a dot, a port or a capital letter, or if it is `localhost`.
fn split_registry(name: &str) -> (&str, &str) {
    match name.split_once('/') {
        Some((first, rest)) if is_host(first) => (first.strip_prefix("index.").filter(is_hub).unwrap_or(first), rest),
        _ => (DEFAULT_REGISTRY, name),
    }
}

fn is_hub(host: &&str) -> bool {
    *host == DEFAULT_REGISTRY
}

fn is_host(part: &str) -> bool {
    part == "localhost" || part.contains(['.', ':']) || part.bytes().any(|byte| byte.is_ascii_uppercase())
}

fn check_registry(registry: &str) -> Result<(), &'static str> {
    let (host, port) = split_port(registry);
    let port_ok = port.is_none_or(|port| port.parse::<u16>().is_ok() && port.bytes().all(|byte| byte.is_ascii_digit()));
    let ipv6 = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let host_ok = match ipv6 {
        Some(inner) => !inner.is_empty() && inner.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':'),
        None => host.split('.').all(is_host_label),
    };
    if port_ok && host_ok { Ok(()) } else { Err("its registry is not a host name with an optional port") }
}

fn split_port(registry: &str) -> (&str, Option<&str>) {
    match registry.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (registry, None),
    }
}

fn is_host_label(label: &str) -> bool {
    let inner = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    inner && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
}

fn is_id(text: &str) -> bool {
    text.len() == 64 && is_hex(text)
}

fn check_path(path: &str) -> Result<(), &'static str> {
    if is_id(path) {
        return Err("64 hex digits are an id, not a name");
    }
    if path.split('/').all(is_path_part) {
        return Ok(());
    }
    Err(
        "each part of its path must be lowercase letters and digits, separated by one dot, one or two underscores, or dashes",
    )
}

/// Returns whether a path component is valid: it must consist of words (`[a-z0-9]+`), separated by
/// `.`, `_`, `__` or any number of `-`.
fn is_path_part(part: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let separators = part.split(|letter: char| letter.is_ascii() && word(letter as u8)).filter(|run| !run.is_empty());
    let known = |run: &str| matches!(run, "." | "_" | "__") || run.bytes().all(|byte| byte == b'-');
    let framed = part.bytes().next().is_some_and(word) && part.bytes().last().is_some_and(word);
    framed && { separators }.all(known)
}

fn check_tag(tag: &str) -> Result<(), &'static str> {
    let letter = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let first = tag.bytes().next().is_some_and(letter);
    let rest = tag.bytes().all(|byte| letter(byte) || byte == b'.' || byte == b'-');
    if first && rest && tag.len() <= TAG_BYTES_MAX {
        return Ok(());
    }
    Err("its tag must be up to 128 letters, digits, underscores, dots and dashes, and not start with a dot or dash")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn image_names_are_displayed_in_their_short_form() {
        let table = [
            ("web", "web:latest"),
            ("docker.io/library/web:latest", "web:latest"),
            ("index.docker.io/library/web", "web:latest"),
            ("library/web", "web:latest"),
            ("library/a/b", "library/a/b:latest"),
            ("skep/hello", "skep/hello:latest"),
            ("docker.io/a.io/web", "docker.io/a.io/web:latest"),
            ("docker.io/localhost/web", "docker.io/localhost/web:latest"),
            ("web:1.2-alpine_3", "web:1.2-alpine_3"),
            ("localhost/web", "localhost/web:latest"),
            ("localhost:5000/team/web:v1", "localhost:5000/team/web:v1"),
            ("[::1]:5000/web", "[::1]:5000/web:latest"),
            ("[::1]/web", "[::1]/web:latest"),
            ("Registry/web", "Registry/web:latest"),
            ("quay.io/a__b/c--d.e_f", "quay.io/a__b/c--d.e_f:latest"),
        ];
        for (text, printable) in table {
            assert_eq!(ImageReference::parse(text).unwrap().familiar(), printable, "{text}");
        }
    }

    #[test]
    fn image_reference_can_contain_a_tag_and_a_digest() {
        for digest in [format!("sha256:{HEX}"), format!("sha512:{HEX}{HEX}")] {
            let reference = ImageReference::parse(&format!("web:1@{digest}")).unwrap();
            assert_eq!(reference.digest(), Some(digest.as_str()));
            assert_eq!((reference.familiar(), reference.to_string()), ("web:1".into(), format!("web:1@{digest}")));
        }
    }

    #[test]
    fn malformed_digest_is_refused() {
        let long = format!("{HEX}{HEX}");
        for digest in [
            String::new(),
            "sha256:12".to_owned(),
            HEX.to_owned(),
            format!("sha256:{long}"),
            format!("sha512:{HEX}"),
            format!("md5:{}", &HEX[..32]),
            format!("sha256:{}", HEX.to_uppercase()),
            format!("sha256:{HEX}@sha256:{HEX}"),
        ] {
            assert!(ImageReference::parse(&format!("web@{digest}")).is_err(), "{digest}");
        }
    }

    #[test]
    fn malformed_image_references_are_refused() {
        let long = "a".repeat(256);
        let tag = format!("web:{}", "a".repeat(129));
        let table = [
            "",
            ":",
            "web:",
            "Web",
            "web:-1",
            "web:.1",
            "a/",
            "/a",
            "a//b",
            "a..b/c",
            "a___b/c",
            "-a",
            "a-",
            "web:a:b",
            "ho_st.x/web",
            "host:port/web",
            "host:99999999/web",
            "..",
            "../x",
            "é",
            "web tag",
            &long,
            &tag,
            HEX,
            "localhost:/web",
            "-h.x/web",
        ];
        for text in table {
            assert!(ImageReference::parse(text).is_err(), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn displayed_reference_can_be_parsed_again(text in "\\PC{0,80}|[a-z0-9./:@_\\[\\]-]{0,60}") {
            if let Ok(reference) = ImageReference::parse(&text) {
                prop_assert_eq!(ImageReference::parse(&reference.to_string()).unwrap(), reference);
            }
        }

        #[test]
        fn valid_references_are_accepted(host in "(([a-z]{1,8}\\.[a-z]{1,8}|localhost)(:[1-9][0-9]{0,3})?/)?",
                                      path in "[a-z0-9]{1,9}((__|[._]|-{1,3})[a-z0-9]{1,9}){0,3}(/[a-z0-9]{1,9}){0,3}",
                                      tag in "[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,20}") {
            let text = format!("{host}{path}:{tag}");
            prop_assume!(!host.is_empty() || !is_host(path.split('/').next().unwrap()) || !path.contains('/'));
            prop_assert!(ImageReference::parse(&text).is_ok(), "{}", text);
        }
    }
}
