//! Reads the credentials in the header `X-Registry-Auth`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use skep_wire::bodies::AuthConfig;
use skep_wire::registry::{Credentials, registry_name};

use super::parse_json;

/// Accepts Base64 with and without padding, because clients send both.
const LENIENT: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);

/// Returns the credentials, or `None` if there are none.
pub(crate) fn credentials_of(login: AuthConfig) -> Option<Credentials> {
    if !login.registrytoken.is_empty() {
        return Some(Credentials::registry_token(login.registrytoken));
    }
    if !login.identitytoken.is_empty() {
        return Some(Credentials::IdentityToken(login.identitytoken));
    }
    if !login.username.is_empty() {
        return Some(Credentials::Password { username: login.username, password: login.password });
    }
    let text = String::from_utf8(decode(&login.auth)?).ok()?;
    let (username, password) = text.split_once(':')?;
    Some(Credentials::Password { username: username.to_owned(), password: password.to_owned() })
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let decode = |alphabet| GeneralPurpose::new(alphabet, LENIENT).decode(text.trim()).ok();
    decode(&URL_SAFE).or_else(|| decode(&STANDARD))
}

/// Parses a value of the header `X-Registry-Auth`. As in Docker, an invalid value is treated as "no
/// credentials". A registry that needs credentials then refuses the request.
pub(crate) fn registry_credentials(header: &str) -> Option<Credentials> {
    credentials_of(parse_json(&decode(header)?).ok()?)
}

/// Parses the header `X-Registry-Config` of a build, which has the credentials for each registry.
pub(crate) fn registry_logins(header: &str) -> BTreeMap<String, Credentials> {
    let logins = decode(header).and_then(|text| parse_json::<BTreeMap<String, AuthConfig>>(&text).ok());
    let logins = logins.into_iter().flatten();
    logins.filter_map(|(server, login)| Some((registry_name(&server).ok()?, credentials_of(login)?))).collect()
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD as PADDED, URL_SAFE_NO_PAD};

    use super::*;

    fn password(username: &str, password: &str) -> Option<Credentials> {
        Some(Credentials::Password { username: username.to_owned(), password: password.to_owned() })
    }

    #[test]
    fn all_forms_of_registry_credentials_are_parsed() {
        for (json, expected) in [
            ("{}", None),
            (r#"{"username":"a","password":"b?>","serveraddress":"x"}"#, password("a", "b?>")),
            (r#"{"auth":"YTpiOmM="}"#, password("a", "b:c")),
            (r#"{"username":"a","identitytoken":"t"}"#, Some(Credentials::IdentityToken("t".to_owned()))),
            (r#"{"username":"a","registrytoken":"r"}"#, Some(Credentials::registry_token("r".to_owned()))),
        ] {
            assert_eq!(registry_credentials(&URL_SAFE_NO_PAD.encode(json)), expected, "{json}");
            assert_eq!(registry_credentials(&PADDED.encode(json)), expected, "{json}");
        }
    }

    #[test]
    fn invalid_auth_header_is_treated_as_no_credentials() {
        for header in ["", "e30=", "!", "bm8ganNvbg=="] {
            assert_eq!(registry_credentials(header), None);
        }
    }
}
