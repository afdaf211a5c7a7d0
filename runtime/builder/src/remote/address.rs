//! Parses the addresses of web files and git repositories.

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::RemoteError;
use crate::dockerfile::{Checked, parse_bool, quoted};
use crate::pattern::clean_path;

/// Returns whether a text starts like an HTTP or HTTPS address.
#[must_use]
pub fn is_web_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// Splits the text after `://` into the login and the rest.
fn split_at_login(text: &str) -> Option<(&str, &str)> {
    let at = text.split(['/', '?', '#', ' ']).next()?.rfind('@')?;
    Some((&text[..at], &text[at + 1..]))
}

/// Masks the login of each HTTP or HTTPS address in a text.
#[must_use]
pub fn hide_logins(text: &str) -> String {
    let mut out = String::new();
    for part in text.split_inclusive("://") {
        match split_at_login(part) {
            Some((_, rest)) if out.ends_with("http://") || out.ends_with("https://") => out.extend(["xxxxx@", rest]),
            _ => out.push_str(part),
        }
    }
    out
}

/// Moves the login of an HTTP or HTTPS address into the value of an `Authorization` header.
pub(super) fn take_login(url: &str) -> (String, Option<String>) {
    if let Some((scheme @ ("http" | "https"), rest)) = url.split_once("://")
        && let Some((login, rest)) = split_at_login(rest)
    {
        let login = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
        return (format!("{scheme}://{rest}"), Some(basic(percent_decode_str(&login).collect::<Vec<_>>())));
    }
    (url.to_owned(), None)
}

pub(super) fn basic(login: impl AsRef<[u8]>) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(login))
}

/// A folder of a commit in a git repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GitSource {
    #[serde(serialize_with = "without_login")]
    pub(super) url: String,
    /// A branch, a tag or a commit. Empty for the default branch.
    pub(super) reference: String,
    pub(super) subdir: String,
    pub(super) submodules: bool,
    /// Whether all files get the time of the commit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_commit_time: bool,
    /// Whether `commit` is fetched, wherever the reference points.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) fetches_commit: bool,
    /// The expected start of the commit's id.
    pub(crate) commit: Option<String>,
    /// Whether the checkout contains `.git`.
    pub keep_git_dir: bool,
}

/// Serializes a URL for a cache key, which is stored and shown.
pub(crate) fn without_login<S: serde::Serializer>(url: &str, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&hide_logins(url))
}

impl GitSource {
    /// Parses `URL#REFERENCE:FOLDER` or `URL?branch=NAME&subdir=FOLDER`. Returns `None` if the text
    /// names no repository.
    ///
    /// # Errors
    /// If the reference or an option is invalid.
    pub fn parse(text: &str) -> Result<Option<Self>, RemoteError> {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (url, query) = rest.split_once('?').unwrap_or((rest, ""));
        let url = match url.split_once("://") {
            Some(("git" | "ssh", _)) => url.to_owned(),
            Some(("http" | "https", rest)) if rest.contains('/') && rest.ends_with(".git") => url.to_owned(),
            None if is_scp_address(url) => url.to_owned(),
            None if url.starts_with("github.com/") => format!("https://{url}"),
            _ => return Ok(None),
        };
        let (reference, subdir) = fragment.split_once(':').unwrap_or((fragment, ""));
        let (reference, subdir) = (reference.to_owned(), subdir.to_owned());
        let source = Self {
            url,
            reference,
            subdir,
            submodules: true,
            has_commit_time: false,
            fetches_commit: false,
            commit: None,
            keep_git_dir: false,
        };
        source.with_options(query).map(Some).map_err(|reason| RemoteError::Address { url: hide_logins(text), reason })
    }

    fn with_options(mut self, query: &str) -> Checked<Self> {
        for option in query.split('&').filter(|it| !it.is_empty()) {
            let (key, value) = option.split_once('=').unwrap_or((option, ""));
            let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
            match key {
                "ref" | "branch" | "tag" if !self.reference.is_empty() => return Err("it names two references".into()),
                "ref" => self.reference = value,
                "branch" => self.reference = format!("refs/heads/{}", value.trim_start_matches("refs/heads/")),
                "tag" => self.reference = format!("refs/tags/{}", value.trim_start_matches("refs/tags/")),
                "subdir" => self.subdir = value,
                "checksum" | "commit" => self.commit = Some(value),
                "keep-git-dir" => self.keep_git_dir = parse_bool(key, &value)?,
                "submodules" => self.submodules = parse_bool(key, &value)?,
                "fetch-by-commit" => self.fetches_commit = parse_bool(key, &value)?,
                "mtime" if value == "commit" || value == "checkout" => self.has_commit_time = value == "commit",
                "mtime" => return Err(format!("mtime must be commit or checkout, not {}", quoted(&value))),
                _ => return Err(format!("the option {} is unknown", quoted(key))),
            }
        }
        if self.reference.starts_with(['-', '+']) || self.reference.contains([':', '*', '^', ' ']) {
            return Err(format!("{} is not the name of a branch, a tag or a commit", quoted(&self.reference)));
        }
        self.subdir = clean_path(&self.subdir);
        Ok(self)
    }

    /// Returns whether the checkout needs the SSH agent of the client.
    #[must_use]
    pub fn uses_ssh(&self) -> bool {
        self.url.starts_with("ssh://") || is_scp_address(&self.url)
    }
}

/// Returns whether a text has the form `USER@HOST:PATH`.
fn is_scp_address(text: &str) -> bool {
    let is_name = |name: &str| {
        name.starts_with(|it| it != '-') && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    let server = text.split_once(':').and_then(|(server, _)| server.split_once('@'));
    server.is_some_and(|(user, host)| is_name(user) && is_name(host))
}
