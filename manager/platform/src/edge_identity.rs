//! Derives the keys with which the edges of a swarm recognize each other.
//!
//! The edges have a root of their own, so no certificate of a site or a node passes as an edge, and
//! an edge cannot pass as a node. All keys are derived from the key of the nodes' root. So nothing
//! is stored, every leader sends the same bytes, and `swarm ca --rotate` replaces them all. They do
//! not expire, because edges must work without managers for any time.

use base64::prelude::{BASE64_STANDARD, Engine};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use ring::hmac;
use skep_proto::model::Cluster;
use skep_proto::pb::{CertificateWithKey, EdgeIdentity};

/// The name that an edge expects of another edge.
const PEER_NAME: &str = "edge.invalid";

/// The bytes before the seed in the PKCS 8 form of an Ed25519 key. *Source*: RFC 8410, section 10.3.
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Returns the keys of the edges. They change only with the root of the cluster.
///
/// # Panics
/// If fixed, valid parameters cannot be signed.
#[must_use]
pub(crate) fn edge_identity(cluster: &Cluster) -> EdgeIdentity {
    let next = cluster.rotation.as_ref().map(|rotation| rotation.key.as_str());
    derive(&cluster.root_key, next).expect("every seed is a key")
}

fn derive(current: &str, next: Option<&str>) -> Result<EdgeIdentity, rcgen::Error> {
    let secret = next.unwrap_or(current);
    let (root, root_key) = root_of(secret)?;
    let key = key_of(secret, "edge")?;
    let mut own = CertificateParams::new([PEER_NAME.to_owned()])?;
    own.distinguished_name.push(DnType::CommonName, PEER_NAME);
    let mut chain = own.signed_by(&key, &Issuer::from_params(&root, &root_key))?.pem();
    let mut roots = root.self_signed(&root_key)?.pem();
    // During a rotation, this edge must work with edges before it and after it.
    if next.is_some() {
        let (old, old_key) = root_of(current)?;
        chain += &root.signed_by(&root_key, &Issuer::from_params(&old, &old_key))?.pem();
        roots += &old.self_signed(&old_key)?.pem();
    }
    Ok(EdgeIdentity { roots, own: Some(CertificateWithKey { chain, key: key.serialize_pem() }) })
}

fn root_of(secret: &str) -> Result<(CertificateParams, KeyPair), rcgen::Error> {
    let key = key_of(secret, "root")?;
    let name = format!("skep-edges {}", BASE64_STANDARD.encode(key.public_key_raw()));
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok((params, key))
}

fn key_of(secret: &str, owner: &str) -> Result<KeyPair, rcgen::Error> {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let seed = hmac::sign(&secret, format!("skep edge {owner}").as_bytes());
    KeyPair::try_from([ED25519_PREFIX, seed.as_ref()].concat())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use rustls::RootCertStore;
    use rustls::server::WebPkiClientVerifier;
    use rustls_pki_types::pem::PemObject;
    use rustls_pki_types::{CertificateDer, UnixTime};

    use super::*;

    fn accepts(server: &EdgeIdentity, client: &EdgeIdentity) -> bool {
        let read = |pem: &str| CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect::<Vec<_>>();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read(&server.roots));
        let provider = skep_common::tls::provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let chain = read(&client.own.as_ref().unwrap().chain);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1 << 31));
        verifier.verify_client_cert(&chain[0], &chain[1..], now).is_ok()
    }

    #[test]
    fn edges_accept_only_certificates_of_neighboring_steps_of_a_rotation() {
        let steps = [("old", None), ("old", Some("new")), ("new", None)];
        let edge = |step: usize| derive(steps[step].0, steps[step].1).unwrap();
        for server in 0..3 {
            for client in 0..3 {
                assert_eq!(accepts(&edge(server), &edge(client)), server.abs_diff(client) < 2);
            }
        }
    }

    #[test]
    fn every_leader_derives_the_same_certificate_for_an_edge() {
        assert_eq!(derive("key", None), derive("key", None));
    }
}
