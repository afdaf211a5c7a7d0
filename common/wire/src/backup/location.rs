//! Reads the usual forms of a bucket's URL.

use std::fmt;
use std::net::Ipv4Addr;

use http::uri::Authority;

use super::S3Credentials;
use super::error::{RepoError, Result};

const DEFAULT_REGION: &str = "us-east-1";
/// Providers whose hosts are `[BUCKET.]s3[.REGION].DOMAIN`.
const S3_DOMAINS: [&str; 6] =
    [".amazonaws.com", ".amazonaws.com.cn", ".backblazeb2.com", ".wasabisys.com", ".scw.cloud", ".io.cloud.ovh.net"];
/// Providers whose hosts are `[BUCKET.]REGION.DOMAIN`.
const REGION_DOMAINS: [&str; 3] = [".digitaloceanspaces.com", ".your-objectstorage.com", ".linodeobjects.com"];

/// A server, a bucket and a folder in it. Its text is a URL that means the same with any credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Location {
    /// The scheme and the host of the server.
    pub endpoint: String,
    /// The name of the bucket.
    pub bucket: String,
    /// Empty, or ends with a slash.
    pub prefix: String,
    /// The region for signatures.
    pub region: String,
    /// Whether requests name the bucket in the host, and not in the path.
    pub is_virtual_host: bool,
}

impl S3Location {
    /// Returns whether `text` is meant as the URL of a bucket.
    pub fn is_url(text: &str) -> bool {
        ["s3:", "http://", "https://"].iter().any(|scheme| text.starts_with(scheme))
    }

    /// Returns a sentence for a failed URL whose first part was taken as a server, but may mean a bucket.
    pub fn doubt(url: &str) -> Option<String> {
        let first = url.trim().strip_prefix("s3://")?.split(['/', '?']).next()?;
        (first.contains('.') && !is_server(first) && !url.contains('@') && !url.contains("endpoint=")).then(|| {
            format!("if {first} is a bucket and not a server, write s3://s3.REGION.amazonaws.com/{first}, or add ?endpoint=URL")
        })
    }

    /// Reads `s3://HOST/BUCKET`, `s3://BUCKET`, `http[s]://HOST/BUCKET` or restic's `s3:…`. A folder and
    /// the options `region`, `endpoint` and `style` may follow. `credentials` has their defaults.
    ///
    /// # Errors
    /// If the URL has none of these forms. The error does not repeat the URL, which may hold a secret.
    pub fn parse(url: &str, credentials: &S3Credentials) -> Result<Self> {
        let (address, query) = url.trim().split_once('?').unwrap_or((url.trim(), ""));
        if url.contains('@') {
            return Err(RepoError::invalid("the URL of the target must not contain credentials; put them into a file"));
        }
        let mut region = None;
        let mut endpoint = credentials.endpoint.as_deref();
        let mut is_virtual_host = false;
        let mut names_server = false;
        for option in query.split('&').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                Some(("region", value)) => region = Some(value),
                Some(("endpoint", value)) => {
                    endpoint = Some(value);
                    names_server = true;
                }
                Some(("style", style @ ("path" | "virtual"))) => is_virtual_host = style == "virtual",
                _ => return Err(invalid("has another option than region=, endpoint= or style=virtual")),
            }
        }
        let usual_region = credentials.region.as_deref().unwrap_or(DEFAULT_REGION);
        let address = with_host(address, endpoint, names_server, region.unwrap_or(usual_region));
        let (scheme, rest) = address.split_once("://").unwrap_or(("https", &address));
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !Self::is_url(url.trim()) || !matches!(scheme, "http" | "https") || host.parse::<Authority>().is_err() {
            return Err(invalid("has no valid scheme and host"));
        }
        let host = host.to_ascii_lowercase();
        let (host_bucket, host_region) = provider_parts(&host);
        let host = &host[host_bucket.map_or(0, |bucket| bucket.len() + 1)..];
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        let bucket = host_bucket.or_else(|| parts.next()).ok_or_else(|| {
            let with_doubt = |doubt| RepoError::invalid(format!("the URL of the target names no bucket; {doubt}"));
            Self::doubt(url).map_or_else(|| invalid("names no bucket"), with_doubt)
        })?;
        let prefix: String = parts.flat_map(|part| [part, "/"]).collect();
        let region = region.or(host_region).unwrap_or(usual_region);
        if !is_object_name(&format!("{bucket}/{prefix}{region}")) {
            return Err(invalid("may have only letters, digits and ._+=:- in its bucket, folder and region"));
        }
        let host = if host == "s3.amazonaws.com" { amazon_host(region) } else { host.to_owned() };
        Ok(Self {
            endpoint: format!("{scheme}://{host}"),
            bucket: bucket.into(),
            prefix,
            region: region.into(),
            is_virtual_host,
        })
    }
}

impl fmt::Display for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = format!("{}/{}", self.bucket, self.prefix);
        let style = if self.is_virtual_host { "&style=virtual" } else { "" };
        write!(f, "{}/{}?region={}{style}", self.endpoint, path.trim_end_matches('/'), self.region)
    }
}

/// Returns whether every storage accepts this name. Such a name cannot leave its folder.
pub fn is_object_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._+=@:-".contains(&byte))
        && name.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

