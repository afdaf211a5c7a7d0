//! Sends and receives many UDP datagrams with one system call. The kernel then routes and filters
//! them once, which costs more than their encryption. On the wire, they are ordinary datagrams.
//!
//! *Source:* `UDP_SEGMENT` and `UDP_GRO` in udp(7).

use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::slice::Chunks;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};

/// The kernel's limits for one call. Further datagrams begin the next batch.
const BATCH_BYTES_MAX: usize = 65_507;
const BATCH_DATAGRAMS_MAX: usize = 64;

/// Datagrams that wait to be sent to one address. All but the last one have the same size.
pub(super) struct DatagramBatch<'a> {
    socket: &'a UdpSocket,
    bytes: Vec<u8>,
    /// The address and the size of the first datagram.
    first: Option<(SocketAddr, usize)>,
}

impl<'a> DatagramBatch<'a> {
    /// Returns an empty batch for a socket.
    pub(super) fn new(socket: &'a UdpSocket) -> Self {
        Self { socket, bytes: Vec::new(), first: None }
    }

    /// Adds a datagram that is not empty. Sends the earlier ones if it cannot join them.
    pub(super) fn push(&mut self, datagram: &[u8], to: SocketAddr) {
        let can_join = self.first.is_some_and(|(address, size)| {
            let has_room = self.bytes.len() + datagram.len() <= BATCH_BYTES_MAX.min(size * BATCH_DATAGRAMS_MAX);
            address == to && datagram.len() <= size && self.bytes.len().is_multiple_of(size) && has_room
        });
        if !can_join {
            self.flush();
            self.first = Some((to, datagram.len()));
        }
        self.bytes.extend_from_slice(datagram);
    }

    /// Sends all waiting datagrams. A datagram that cannot be sent is lost, as on any network.
    pub(super) fn flush(&mut self) {
        let Some((to, size)) = self.first.take() else { return };
        // The kernel refuses a batch if the device computes no checksums, or if the path needs fragments.
        if self.bytes.len() == size || !self.send_together(to, size) {
            for datagram in self.bytes.chunks(size) {
                let _ = self.socket.send_to(datagram, to);
            }
        }
        self.bytes.clear();
    }

    fn send_together(&self, to: SocketAddr, size: usize) -> bool {
        let Ok(size) = u16::try_from(size) else { return false };
        let control = [ControlMessage::UdpGsoSegments(&size)];
        let to = SockaddrStorage::from(to);
        sendmsg(self.socket.as_raw_fd(), &[IoSlice::new(&self.bytes)], &control, MsgFlags::empty(), Some(&to)).is_ok()
    }
}

/// Lets the kernel join the datagrams of one sender. Only [`receive`] may then read the socket.
pub(super) fn allow_batches(socket: &UdpSocket) {
    // Without this option, the datagrams arrive one by one.
    let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
}

/// Returns the next datagrams of one sender, or `None` if none wait. `buffer` must have 64 KiB.
pub(super) fn receive<'a>(socket: &UdpSocket, buffer: &'a mut [u8]) -> Option<(Chunks<'a, u8>, IpAddr)> {
    let mut control = nix::cmsg_space!(i32);
    let mut parts = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty()).ok()?;
    let length = message.bytes;
    let size = match message.cmsgs().ok()?.next() {
        Some(ControlMessageOwned::UdpGroSegments(size)) => usize::try_from(size).ok()?,
        _ => length,
    };
    let address = message.address?;
    let sender = match address.as_sockaddr_in() {
        Some(ipv4) => ipv4.ip().into(),
        None => address.as_sockaddr_in6()?.ip().to_canonical(),
    };
    Some((buffer[..length].chunks(size.max(1)), sender))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn socket() -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("bind a socket");
        socket.set_read_timeout(Some(Duration::from_secs(10))).expect("limit the wait");
        socket
    }

    /// Sends datagrams of these sizes, and returns them.
    fn send(batch: &mut DatagramBatch<'_>, sizes: &[usize], to: &UdpSocket) -> Vec<Vec<u8>> {
        let datagrams: Vec<_> = (0..).zip(sizes).map(|(number, size)| vec![number; *size]).collect();
        for datagram in &datagrams {
            batch.push(datagram, to.local_addr().expect("read the address"));
        }
        datagrams
    }

    fn read(socket: &UdpSocket, count: usize) -> Vec<Vec<u8>> {
        let mut buffer = vec![0; 1 << 16];
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(receive(socket, &mut buffer).expect("receive a datagram").0.map(<[u8]>::to_vec));
        }
        all
    }

    #[test]
    fn datagrams_keep_their_boundaries_and_their_receiver() {
        let cases: [&[usize]; 5] = [&[9], &[100, 100, 50, 50, 100], &[50, 100, 100], &[1_400; 50], &[32; 70]];
        let sender = socket();
        let plain = socket();
        let joining = socket();
        allow_batches(&joining);
        for sizes in cases {
            let mut batch = DatagramBatch::new(&sender);
            let sent = [&plain, &joining].map(|to| send(&mut batch, sizes, to));
            batch.flush();
            assert_eq!([&plain, &joining].map(|socket| read(socket, sizes.len())), sent, "{sizes:?}");
        }
    }

    #[test]
    fn batch_that_the_kernel_refuses_is_sent_one_by_one() {
        let own = socket();
        let first = Some((own.local_addr().expect("read the address"), 33_000));
        DatagramBatch { socket: &own, bytes: vec![7; 66_000], first }.flush();
        assert_eq!(read(&own, 2), [[7; 33_000]; 2]);
    }
}
