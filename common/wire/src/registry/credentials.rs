//! Credentials for registries, and the format of Docker's `config.json`, which stores them.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::ser::PrettyFormatter;
use serde_json::{Map, Serializer, Value, json};

use super::names::{BadReference, DOCKER_HUB, parse_reference, printable};

/// The key for Docker Hub in `config.json`. It is a URL of an older registry protocol.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// If an entry has this user name, its secret is an identity token instead of a password.
const TOKEN_USER: &str = "<token>";
/// If credentials have this user name, their password is a token for the registry itself. In this
/// form, the token passes every interface and stored format that can carry a password.
const REGISTRY_TOKEN_USER: &str = "<registrytoken>";

/// Credentials for one registry.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// A user name with a password or an access token.
    Password {
        /// The user name.
        username: String,
        /// The password.
        password: String,
    },
    /// A token that the token service of the registry accepts in place of a password.
    IdentityToken(String),
}

/// Hides the secrets, because the output can appear in logs.
impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Password { username, .. } => write!(out, "Password({username:?}, …)"),
            Self::IdentityToken(_) => out.write_str("IdentityToken(…)"),
        }
    }
}

impl Credentials {
    /// Returns credentials with a token that the registry itself accepts, without a token service.
    /// Docker calls it `registrytoken`.
    #[must_use]
    pub fn registry_token(token: String) -> Self {
        Self::Password { username: REGISTRY_TOKEN_USER.to_owned(), password: token }
    }

    /// Returns the `Authorization` header value for a [`Self::registry_token`].
    pub fn bearer(&self) -> Option<String> {
        match self {
            Self::Password { username, password } if username == REGISTRY_TOKEN_USER => {
                Some(format!("Bearer {password}"))
            }
            _ => None,
        }
    }

    /// Returns the `Authorization` header value for Basic authentication. Returns `None` for an
    /// identity token, because only a token service accepts such a token.
    pub fn basic(&self) -> Option<String> {
        match self {
            Self::Password { username, password } => {
                Some(format!("Basic {}", STANDARD.encode(format!("{username}:{password}"))))
            }
            Self::IdentityToken(_) => None,
        }
    }
}

/// The request and response format of a credential helper (`docker-credential-NAME`).
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HelperEntry {
    #[serde(rename = "ServerURL", default)]
    pub(super) server_url: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    secret: String,
}

impl HelperEntry {
    pub(super) fn new(registry: &str, credentials: &Credentials) -> Self {
        let (username, secret) = match credentials {
            Credentials::Password { username, password } => (username.as_str(), password),
            Credentials::IdentityToken(token) => (TOKEN_USER, token),
        };
        Self { server_url: server_key(registry).to_owned(), username: username.to_owned(), secret: secret.clone() }
    }

    /// Returns `None` for an empty secret, with which some helpers answer for an unknown server.
    pub(super) fn into_credentials(self) -> Option<Credentials> {
        if self.secret.is_empty() {
            return None;
        }
        if self.username == TOKEN_USER {
            return Some(Credentials::IdentityToken(self.secret));
        }
        Some(Credentials::Password { username: self.username, password: self.secret })
    }
}

/// The content of `~/.docker/config.json`. Fields that Skep does not use are kept.
#[derive(Clone, Debug, Default)]
pub(super) struct DockerConfig {
    fields: Map<String, Value>,
}

impl DockerConfig {
    pub(super) fn parse(text: &str) -> Result<Self, serde_json::Error> {
        let fields = if text.trim().is_empty() { Map::new() } else { serde_json::from_str(text)? };
        Ok(Self { fields })
    }

