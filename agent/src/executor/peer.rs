//! The direct connection between two nodes, for a volume or an image. Each side accepts only the
//! certificate of the node that the leader has named. All calls block.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::sync::Arc;

use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, CommonState, ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::ServerName;
use skep_common::tls::provider;
use skep_proto::certificate::CertifiedNode;
use skep_proto::model::NodeId;
use skep_proto::tls::{identity, root_store, verifier};

use crate::identity::Identity;

/// The ports that the target tries, in this order. Docker Swarm needs the first one between all
/// nodes, so firewalls often allow it. With 0, the kernel chooses a port.
const PORTS: [u16; 5] = [7946, 7947, 7948, 7949, 0];

/// The TLS library reads 4 KiB at a time. A buffer of this size saves most of these system calls.
const READ_BYTES: usize = 256 << 10;

/// A TCP connection with a buffer for reading.
#[derive(Debug)]
pub struct BufferedSocket(BufReader<TcpStream>);

impl Read for BufferedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer) {
            // The TLS library would report this with a link to its manual.
            Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other node has closed the connection")),
            read => read.map_err(explain_timeout),
        }
    }
}

impl Write for BufferedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes).map_err(explain_timeout)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts).map_err(explain_timeout)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket reports its timeout as "would block", after which the TLS library would try again.
fn explain_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(io::ErrorKind::TimedOut, "the other node does not answer"),
        _ => error,
    }
}

/// Listens on all addresses of the same version as `address`, which may be behind a NAT. The
/// listener does not block.
///
/// # Errors
/// If no port is free.
pub fn listen(address: IpAddr) -> io::Result<TcpListener> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let listener = TcpListener::bind(&PORTS.map(|port| (any, port).into())[..])?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Does the source's side of the handshake.
///
/// # Errors
/// If the connection fails, or leads to another node.
pub fn secure_as_source(
    socket: TcpStream,
    own: &Identity,
    target: NodeId,
) -> io::Result<StreamOwned<ClientConnection, BufferedSocket>> {
    let (chain, key) = identity(&own.certificate, &own.key).map_err(io::Error::other)?;
    let verifier = root_store(&own.root).and_then(verifier).map_err(io::Error::other)?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_webpki_verifier(verifier).with_client_auth_cert(chain, key));
    // The certificate of a node has its id as a server name.
    let name = ServerName::try_from(target.to_string()).map_err(io::Error::other)?;
    let connection = config.and_then(|config| ClientConnection::new(Arc::new(config), name));
    let mut stream = StreamOwned::new(connection.map_err(io::Error::other)?, buffered(socket));
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    check_peer(&stream.conn, own, target).map(|()| stream)
}

/// Does the target's side of the handshake.
///
/// # Errors
/// If the connection fails, or leads to another node.
pub fn secure_as_target(
    socket: TcpStream,
    own: &Identity,
    source: NodeId,
) -> io::Result<StreamOwned<ServerConnection, BufferedSocket>> {
    let (chain, key) = identity(&own.certificate, &own.key).map_err(io::Error::other)?;
    let roots = Arc::new(root_store(&own.root).map_err(io::Error::other)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build().map_err(io::Error::other)?;
    let connection = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
        .and_then(|config| ServerConnection::new(Arc::new(config)));
    let mut stream = StreamOwned::new(connection.map_err(io::Error::other)?, buffered(socket));
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    check_peer(&stream.conn, own, source).map(|()| stream)
}

fn buffered(socket: TcpStream) -> BufferedSocket {
    BufferedSocket(BufReader::with_capacity(READ_BYTES, socket))
}

fn check_peer(connection: &CommonState, own: &Identity, expected: NodeId) -> io::Result<()> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    match certificate.and_then(|certificate| CertifiedNode::from_certificate(certificate).ok()) {
        Some(peer) if (peer.cluster, peer.node) == (own.cluster, expected) => Ok(()),
        _ => Err(io::Error::other(format!("the other side is not node {expected}"))),
    }
}

/// Prepares a socket for blocking calls, which fail after this silence.
///
/// # Errors
/// If the socket is closed.
pub fn blocking_socket(socket: tokio::net::TcpStream, silence: std::time::Duration) -> io::Result<TcpStream> {
    let socket = socket.into_std()?;
    socket.set_nonblocking(false)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(silence))?;
    socket.set_write_timeout(Some(silence))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use skep_proto::certificate::WORKER_OU;
    use skep_proto::model::ClusterId;

    use super::*;

    fn root() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn node(number: u128, cluster: u128, root: &CertifiedIssuer<'_, KeyPair>) -> Identity {
        let (id, key) = (NodeId::new(u128::MAX - number).to_string(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new([id.clone()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, id);
        params.distinguished_name.push(DnType::OrganizationalUnitName, WORKER_OU);
        params.distinguished_name.push(DnType::OrganizationName, ClusterId::new(cluster).to_string());
        Identity::new(params.signed_by(&key, root).unwrap().pem(), key.serialize_pem(), root.pem()).unwrap()
    }

    #[test]
    fn lost_connection_is_reported_in_plain_words() {
        let root = root();
        let (source, target) = (node(1, 1, &root), node(2, 1, &root));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        std::thread::scope(|scope| {
            let client = scope.spawn(|| secure_as_source(socket, &source, target.node).unwrap());
            let mut server = secure_as_target(listener.accept().unwrap().0, &target, source.node).unwrap();
            let client = client.join().unwrap();
            client.sock.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(server.read(&mut [0]).unwrap_err().to_string(), "the other node has closed the connection");
        });
    }

    #[test]
    fn each_side_accepts_only_the_node_of_the_move() {
        let (ours, foreign) = (root(), root());
        let (source, target) = (node(1, 1, &ours), node(2, 1, &ours));
        // Returns whether the source and the target accept the other side.
        let accepts = |client: &Identity, server: &Identity| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            std::thread::scope(|scope| {
                let client = scope.spawn(|| secure_as_source(socket, client, target.node));
                let server = secure_as_target(listener.accept().unwrap().0, server, source.node);
                (client.join().unwrap().is_ok(), server.is_ok())
            })
        };
        assert_eq!(accepts(&source, &target), (true, true));
        let forged = |number| Identity { root: ours.pem(), ..node(number, 1, &foreign) };
        for other in [node(3, 1, &ours), node(1, 2, &ours), forged(1)] {
            assert!(!accepts(&other, &target).1);
        }
        for other in [node(3, 1, &ours), node(2, 2, &ours), forged(2)] {
            assert!(!accepts(&source, &other).0);
        }
    }
}
