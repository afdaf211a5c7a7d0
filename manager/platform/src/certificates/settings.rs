//! Checks the settings of ACME, and says what depends on them.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use instant_acme::LetsEncrypt;
use prost::Message;
use skep_proto::model::text::NAME_BYTES_MAX;
use skep_proto::pb::{AcmeAccount, AcmeSettings, CertificateIssuers, UpdateAcmeRequest};

use super::CertificateCallError;
use crate::site_certificate::{pem_blocks, pem_text};
use skep_manager_state::limits::PEM_LEN_MAX;
use skep_manager_state::store::certificates::ACME_OFF;

/// The chosen CA.
#[derive(Clone, Default, PartialEq)]
pub(super) struct AcmeChoice {
    pub(super) settings: AcmeSettings,
    pub(super) external_key: Vec<u8>,
    /// A certificate or an order with another origin is replaced.
    pub(super) origin: String,
    /// Changes with every setting, because each one may be the cure for a failure.
    pub(super) fingerprint: String,
}

impl AcmeChoice {
    pub(super) fn of(issuers: &CertificateIssuers) -> Self {
        let settings = issuers.acme.clone().unwrap_or_default();
        let digest = crc32fast::hash(&[settings.encode_to_vec(), issuers.external_key.clone()].concat());
        Self {
            origin: format!("{} {}", settings.directory, settings.profile),
            fingerprint: format!("{} {digest}", settings.directory),
            external_key: issuers.external_key.clone(),
            settings,
        }
    }

    pub(super) fn is_off(&self) -> bool {
        ["", ACME_OFF].contains(&self.settings.directory.as_str())
    }

    /// Returns whether an origin or a fingerprint belongs to this CA.
    pub(super) fn has_directory_of(&self, origin: &str) -> bool {
        origin.split(' ').next() == Some(self.settings.directory.as_str())
    }

    pub(super) fn account<'a>(&self, issuers: &'a CertificateIssuers) -> Option<&'a AcmeAccount> {
        let AcmeSettings { directory, external_account, .. } = &self.settings;
        issuers.accounts.iter().find(|it| it.directory == *directory && it.external_account == *external_account)
    }
}

/// Returns the stored form of a directory, or `None` if the text is none.
pub(super) fn directory(text: &str) -> Option<String> {
    let is_url = |url: http::Uri| {
        url.scheme_str() == Some("https") && url.authority().is_some_and(|server| !server.as_str().contains('@'))
    };
    match text {
        "letsencrypt" => Some(LetsEncrypt::Production.url().to_owned()),
        "letsencrypt-staging" => Some(LetsEncrypt::Staging.url().to_owned()),
        _ => (text == ACME_OFF || is_word(text) && text.parse().is_ok_and(is_url)).then(|| text.to_owned()),
    }
}

/// Applies the request of a user.
pub(super) fn update(
    issuers: &mut CertificateIssuers,
    request: &UpdateAcmeRequest,
) -> Result<(), CertificateCallError> {
    let acme = issuers.acme.get_or_insert_default();
    if let Some(text) = &request.directory {
        let chosen =
            parse(text, "directory", "write an https URL, letsencrypt, letsencrypt-staging or off", directory)?;
        if chosen != acme.directory {
            issuers.blocked_until = 0;
        }
        acme.directory = chosen;
    }
    if let Some(text) = &request.email {
        acme.email = parse(text, "email", "write one address, as NAME@DOMAIN", email)?;
    }
    if let Some(text) = &request.profile {
        let rule = "write the name of one of the CA's profiles, such as shortlived";
        acme.profile = parse(text, "profile", rule, |text| is_word(text).then(|| text.to_owned()))?;
    }
    if let Some(text) = &request.external_account {
        let rule = "write KEY_ID:HMAC_KEY, with the key in base64 as the CA shows it";
        (acme.external_account, issuers.external_key) = parse(text, "eab", rule, external_account)?;
    }
    if let Some(text) = &request.root {
        acme.root = parse(text, "root", "the file must have certificates in the format PEM, at most 64 KiB", roots)?;
    }
    Ok(())
}

/// Reads one setting. An empty text is its default.
fn parse<T: Default>(
    text: &str,
    flag: &'static str,
    rule: &'static str,
    read: fn(&str) -> Option<T>,
) -> Result<T, CertificateCallError> {
    if text.is_empty() {
        Ok(T::default())
    } else {
        read(text.trim()).ok_or(CertificateCallError::Setting { flag, rule })
    }
}

fn is_word(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn email(text: &str) -> Option<String> {
    let text = text.trim_start_matches("mailto:");
    let (name, domain) = text.split_once('@')?;
    let is_valid = is_word(text) && !name.is_empty() && domain.contains('.') && !domain.contains(['@', ',', '>', '?']);
    is_valid.then(|| text.to_owned())
}

fn external_account(text: &str) -> Option<(String, Vec<u8>)> {
    let (id, key) = text.rsplit_once(':')?;
    let key = BASE64_URL_SAFE_NO_PAD.decode(key.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()?;
    (is_word(id) && (1..=PEM_LEN_MAX).contains(&key.len())).then(|| (id.to_owned(), key))
}

/// Keeps only the certificates, because viewers can read the result.
fn roots(text: &str) -> Option<String> {
    let mut pem = String::new();
    for der in pem_blocks(text.as_bytes(), "CERTIFICATE").ok()? {
        x509_parser::parse_x509_certificate(&der).ok()?;
        pem += &pem_text("CERTIFICATE", &der);
    }
    (1..=PEM_LEN_MAX).contains(&pem.len()).then_some(pem)
}
