//! The internal CA, which signs only for sites. Users put its root into their browsers.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SerialNumber,
};
use skep_proto::model::{BACKDATE, Moment};
use skep_proto::pb::{CertificateWithKey, StoredCertificate};

const NAME: &str = "Skep internal CA";

/// The life of a site's certificate. A site works for at least a third of it without a leader.
const LIFE: Duration = Duration::from_secs(90 * 24 * 3600);

/// Creates the root. It does not expire, because users would have to install its successor by hand.
pub(super) fn root(key: &KeyPair) -> Result<StoredCertificate, rcgen::Error> {
    let mut params = CertificateParams::default();
    // A browser may trust the roots of several swarms, so their names must differ.
    params.distinguished_name.push(DnType::CommonName, format!("{NAME} {:x}", serial(key)));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pem = CertificateWithKey { chain: params.self_signed(key)?.pem(), key: key.serialize_pem() };
    Ok(StoredCertificate { pem: Some(pem), ..Default::default() })
}

/// Signs a certificate for a host or a wildcard.
pub(super) fn sign(
    root: &CertificateWithKey,
    host: &str,
    key: &KeyPair,
    now: Moment,
) -> Result<StoredCertificate, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(&root.chain, KeyPair::from_pem(&root.key)?)?;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, format!("{host:.64}"));
    params.serial_number = Some(SerialNumber::from(serial(key)));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params.not_before = epoch + (now - BACKDATE).since(Moment(0));
    params.not_after = epoch + (now + LIFE).since(Moment(0));
    Ok(StoredCertificate {
        pem: Some(CertificateWithKey { chain: params.signed_by(key, &issuer)?.pem(), key: key.serialize_pem() }),
        issuer: NAME.to_owned(),
        serial: format!("{:x}", serial(key)),
        not_before: (now - BACKDATE).0,
        not_after: (now + LIFE).0,
        renew_at: (now + LIFE * 2 / 3).0,
        origin: String::new(),
    })
}

/// Each certificate has a new key, so a part of the key is a unique number.
fn serial(key: &KeyPair) -> u64 {
    key.public_key_raw().last_chunk().copied().map_or(1, u64::from_be_bytes)
}
