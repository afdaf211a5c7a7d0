//! The cryptography of connections to registries: that of `ring`, plus the curve P-521 and ECDSA
//! with SHA-512. Docker accepts both, and private authorities use them.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::elliptic_curve::Generate;
use p521::elliptic_curve::sec1::ToSec1Point;
use p521::pkcs8::DecodePrivateKey;
use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::alg_id::{ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512};
use rustls_pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
};

/// The combinations of curve and hash that `ring` lacks. TLS 1.3 allows only the first one in a
/// handshake.
static MORE_ECDSA: [&dyn SignatureVerificationAlgorithm; 5] = [
    &Ecdsa { curve: ECDSA_P521, id: ECDSA_SHA512, hash: &SHA512, verify: verify_p521 },
    &Ecdsa { curve: ECDSA_P521, id: ECDSA_SHA384, hash: &SHA384, verify: verify_p521 },
    &Ecdsa { curve: ECDSA_P521, id: ECDSA_SHA256, hash: &SHA256, verify: verify_p521 },
    &Ecdsa { curve: ECDSA_P384, id: ECDSA_SHA512, hash: &SHA512, verify: verify_p384 },
    &Ecdsa { curve: ECDSA_P256, id: ECDSA_SHA512, hash: &SHA512, verify: verify_p256 },
];

/// The algorithms of all connections to registries.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = Arc::unwrap_or_clone(skep_common::tls::provider());
    let known = &mut provider.signature_verification_algorithms;
    known.all = [known.all, &MORE_ECDSA].concat().leak();
    known.mapping = [known.mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &MORE_ECDSA[..1])]].concat().leak();
    // With TLS 1.2, a server uses its certificate only if the client lists the curve as a group.
    provider.kx_groups.push(&P521Group);
    Arc::new(provider)
});

/// Prepares the private key of a client certificate.
pub(super) fn signing_key(key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
    let der = key.secret_der();
    match p521::SecretKey::from_pkcs8_der(der).ok().or_else(|| p521::SecretKey::from_sec1_der(der).ok()) {
        Some(secret) => Ok(Arc::new(P521Key(secret))),
        None => PROVIDER.key_provider.load_private_key(key),
    }
}

/// Checks a signature. The arguments are the public key, the hash of the message and the signature.
type Verify = fn(&[u8], &[u8], &[u8]) -> Result<(), p521::ecdsa::Error>;

#[derive(Debug)]
struct Ecdsa {
    curve: AlgorithmIdentifier,
    id: AlgorithmIdentifier,
    hash: &'static Algorithm,
    verify: Verify,
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        (self.verify)(key, digest(self.hash, message).as_ref(), signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

fn verify_p256(key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p256::ecdsa::Error> {
    p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?)
}

fn verify_p384(key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p384::ecdsa::Error> {
    p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?)
}

fn verify_p521(key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
    p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(hash, &p521::ecdsa::Signature::from_der(signature)?)
}

#[derive(Clone, Debug)]
struct P521Key(p521::SecretKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if offered.contains(&self.scheme()) { Some(Box::new(self.clone())) } else { None }
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&ECDSA_P521, self.0.public_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature = p521::ecdsa::SigningKey::from_bytes(&self.0.to_bytes()).and_then(|key| key.try_sign(message));
        let signature: p521::ecdsa::Signature = signature.map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

#[derive(Debug)]
struct P521Group;

impl SupportedKxGroup for P521Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        let secret = p521::ecdh::EphemeralSecret::try_generate().map_err(|_| rustls::Error::FailedToGetRandomBytes)?;
        Ok(Box::new(P521Exchange { public: secret.public_key().to_sec1_point(false), secret }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: p521::ecdh::EphemeralSecret,
    public: p521::Sec1Point,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, rustls::Error> {
        let peer = p521::PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        Ok(SharedSecret::from(&self.secret.diffie_hellman(&peer).raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
