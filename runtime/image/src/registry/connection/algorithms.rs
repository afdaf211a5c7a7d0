//! The cryptography of connections to registries: that of all others, plus the key exchange on P-521.
//! Docker accepts certificates on this curve, and private authorities use them.

use std::sync::{Arc, LazyLock};

use aws_lc_rs::agreement::{ECDH_P521, PrivateKey, PublicKey, UnparsedPublicKey, agree};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup};
use rustls::{NamedGroup, PeerMisbehaved};

/// The algorithms of all connections to registries.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = Arc::unwrap_or_clone(skep_common::tls::provider());
    // With TLS 1.2, a server uses its certificate only if the client lists the curve as a group.
    provider.kx_groups.push(&P521Group);
    Arc::new(provider)
});

#[derive(Debug)]
struct P521Group;

impl SupportedKxGroup for P521Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        let secret = PrivateKey::generate(&ECDH_P521).map_err(|_| rustls::Error::FailedToGetRandomBytes)?;
        let public = secret.compute_public_key().map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(Box::new(P521Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: PrivateKey,
    public: PublicKey,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, rustls::Error> {
        let peer = UnparsedPublicKey::new(&ECDH_P521, peer);
        agree(&self.secret, peer, PeerMisbehaved::InvalidKeyShare.into(), |shared| Ok(SharedSecret::from(shared)))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
