//! Checks a new root certificate that an administrator provides to replace the current root.

use rcgen::{DistinguishedName, DnType, DnValue, KeyPair, PublicKeyData};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::model::Moment;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::error::CaError;
use skep_manager_state::limits::PEM_LEN_MAX;

/// Minimum remaining validity of a new root certificate, in seconds. Docker uses the same limit. A
/// root that expires soon would have to be replaced again soon.
const LIFE_SECONDS_MIN: i64 = 365 * 24 * 3600;

/// Checks a new root certificate and its key.
///
/// `certificate` must contain exactly one certificate. This certificate must be allowed to sign
/// other certificates, and must be valid for at least one more year. `key` must be the
/// certificate's private key, and must differ from the key of the current root.
///
/// # Errors
/// If the certificate or the key does not meet these requirements.
pub fn check(certificate: &str, key: &str, current: &str, now: Moment) -> Result<(), CaError> {
    if certificate.len().max(key.len()) > PEM_LEN_MAX {
        return Err(CaError::InvalidRoot("it is too long"));
    }
    let ders: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
    let ders: Vec<CertificateDer<'_>> = ders.map_err(|_| CaError::InvalidRoot("it is not in PEM"))?;
    let [der] = ders.as_slice() else {
        return Err(CaError::InvalidRoot("it must be one certificate, without a chain"));
    };
    let (_, read) =
        X509Certificate::from_der(der).map_err(|_| CaError::InvalidRoot("it is not an X.509 certificate"))?;
    let key = KeyPair::from_pem(key).map_err(CaError::NewRoot)?;
    let seconds = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
    let validity = read.validity();
    let signs = read.key_usage().ok().flatten().is_none_or(|usage| usage.value.key_cert_sign());
    let problems = [
        (!read.is_ca() || !signs, "it is not for signing certificates"),
        (validity.not_before.timestamp() > seconds, "it is not valid yet; check this machine's clock"),
        (validity.not_after.timestamp() < seconds + LIFE_SECONDS_MIN, "it must be valid for at least a year from now"),
        (key.subject_public_key_info() != read.public_key().raw, "the key does not belong to the certificate"),
        (
            spki(current).as_deref() == Some(read.public_key().raw),
            "it has the same key as the current root certificate",
        ),
    ];
    problems.into_iter().find(|(condition, _)| *condition).map_or(Ok(()), |(_, why)| Err(CaError::InvalidRoot(why)))
}

fn spki(pem: &str) -> Option<Vec<u8>> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    X509Certificate::from_der(&der).ok().map(|(_, read)| read.public_key().raw.to_vec())
}

/// Returns the subject of a certificate. Returns `None` if the subject cannot be parsed, or would
/// change when it is copied to another certificate.
#[must_use]
pub fn name_of(pem: &str) -> Option<DistinguishedName> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, read) = X509Certificate::from_der(&der).ok()?;
    let mut name = DistinguishedName::new();
    for part in read.subject().iter_attributes() {
        let oid: Vec<u64> = part.attr_type().iter()?.collect();
        let text = part.as_str().ok()?;
        let value = match part.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => return None,
        };
        name.push(DnType::from_oid(&oid), value);
    }
    Some(name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa};

    use super::super::certificate::{ROOT_LIFE, sign_root};
    use super::*;

    const NOW: Moment = Moment(1_700_000_000_000);

    fn refusal(certificate: &str, key: &str, current: &str, now: Moment) -> String {
        check(certificate, key, current, now).unwrap_err().to_string()
    }

    #[test]
    fn error_explains_why_a_root_certificate_is_unsuitable() {
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let (root, current) = (sign_root(&key, NOW).unwrap(), sign_root(&other, NOW).unwrap());
        let pem = key.serialize_pem();
        check(&root, &pem, &current, NOW).unwrap();
        let late = NOW + (ROOT_LIFE - Duration::from_secs(30 * 24 * 3600));
        let leaf = CertificateParams::new(vec!["web".to_owned()]).unwrap().self_signed(&key).unwrap().pem();
        let cases = [
            (refusal("text", &pem, &current, NOW), "one certificate"),
            (refusal(&format!("{root}{current}"), &pem, &current, NOW), "one certificate"),
            (refusal(&root, &other.serialize_pem(), &current, NOW), "does not belong to the certificate"),
            (refusal(&root, "text", &current, NOW), "key"),
            (refusal(&root, &pem, &root, NOW), "the same key as the current root"),
            (refusal(&root, &pem, &current, late), "a year"),
            (refusal(&leaf, &pem, &current, NOW), "not for signing"),
        ];
        for (sentence, words) in cases {
            assert!(sentence.contains(words), "{sentence}");
        }
    }

    #[test]
    fn subject_name_is_read_from_a_root_certificate() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CountryName, DnValue::PrintableString("DE".try_into().unwrap()));
        params.distinguished_name.push(DnType::CommonName, "Our root");
        let name = params.distinguished_name.clone();
        assert_eq!(name_of(&params.self_signed(&key).unwrap().pem()), Some(name));
        assert_eq!(name_of("text"), None);
    }
}
