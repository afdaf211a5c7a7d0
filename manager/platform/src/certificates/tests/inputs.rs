//! Tests of the certificates and settings that users bring.

use std::time::Duration;

use rcgen::KeyPair;
use skep_proto::model::Moment;
use skep_proto::pb::{CertificateIssuers, CertificateWithKey, UpdateAcmeRequest};

use crate::certificates::{internal, settings};
use crate::site_certificate::read;

const NOW: Moment = Moment(1_800_000_000_000);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns a root, and a certificate of it for `*.example.com`.
fn wildcard() -> [CertificateWithKey; 2] {
    let root = internal::root(&KeyPair::generate().unwrap()).unwrap().pem.unwrap();
    let leaf = internal::sign(&root, "*.example.com", &KeyPair::generate().unwrap(), NOW).unwrap().pem.unwrap();
    [root, leaf]
}

#[test]
fn usual_forms_of_a_file_give_the_same_certificate() {
    let [CertificateWithKey { chain: root, .. }, CertificateWithKey { chain: leaf, key }] = wildcard();
    let plain = format!("{leaf}{root}{key}");
    let texts = [
        format!("{key}{root}{leaf}"),
        format!("\u{feff}Bag Attributes\n  friendlyName: shop\n{leaf}{plain}"),
        plain.replace('\n', "\r\n  "),
        plain.replace('\n', "\\n"),
        plain.replace("-\n-", "--"),
    ];
    let wide: Vec<u8> = plain.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = CertificateWithKey { chain: leaf + &root, key };
    for bytes in texts.map(String::into_bytes).into_iter().chain([wide]) {
        assert_eq!(read(&bytes, "shop.example.com", NOW).unwrap().pem.unwrap(), expected);
    }
}

#[test]
fn useless_certificate_is_refused_with_its_reason() {
    let [root, CertificateWithKey { chain, key }] = wildcard();
    let good = format!("{chain}{key}");
    let cases = [
        (key, "*.example.com", NOW, "no certificate"),
        (chain.clone(), "*.example.com", NOW, "no private key"),
        (chain + &root.key, "*.example.com", NOW, "does not belong"),
        (root.chain + &root.key, "*.example.com", NOW, "no subject alternative name"),
        (good.replace("PRIVATE", "ENCRYPTED PRIVATE"), "*.example.com", NOW, "has a password"),
        (good[..good.len() - 40].to_owned(), "*.example.com", NOW, "incomplete"),
        (good.clone(), "example.com", NOW, "only for *.example.com"),
        (good.clone(), "a.b.example.com", NOW, "only for *.example.com"),
        (good.clone(), "*.example.com", NOW + DAY * 93, "expired 3 days ago"),
        (good, "*.example.com", NOW - DAY, "valid only in 23 hours"),
    ];
    for (text, host, now, reason) in cases {
        let error = read(text.as_bytes(), host, now).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn wrong_setting_is_refused_without_a_quote() {
    let text = |text: &str| Some(text.to_owned());
    for request in [
        UpdateAcmeRequest { directory: text("http://ca.test/private"), ..Default::default() },
        UpdateAcmeRequest { directory: text("https://user:private@ca.test"), ..Default::default() },
        UpdateAcmeRequest { email: text("private@a.test,b@a.test"), ..Default::default() },
        UpdateAcmeRequest { external_account: text("id:private!"), ..Default::default() },
        UpdateAcmeRequest { root: text("private"), ..Default::default() },
    ] {
        let error = settings::update(&mut CertificateIssuers::default(), &request).unwrap_err().to_string();
        assert!(error.starts_with("set --acme-") && !error.contains("private"), "{error}");
    }
}

#[test]
fn key_in_the_file_of_a_root_is_not_stored() {
    let [root, _] = wildcard();
    let mut issuers = CertificateIssuers::default();
    let request = UpdateAcmeRequest { root: Some(root.key + &root.chain), ..Default::default() };
    settings::update(&mut issuers, &request).unwrap();
    assert_eq!(issuers.acme.unwrap().root, root.chain);
}
