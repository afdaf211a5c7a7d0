//! Sends and receives datagrams that carry descriptors.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

/// Maximum number of descriptors in one datagram. If a datagram has more descriptors, the kernel
/// closes the extra descriptors.
pub const DESCRIPTORS_MAX: usize = 6;

/// Sends a datagram with descriptors.
///
/// # Errors
/// If the kernel refuses the datagram, or if there are more than [`DESCRIPTORS_MAX`] descriptors.
pub fn send(socket: impl AsFd, datagram: &[u8], descriptors: &[BorrowedFd<'_>], flags: SendFlags) -> io::Result<()> {
    let flags = flags | SendFlags::NOSIGNAL;
    if descriptors.is_empty() {
        rustix::net::send(socket, datagram, flags)?;
        return Ok(());
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    if !attached.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    sendmsg(socket, &[IoSlice::new(datagram)], &mut attached, flags)?;
    Ok(())
}

/// Receives a datagram with its descriptors. Returns the length of the datagram and the
/// descriptors. The length is 0 if the other side has closed the connection.
///
/// # Errors
/// If the kernel returns an error, for example because nothing has arrived yet.
pub fn receive(socket: impl AsFd, buffer: &mut [u8], flags: RecvFlags) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(buffer)];
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let length = rustix::io::retry_on_intr(|| recvmsg(&socket, &mut parts, &mut attached, flags))?.bytes;
    let mut descriptors = Vec::new();
    for message in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }
    Ok((length, descriptors))
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    #[test]
    fn file_descriptors_arrive_with_their_datagram() {
        let (near, far) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        send(&near, b"one", &[writer.as_fd()], SendFlags::empty()).unwrap();
        send(&near, b"two", &[], SendFlags::empty()).unwrap();
        drop((near, writer));
        let mut buffer = [0; 8];
        let (length, descriptors) = receive(&far, &mut buffer, RecvFlags::empty()).unwrap();
        assert_eq!((&buffer[..length], descriptors.len()), (&b"one"[..], 1));
        rustix::io::write(&descriptors[0], b"x").unwrap();
        drop(descriptors);
        assert_eq!(rustix::io::read(&reader, &mut buffer).unwrap(), 1);
        assert_eq!(rustix::io::read(&reader, &mut buffer).unwrap(), 0);
        let (length, descriptors) = receive(&far, &mut buffer, RecvFlags::empty()).unwrap();
        assert!(length == 3 && descriptors.is_empty());
        assert_eq!(receive(&far, &mut buffer, RecvFlags::empty()).unwrap().0, 0);
    }
}