fn invalid(fault: &str) -> RepoError {
    RepoError::invalid(format!("the URL of the target {fault}; write s3://HOST/BUCKET, or http://HOST:PORT/BUCKET"))
}

fn amazon_host(region: &str) -> String {
    format!("s3.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

/// Returns whether the first part of an address cannot be a bucket.
fn is_server(first: &str) -> bool {
    let is_provider = S3_DOMAINS.iter().chain(&REGION_DOMAINS).any(|domain| first.ends_with(domain));
    is_provider || first.contains(':') || first == "localhost" || first.parse::<Ipv4Addr>().is_ok()
}

/// Removes the scheme `s3`. If the address starts with a bucket, puts the server before it. A name with
/// dots is a server, unless the URL itself names the endpoint, or no bucket follows.
fn with_host(address: &str, endpoint: Option<&str>, names_server: bool, region: &str) -> String {
    let Some(rest) = address.strip_prefix("s3://") else { return address.trim_start_matches("s3:").to_owned() };
    let first = rest.split('/').next().unwrap_or_default();
    let is_bucket = endpoint.is_some() && (names_server || rest.trim_end_matches('/') == first);
    match endpoint.map(|endpoint| endpoint.trim_end_matches('/')) {
        Some(endpoint) if endpoint.rsplit('/').next() == Some(first) => format!("{endpoint}{}", &rest[first.len()..]),
        _ if is_server(first) || (first.contains('.') && !is_bucket) => rest.to_owned(),
        Some(endpoint) => format!("{endpoint}/{rest}"),
        None => format!("{}/{rest}", amazon_host(region)),
    }
}

/// Returns the bucket and the region in the host of a known provider.
fn provider_parts(host: &str) -> (Option<&str>, Option<&str>) {
    if let Some(labels) = REGION_DOMAINS.iter().find_map(|domain| host.strip_suffix(domain)) {
        return labels.rsplit_once('.').map_or((None, Some(labels)), |(bucket, region)| (Some(bucket), Some(region)));
    }
    let Some(labels) = S3_DOMAINS.iter().find_map(|domain| host.strip_suffix(domain)) else { return (None, None) };
    let last = labels.rsplit('.').next().filter(|last| *last != "s3");
    (labels.rsplit_once(".s3").map(|(bucket, _)| bucket), last.map(|last| last.trim_start_matches("s3-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_urls_have_a_stable_form() {
        let amazon = "https://s3.eu-west-1.amazonaws.com/b/x?region=eu-west-1";
        let local = "http://127.0.0.1:9000/b?region=us-east-1";
        for (url, expected) in [
            ("s3://b/x/?region=eu-west-1", amazon),
            ("s3:s3.amazonaws.com/b/x?region=eu-west-1", amazon),
            ("https://b.s3.eu-west-1.amazonaws.com/x", amazon),
            ("s3://s3.eu-west-1.amazonaws.com/b/x", amazon),
            ("s3:http://127.0.0.1:9000/b/", local),
            ("s3://b?endpoint=http://127.0.0.1:9000/", local),
            ("s3://127.0.0.1:9000/b?endpoint=http://127.0.0.1:9000", local),
            ("s3://b.example.com/x?endpoint=http://h:9000", "http://h:9000/b.example.com/x?region=us-east-1"),
            ("s3://s3.eu-west-1.amazonaws.com/a.b", "https://s3.eu-west-1.amazonaws.com/a.b?region=eu-west-1"),
            ("https://b.fra1.digitaloceanspaces.com", "https://fra1.digitaloceanspaces.com/b?region=fra1"),
            ("s3://example.com/b?style=virtual", "https://example.com/b?region=us-east-1&style=virtual"),
        ] {
            let location = S3Location::parse(url, &S3Credentials::default()).unwrap();
            assert_eq!(location.to_string(), expected);
            let other = S3Credentials { region: Some("r".into()), endpoint: Some("e".into()), ..Default::default() };
            assert_eq!(S3Location::parse(expected, &other).unwrap(), location);
        }
    }

    #[test]
    fn bucket_with_dots_is_at_the_endpoint_of_the_credentials() {
        let credentials = S3Credentials { endpoint: Some("http://h:9000".into()), ..Default::default() };
        let location = S3Location::parse("s3://b.example.com/", &credentials).unwrap();
        assert_eq!(location.to_string(), "http://h:9000/b.example.com?region=us-east-1");
    }

    #[test]
    fn only_a_name_that_can_be_a_bucket_gets_the_form_for_buckets_with_dots() {
        let error = S3Location::parse("s3://b.example.com", &S3Credentials::default()).unwrap_err().to_string();
        assert!(error.contains("s3://s3.REGION.amazonaws.com/b.example.com"), "{error}");
        assert!(S3Location::doubt("s3://b.example.com/prod").is_some());
        for url in ["s3://b/x", "s3://10.0.0.1/b", "s3://h.example:9000/b", "s3://s3.wasabisys.com/b", "https://a.b/c"]
        {
            assert_eq!(S3Location::doubt(url), None, "{url}");
        }
    }

    #[test]
    fn wrong_urls_are_refused_without_their_text() {
        for url in ["s3://", "s3://example.com", "s3://a:SECRET/x@h/b", "s3://b?key=SECRET", "s3://b/../c", "ftp://h/b"]
        {
            assert!(!S3Location::parse(url, &S3Credentials::default()).unwrap_err().to_string().contains("SECRET"));
        }
    }
}