    /// Returns the file as Docker writes it: indented with tabs.
    pub(super) fn to_text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        let mut serializer = Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"\t"));
        self.fields.serialize(&mut serializer).expect("JSON values can be written as JSON");
        text
    }

    /// Returns the name of the credential helper for a registry. A helper that is configured for
    /// this registry has priority over the default helper.
    pub(super) fn helper(&self, registry: &str) -> Option<&str> {
        let helpers = self.fields.get("credHelpers").and_then(Value::as_object);
        let own = helpers.and_then(|helpers| find(helpers, registry)).map(|(_, helper)| helper);
        let helper = own.or_else(|| self.fields.get("credsStore")).and_then(Value::as_str)?;
        // The helper runs as the program `docker-credential-NAME`, so its name must not be a path.
        let is_name = helper.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
        (is_name && !helper.is_empty()).then_some(helper)
    }

    /// Returns the credentials for a registry if the file itself contains them. Does not ask a
    /// credential helper.
    pub(super) fn credentials(&self, registry: &str) -> Option<Credentials> {
        let (_, entry) = find(self.fields.get("auths")?.as_object()?, registry)?;
        let text = |name: &str| entry.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        if let Some(token) = text("registrytoken") {
            return Some(Credentials::registry_token(token.to_owned()));
        }
        if let Some(token) = text("identitytoken") {
            return Some(Credentials::IdentityToken(token.to_owned()));
        }
        if let Some((username, password)) = text("username").zip(text("password")) {
            return Some(Credentials::Password { username: username.to_owned(), password: password.to_owned() });
        }
        let auth = text("auth")?.trim_end_matches('=');
        let decoded = String::from_utf8(STANDARD_NO_PAD.decode(auth).ok()?).ok()?;
        let (username, password) = decoded.split_once(':').filter(|login| *login != ("", ""))?;
        // Older versions of Docker padded the text with zero bytes.
        let password = password.trim_end_matches('\0').to_owned();
        Some(Credentials::Password { username: username.to_owned(), password })
    }

    /// Adds an entry for a registry. `credentials` is `None` if a credential helper stores them.
    pub(super) fn insert(&mut self, registry: &str, credentials: Option<&Credentials>) {
        self.remove(registry);
        let entry = match credentials {
            None => json!({}),
            Some(Credentials::IdentityToken(token)) => {
                json!({"auth": STANDARD.encode(format!("{TOKEN_USER}:")), "identitytoken": token})
            }
            Some(Credentials::Password { username, password }) => {
                json!({"auth": STANDARD.encode(format!("{username}:{password}"))})
            }
        };
        let auths = self.fields.entry("auths").or_insert_with(|| json!({}));
        if !auths.is_object() {
            *auths = json!({});
        }
        auths[server_key(registry)] = entry;
    }

    /// Removes all entries of a registry. Returns whether the file had an entry.
    pub(super) fn remove(&mut self, registry: &str) -> bool {
        let Some(auths) = self.fields.get_mut("auths").and_then(Value::as_object_mut) else { return false };
        let before = auths.len();
        auths.retain(|key, _| !is_key_of(key, registry));
        auths.len() < before
    }
}

/// Converts a server name or URL from the user to a registry name. An empty string means Docker
/// Hub.
///
/// # Errors
/// If the name is not valid as the registry in an image name. Credentials for such a name could
/// never be used.
pub fn registry_name(server: &str) -> Result<String, BadReference> {
    let registry = if server.is_empty() { DOCKER_HUB } else { host(server) };
    let name = parse_reference(&format!("{registry}/x"))?;
    if name.registry() == registry {
        return Ok(registry.to_owned());
    }
    let why = "a registry is a host name with a dot or a port, or localhost";
    Err(BadReference { reference: printable(server.as_bytes()), why })
}

/// Returns the key under which Docker stores the credentials of a registry.
pub(super) fn server_key(registry: &str) -> &str {
    if registry == DOCKER_HUB { DOCKER_HUB_KEY } else { registry }
}

/// Finds a registry's entry. Prefers the exact key, and falls back to other spellings of it.
fn find<'a>(entries: &'a Map<String, Value>, registry: &str) -> Option<(&'a String, &'a Value)> {
    let exact = entries.get_key_value(server_key(registry));
    exact.or_else(|| entries.iter().find(|(key, _)| is_key_of(key, registry)))
}

/// Returns whether an entry with this key belongs to the registry.
fn is_key_of(key: &str, registry: &str) -> bool {
    host(key).eq_ignore_ascii_case(registry)
}

