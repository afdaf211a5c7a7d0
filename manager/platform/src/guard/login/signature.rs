//! Checks the signature of an identity token with the public keys of an issuer.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation, signature};
use ring::signature::{self as schemes, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use super::{Identity, LoginError, refuse};

/// Maximum size of an identity token in bytes. A larger one is refused. 200 groups need about 12 KB.
const TOKEN_BYTES_MAX: usize = 64 << 10;

/// Lets the library use `ring`, which the program has anyway.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier(Algorithm, DecodingKey);

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let result = match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let scheme = match self.0 {
                    Algorithm::RS256 => &schemes::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &schemes::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &schemes::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &schemes::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &schemes::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &schemes::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(signature::Error::new()),
                };
                // Some issuers write the modulus as a signed number.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }.verify(scheme, message, signature)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let scheme: &dyn schemes::VerificationAlgorithm = match (self.0, self.1.family()) {
                    (Algorithm::ES256, AlgorithmFamily::Ec) => &schemes::ECDSA_P256_SHA256_FIXED,
                    (Algorithm::ES384, AlgorithmFamily::Ec) => &schemes::ECDSA_P384_SHA384_FIXED,
                    (Algorithm::EdDSA, AlgorithmFamily::Ed) => &schemes::ED25519,
                    _ => return Err(signature::Error::new()),
                };
                UnparsedPublicKey::new(scheme, point).verify(message, signature)
            }
        };
        result.map_err(|_| signature::Error::new())
    }
}

/// The keys with which an issuer signs, with their ids.
#[derive(Debug)]
pub(in crate::guard) struct IssuerKeys(Vec<(Option<String>, DecodingKey)>);

impl IssuerKeys {
    /// Reads a set of keys, without those for encryption and of unknown kinds. *Source*: RFC 7517.
    pub(in crate::guard) fn of(set: &Value) -> Self {
        let signing = set["keys"].as_array().into_iter().flatten().filter(|key| key["use"] != "enc");
        let known = signing.filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Self(known.filter_map(|key| Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?))).collect())
    }
}

/// An identity token whose signature is not checked yet.
pub(in crate::guard) struct SignedToken<'a> {
    text: &'a str,
    header: jsonwebtoken::Header,
}

impl<'a> SignedToken<'a> {
    /// Refuses a token that no keys could make valid, so that it causes no request.
    pub(in crate::guard) fn parse(text: &'a str, issuer: &str) -> Result<Self, LoginError> {
        let text = text.trim();
        let read = (text.len() <= TOKEN_BYTES_MAX).then(|| jsonwebtoken::dangerous::insecure_decode::<Value>(text));
        let Some(Ok(token)) = read else {
            return refuse("the identity token is no JWT with a signature of RSA, P-256, P-384 or Ed25519");
        };
        if token.header.alg.family() == AlgorithmFamily::Hmac {
            let algorithm = token.header.alg;
            return refuse(format!(
                "the algorithm {algorithm:?} needs a shared secret; let the issuer sign with RS256"
            ));
        }
        if token.claims["iss"] != issuer {
            return refuse(format!(
                "the identity token has the issuer {:.200}, and the rule has another",
                token.claims["iss"].to_string()
            ));
        }
        Ok(Self { text, header: token.header })
    }

    /// Returns the content, if one of the keys has signed it.
    pub(in crate::guard) fn verify(&self, keys: &IssuerKeys) -> Option<Identity> {
        // Only the first call installs it.
        let _ = RING.install_default();
        // `Identity` checks the claims, because the time must be an argument.
        let mut validation = Validation::new(self.header.alg);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        let mut fitting =
            keys.0.iter().filter(|(id, _)| id.is_none() || self.header.kid.is_none() || *id == self.header.kid);
        fitting
            .find_map(|(_, key)| jsonwebtoken::decode(self.text, key, &validation).ok())
            .map(|it| Identity::new(it.claims))
    }
}
