//! Versions of the API. Clients put the version before the path, for example `/v1.44/info`.

use std::fmt;

use http::StatusCode;

use crate::error::HttpError;

/// The newest supported version. The API sends it to clients in a header. It is also the default if
/// a request has no version in its path.
pub(crate) const NEWEST: ApiVersion = ApiVersion(1, 51);
/// The oldest supported version, as in Docker 28.5. Old client libraries use it.
pub(crate) const OLDEST: ApiVersion = ApiVersion(1, 24);

/// A version of the API, for comparisons such as `call.version < ApiVersion(1, 44)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ApiVersion(pub(crate) u32, pub(crate) u32);

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Splits a path into the version and the rest, which begins with a slash.
///
/// # Errors
/// If this API does not support the version.
pub(crate) fn split_version(path: &str) -> Result<(ApiVersion, &str), HttpError> {
    let Some((text, rest)) = path.strip_prefix("/v").and_then(|rest| Some(rest.split_at(rest.find('/')?))) else {
        return Ok((NEWEST, path));
    };
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return Ok((NEWEST, path));
    }
    let mut parts = text.split('.').map(|part| part.parse().unwrap_or(0));
    let version = ApiVersion(parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    if version < OLDEST {
        let message = format!(
            "client version {text} is too old. Minimum supported API version is {OLDEST}, please upgrade your client to a newer version"
        );
        // Clients with such an old version cannot read errors in JSON.
        return Err(HttpError { status: StatusCode::BAD_REQUEST, message, is_plain: true });
    }
    if version > NEWEST {
        let message = format!("client version {text} is too new. Maximum supported API version is {NEWEST}");
        return Err(HttpError::invalid(message));
    }
    Ok((version, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_version_is_parsed_from_the_path() {
        assert_eq!(split_version("/v1.44/info").unwrap(), (ApiVersion(1, 44), "/info"));
        assert_eq!(split_version("/v1.24/a/b").unwrap(), (OLDEST, "/a/b"));
        for path in ["/info", "/volumes", "/volumes/v1", "/v1.51", "/v/x", "/", ""] {
            assert_eq!(split_version(path).unwrap(), (NEWEST, path));
        }
        let refused = |path: &str| split_version(path).unwrap_err();
        assert_eq!(
            refused("/v1.99/version").message,
            "client version 1.99 is too new. Maximum supported API version is 1.51"
        );
        assert!(refused("/v2/version").message.contains("version 2 is too new"));
        let old = refused("/v1.23/version");
        assert!(old.is_plain && old.message.starts_with("client version 1.23 is too old. Minimum"), "{old:?}");
    }
}