/// Extracts the registry from a server name. The server name can be a URL, because older versions
/// of Docker stored URLs.
fn host(server: &str) -> &str {
    let rest = server.strip_prefix("https://").or_else(|| server.strip_prefix("http://")).unwrap_or(server);
    match rest.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(username: &str, password: &str) -> Credentials {
        Credentials::Password { username: username.to_owned(), password: password.to_owned() }
    }

    #[test]
    fn credential_lookup_accepts_registry_names_and_urls() {
        let auth = STANDARD.encode("me:pass:word");
        for (key, registry) in [
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("reg.io:5000", "reg.io:5000"),
            ("https://reg.io:5000/v2/", "reg.io:5000"),
        ] {
            let config = DockerConfig::parse(&json!({"auths": {key: {"auth": auth}}}).to_string()).unwrap();
            assert_eq!(config.credentials(registry), Some(password("me", "pass:word")), "{key}");
            assert_eq!(config.credentials("reg.io"), None, "{key}: another port is another registry");
        }
    }

    #[test]
    fn each_registry_has_its_own_credentials() {
        let text = json!({"auths": {
            "a.io": {"auth": STANDARD.encode("a:1\0\0")}, "b.io": {"username": "b", "password": "2"},
            "c.io": {"auth": STANDARD.encode("<token>:"), "identitytoken": "long"}, "d.io": {}, "e.io": {"auth": "?"},
            "g.io": {"auth": STANDARD.encode("g:3"), "registrytoken": "direct"}}});
        let config = DockerConfig::parse(&text.to_string()).unwrap();
        assert_eq!(config.credentials("a.io"), Some(password("a", "1")));
        assert_eq!(config.credentials("b.io"), Some(password("b", "2")));
        assert_eq!(config.credentials("c.io"), Some(Credentials::IdentityToken("long".into())));
        assert_eq!(config.credentials("g.io").unwrap().bearer().as_deref(), Some("Bearer direct"));
        assert!(["d.io", "e.io", "f.io", "docker.io"].iter().all(|registry| config.credentials(registry).is_none()));
    }

    #[test]
    fn registry_specific_credential_helper_is_preferred() {
        let text = r#"{"credsStore": "pass", "credHelpers": {"ecr.aws": "ecr-login", "x.io": "../evil"}}"#;
        let config = DockerConfig::parse(text).unwrap();
        assert_eq!((config.helper("ecr.aws"), config.helper("docker.io")), (Some("ecr-login"), Some("pass")));
        assert_eq!(config.helper("x.io"), None, "a path is no name");
        assert_eq!(DockerConfig::default().helper("docker.io"), None);
    }

    #[test]
    fn login_keeps_other_settings_in_the_config_file() {
        let mut config = DockerConfig::parse(r#"{"psFormat": "table", "auths": {"a.io": {"auth": "x"}}}"#).unwrap();
        config.insert("docker.io", Some(&password("me", "secret")));
        config.insert("b.io", None);
        assert!(config.remove("a.io") && !config.remove("a.io"));
        let text = String::from_utf8(config.to_text()).unwrap();
        let expected = "{\n\t\"auths\": {\n\t\t\"b.io\": {},\n\t\t\"https://index.docker.io/v1/\": {\n\t\t\t\"auth\": \"bWU6c2VjcmV0\"\n\t\t}\n\t},\n\t\"psFormat\": \"table\"\n}";
        assert_eq!(text, expected);
        assert_eq!(DockerConfig::parse(&text).unwrap().credentials("docker.io"), Some(password("me", "secret")));
    }

    #[test]
    fn registry_name_is_extracted_from_a_server_url() {
        for (server, registry) in [
            ("", "docker.io"),
            ("https://index.docker.io/v1/", "docker.io"),
            ("reg.io:5000", "reg.io:5000"),
            ("https://reg.io/v2/", "reg.io"),
            ("localhost", "localhost"),
        ] {
            assert_eq!(registry_name(server).unwrap(), registry, "{server}");
        }
        for server in ["reg", "re g.io", "https://", "@"] {
            assert!(registry_name(server).is_err(), "{server}");
        }
    }

    #[test]
    fn debug_output_hides_secrets() {
        let shown = format!("{:?} {:?}", password("me", "secret"), Credentials::IdentityToken("secret".into()));
        assert!(shown.contains("me") && !shown.contains("secret"), "{shown}");
    }
}
