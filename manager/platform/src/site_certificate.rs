//! Reads the certificate of a site with its key, as a user or a CA supplies it.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use skep_common::duration::human_duration;
use skep_proto::model::Moment;
use skep_proto::model::text::{NAME_BYTES_MAX, shorten};
use skep_proto::pb::{CertificateWithKey, StoredCertificate};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

use skep_manager_state::limits::PEM_LEN_MAX;

/// A certificate may begin so much later, because the clock of its CA may be ahead.
const SKEW_MS: u64 = 5 * 60 * 1000;

/// The reason why a text is no usable certificate. It never quotes the text, which has a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SiteCertificateError {
    #[error("it has no certificate in the format PEM; join the files with `cat fullchain.pem privkey.pem`")]
    NoCertificate,
    #[error("it has no private key; join the files with `cat fullchain.pem privkey.pem`")]
    NoKey,
    #[error("its key has a password; remove it with `openssl pkey -in KEY`")]
    Encrypted,
    #[error("one of its PEM blocks is damaged or incomplete")]
    Damaged,
    #[error("its key is not {}", skep_common::tls::KEY_KINDS)]
    KeyKind,
    #[error("its key does not belong to its certificate")]
    OtherKey,
    #[error("its certificate has no subject alternative name, so browsers would refuse it")]
    NoName,
    #[error("its certificate is only for {0}")]
    OtherName(String),
    #[error("its certificate expired {0} ago")]
    Expired(String),
    #[error("its certificate becomes valid only in {0}")]
    Early(String),
    #[error("its chain has more than {PEM_LEN_MAX} bytes")]
    TooLong,
}

/// Returns the content of the PEM blocks whose label ends with `kind`. Accepts what editors and
/// variables make of a file: UTF-16, indentation, and lost or escaped line ends.
pub(crate) fn pem_blocks(bytes: &[u8], kind: &str) -> Result<Vec<Vec<u8>>, SiteCertificateError> {
    let text: String = bytes.iter().copied().filter(u8::is_ascii_graphic).map(char::from).collect();
    let text = text.replace("\\n", "").replace("\\r", "");
    let mut blocks = Vec::new();
    for block in text.split("-----BEGIN").skip(1) {
        let (label, rest) = block.split_once("-----").ok_or(SiteCertificateError::Damaged)?;
        if !label.ends_with(kind) {
            continue;
        }
        if label.starts_with("ENCRYPTED") || rest.starts_with("Proc-Type:") {
            return Err(SiteCertificateError::Encrypted);
        }
        let content = rest.split_once("-----END").and_then(|(body, _)| BASE64_STANDARD.decode(body).ok());
        blocks.push(content.ok_or(SiteCertificateError::Damaged)?);
    }
    Ok(blocks)
}

/// Writes one PEM block.
pub(crate) fn pem_text(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Reads a key and its certificates in any order, and checks that they can serve `host` now. The
/// result is due for renewal after two thirds of its remaining life.
pub(crate) fn read(bytes: &[u8], host: &str, now: Moment) -> Result<StoredCertificate, SiteCertificateError> {
    let blocks = pem_blocks(bytes, "CERTIFICATE")?;
    let mut all = Vec::new();
    for der in &blocks {
        all.push(X509Certificate::from_der(der).map_err(|_| SiteCertificateError::Damaged)?.1);
    }
    if all.is_empty() {
        return Err(SiteCertificateError::NoCertificate);
    }
    if all.iter().all(|certificate| names(certificate).is_empty()) {
        return Err(SiteCertificateError::NoName);
    }
    let key = pem_blocks(bytes, "KEY")?.into_iter().find_map(|der| PrivateKeyDer::try_from(der).ok());
    let key = key.ok_or(SiteCertificateError::NoKey)?;
    let signer =
        rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(|_| SiteCertificateError::KeyKind)?;
    let has_key = |der: &[u8]| CertifiedKey::new(vec![der.to_vec().into()], signer.clone()).keys_match().is_ok();
    let leaf = all.iter().filter(|it| has_key(it.as_raw())).max_by_key(|it| moment(it.validity().not_after));
    let leaf = leaf.ok_or(SiteCertificateError::OtherKey)?;
    check(leaf, host, now)?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    let issuer = leaf.issuer().iter_organization().chain(leaf.issuer().iter_common_name());
    let issuer: Vec<&str> = issuer.filter_map(|part| part.as_str().ok()).collect();
    let not_after = moment(leaf.validity().not_after);
    Ok(StoredCertificate {
        pem: Some(CertificateWithKey { chain: chain(leaf, &all)?, key: pem_text(label, key.secret_der()) }),
        issuer: shorten(&issuer.join(" "), NAME_BYTES_MAX).into_owned(),
        serial: leaf.serial.to_str_radix(16),
        not_before: moment(leaf.validity().not_before).0,
        not_after: not_after.0,
        renew_at: (not_after - not_after.since(now) / 3).0,
        origin: String::new(),
    })
}

fn check(leaf: &X509Certificate<'_>, host: &str, now: Moment) -> Result<(), SiteCertificateError> {
    let names = names(leaf);
    let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    if !names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
        return Err(SiteCertificateError::OtherName(shorten(&names.join(", "), NAME_BYTES_MAX).into_owned()));
    }
    let not_before = moment(leaf.validity().not_before);
    let not_after = moment(leaf.validity().not_after);
    if not_after <= now {
        return Err(SiteCertificateError::Expired(human_duration(now.since(not_after)).to_lowercase()));
    }
    if not_before.0 > now.0 + SKEW_MS {
        return Err(SiteCertificateError::Early(human_duration(not_before.since(now)).to_lowercase()));
    }
    Ok(())
}

fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress([a, b, c, d]) => Some(format!("{a}.{b}.{c}.{d}")),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(text).collect()
}

/// Returns the PEM of `leaf`, and then of each certificate that has issued an earlier one.
fn chain<'a>(leaf: &X509Certificate<'a>, all: &[X509Certificate<'a>]) -> Result<String, SiteCertificateError> {
    let mut chain = vec![leaf];
    let mut text = String::new();
    let mut position = 0;
    while let Some(&current) = chain.get(position) {
        text += &pem_text("CERTIFICATE", current.as_raw());
        if text.len() > PEM_LEN_MAX {
            return Err(SiteCertificateError::TooLong);
        }
        for issuer in all.iter().filter(|it| it.subject().as_raw() == current.issuer().as_raw()) {
            if chain.iter().all(|known| known.as_raw() != issuer.as_raw()) {
                chain.push(issuer);
            }
        }
        position += 1;
    }
    Ok(text)
}

fn moment(time: ASN1Time) -> Moment {
    Moment(u64::try_from(time.timestamp()).unwrap_or_default() * 1000)
}
