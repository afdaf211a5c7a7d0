//! Inspects the sockets of a running container.
#![expect(clippy::disallowed_methods, reason = "driver: reads /proc and enters a network namespace")]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::network::sockets::{self, FAMILIES, TcpSocket};

/// Maximum size of a datagram in a netlink dump from the kernel.
const DATAGRAM_LEN_MAX: usize = 32 << 10;

/// Reads the state of one container's network namespace.
#[derive(Clone, Debug)]
pub(super) struct SocketProbe {
    pid: u32,
    socket: Arc<OwnedFd>,
}

impl SocketProbe {
    /// Opens a probe in the namespace of a process. Returns `None` if the process has ended, or if
    /// the kernel cannot describe sockets.
    pub(super) async fn open(pid: u32) -> Option<Self> {
        // A socket stays in the namespace in which it was created. So a short-lived thread enters
        // the container's namespace only to create the socket.
        let open = move || -> io::Result<OwnedFd> {
            let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
            Ok(rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?)
        };
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().name("socket-probe".into()).spawn(move || sender.send(open())).ok()?;
        Some(Self { pid, socket: Arc::new(receiver.await.ok()?.ok()?) })
    }

    /// Returns how many connections and datagrams have arrived so far. Returns `None` if the
    /// process has ended.
    pub(super) fn arrivals(pid: u32, with_udp: bool) -> Option<u64> {
        let snmp = std::fs::read_to_string(format!("/proc/{pid}/net/snmp")).ok()?;
        Some(sockets::arrivals(&snmp, with_udp))
    }

    /// Returns the TCP sockets. Returns `None` if the process has ended, or if the kernel does not
    /// describe them.
    pub(super) async fn sockets(&self) -> Option<Vec<TcpSocket>> {
        let probe = self.clone();
        tokio::task::spawn_blocking(move || probe.read_sockets()).await.ok()?
    }

    fn read_sockets(&self) -> Option<Vec<TcpSocket>> {
        std::fs::metadata(format!("/proc/{}/ns/net", self.pid)).ok()?;
        let (mut found, mut buffer) = (Vec::new(), vec![0; DATAGRAM_LEN_MAX]);
        for family in FAMILIES {
            rustix::net::send(&*self.socket, &sockets::request(family), SendFlags::empty()).ok()?;
            loop {
                let (length, _) = rustix::net::recv(&*self.socket, &mut buffer[..], RecvFlags::empty()).ok()?;
                if !sockets::read_answer(&buffer[..length], &mut found)? {
                    break;
                }
            }
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn kernel_reports_a_connection_with_an_unanswered_request() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.write_all(b"hello").unwrap();
        server.read_exact(&mut [0; 5]).unwrap();

        let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
        let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol).unwrap();
        let sockets = SocketProbe { pid: std::process::id(), socket: Arc::new(socket) }.sockets().await.unwrap();
        let own = || sockets.iter().filter(|socket| socket.port == port && socket.is_loopback);
        assert!(own().any(|socket| socket.is_listening), "{sockets:?}");
        assert!(own().any(|socket| (socket.bytes_received, socket.bytes_sent) == (5, 0)), "{sockets:?}");
    }
}
