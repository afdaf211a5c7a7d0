//! Lets gRPC clients use the local socket, whatever they send as `:authority`.
//!
//! Python's client and others send the path of the socket, such as `run%2Fskep%2Fskep.sock`. The
//! crate `h2` resets such a stream, and has no option to accept it. The daemon never reads the
//! authority, so this module overwrites it before `h2` sees it.
//!
//! The new value has as many bytes as the encoded old one, so no length changes. If the old value
//! was compressed, the server's header table gets a smaller entry than the client's. The server
//! then keeps old entries longer, which is harmless, because indexes count from the newest entry.
//!
//! *Source*: RFC 9113, sections 4.1 and 6.2; RFC 7541, sections 5 and 6.

use std::io;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
/// A longer frame passes unchanged, and the server refuses it.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const HUFFMAN: u8 = 0x80;
/// The position of `:authority` in the static table of HPACK.
const AUTHORITY_INDEX: usize = 1;

/// Reads the bytes of an HTTP/2 client, and replaces each authority by a valid one.
#[derive(Debug)]
pub(crate) struct AnyAuthority<R> {
    client: R,
    buffer: BytesMut,
    /// Number of next bytes that may pass. Some of them may not have arrived yet.
    checked: usize,
}

impl<R> AnyAuthority<R> {
    pub(crate) fn new(client: R) -> Self {
        Self { client, buffer: BytesMut::new(), checked: PREFACE_BYTES }
    }

    /// Checks the next frame. Returns `None` if more bytes must arrive first.
    fn check_frame(&mut self) -> Option<()> {
        let (head, rest) = self.buffer.get_mut(self.checked..)?.split_first_chunk_mut::<FRAME_HEAD_BYTES>()?;
        let [high, middle, low, kind, flags, ..] = *head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == HEADERS && length <= FRAME_BYTES_MAX {
            let start = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
            overwrite_authority(rest.get_mut(..length)?, start);
        }
        self.checked += FRAME_HEAD_BYTES + length;
        Some(())
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for AnyAuthority<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.checked == 0 || this.buffer.is_empty() {
            this.buffer.reserve(FRAME_BYTES_MAX);
            if ready!(pin!(this.client.read_buf(&mut this.buffer)).poll(context))? == 0 {
                break;
            }
            while this.check_frame().is_some() {}
        }
        let count = this.checked.min(this.buffer.len()).min(out.remaining());
        out.put_slice(&this.buffer[..count]);
        this.buffer.advance(count);
        this.checked -= count;
        Poll::Ready(Ok(()))
    }
}

/// Overwrites the first literal authority in a header block. Returns `None` if there is none.
fn overwrite_authority(block: &mut [u8], mut at: usize) -> Option<()> {
    loop {
        let (mask, has_value) = match block.get(at)? {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        let index = integer(block, &mut at, mask)?;
        if !has_value {
            continue;
        }
        let is_authority = index == AUTHORITY_INDEX || (index == 0 && block[string(block, &mut at)?] == *b":authority");
        let (start, value) = (at, string(block, &mut at)?);
        if is_authority {
            block[start] &= !HUFFMAN;
            block[value].fill(b'x');
            return Some(());
        }
    }
}

fn integer(block: &[u8], at: &mut usize, mask: u8) -> Option<usize> {
    let mut bytes = block.get(*at..)?.iter().inspect(|_| *at += 1);
    let mut number = usize::from(bytes.next()? & mask);
    if number < usize::from(mask) {
        return Some(number);
    }
    for (shift, byte) in [0, 7, 14, 21].into_iter().zip(bytes) {
        number += usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn string(block: &[u8], at: &mut usize) -> Option<Range<usize>> {
    let length = integer(block, at, !HUFFMAN)?;
    *at += length;
    (*at <= block.len()).then(|| *at - length..*at)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn only_the_authority_changes_however_the_bytes_arrive() {
        let cases: [(u8, u8, &[u8], &[u8]); 5] = [
            (HEADERS, 0, b"\x83\x44\x01/\x40\x0a:authority\x03%2F", b"\x83\x44\x01/\x40\x0a:authority\x03xxx"),
            (HEADERS, 0, b"\x3f\xe1\x1f\x41\x82ab\x84", b"\x3f\xe1\x1f\x41\x02xx\x84"),
            (HEADERS, PADDED | PRIORITY, b"\x01AAAAA\x01\x01/\0", b"\x01AAAAA\x01\x01x\0"),
            (HEADERS, 0, b"\x41\x7f\xff\x01", b"\x41\x7f\xff\x01"),
            (0, 0, b"\x41\x01/", b"\x41\x01/"),
        ];
        let (mut sent, mut expected) = (vec![0; PREFACE_BYTES], vec![0; PREFACE_BYTES]);
        for (kind, flags, before, after) in cases {
            let head = [0, 0, before.len().try_into().unwrap(), kind, flags, 0, 0, 0, 1];
            sent.extend([&head, before].concat());
            expected.extend([&head, after].concat());
        }
        for piece in 1..sent.len() {
            let ((mut client, server), sent, mut read) = (tokio::io::duplex(piece), sent.clone(), Vec::new());
            tokio::spawn(async move { client.write_all(&sent).await });
            AnyAuthority::new(server).read_to_end(&mut read).await.unwrap();
            assert_eq!(read, expected, "pieces of {piece} bytes");
        }
    }
}
