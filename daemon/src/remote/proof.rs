//! The server's side of the proof that lets a client recognize its swarm; see `skep_api::proof`.

use std::io;

use ring::hmac;
pub use skep_api::proof::{ALPN, connect};
use skep_api::proof::{key, material};
use skep_proto::model::ApiTokenId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::server;

/// Sends the proof if the client asks for one. `hash_of` finds the hash of a token.
pub(super) async fn answer<F: Future<Output = Option<[u8; 32]>>>(
    tls: &mut server::TlsStream<impl AsyncRead + AsyncWrite + Unpin>,
    hash_of: impl FnOnce(ApiTokenId) -> F,
) -> io::Result<()> {
    let id = if tls.get_ref().1.alpn_protocol() == Some(ALPN) { tls.read_u128().await? } else { 0 };
    if id != 0 {
        let hash = hash_of(ApiTokenId::new(id)).await.unwrap_or_else(skep_manager::sys::random_key);
        let proof = hmac::sign(&key(&hash), &material(tls.get_ref().1)?);
        tls.write_all(proof.as_ref()).await?;
    }
    tls.flush().await
}
