//! Passes bytes through the two readers that patch HTTP before the server parses it. The first byte is
//! the size of the pieces in which the others arrive.
//!
//! Properties: this size does not change the result, and each reader makes only its own kind of change.

// The files are included, because their types are private, and the daemon takes long to build.
#[path = "../../../../daemon/src/grpc/authority.rs"]
mod authority;
#[path = "../../../../daemon/docker/src/server/raw_quotes.rs"]
mod raw_quotes;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream};

/// Returns the output of a reader, which must be the same for small pieces and for a single one.
fn patched<R: AsyncRead + Unpin>(sent: &[u8], piece: u8, reader: fn(DuplexStream) -> R) -> Vec<u8> {
    let [in_pieces, at_once] = [usize::from(piece), sent.len()].map(|size| {
        let (mut client, server) = tokio::io::duplex(size.max(1));
        let mut server = reader(server);
        let mut read = Vec::new();
        let send = async move { client.write_all(sent).await };
        super::block_on(async { tokio::try_join!(send, server.read_to_end(&mut read)) }).unwrap();
        read
    });
    assert_eq!(in_pieces, at_once);
    at_once
}

pub(super) fn check_h2(input: &[u8]) -> bool {
    let [piece, frames @ ..] = input else { return false };
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let read = patched(&[preface, frames].concat(), *piece, authority::AnyAuthority::new);
    let read = read.strip_prefix(preface).unwrap();
    let mut start = 0;
    while let Some(&[high, middle, low, kind]) = frames[start..].first_chunk() {
        let end = start + 9 + u32::from_be_bytes([0, high, middle, low]) as usize;
        let Some(frame) = frames.get(start..end) else { break };
        for (position, (&old, &new)) in frame.iter().zip(&read[start..end]).enumerate() {
            let is_in_headers = kind == 1 && position >= 9;
            assert!(new == old || (is_in_headers && [b'x', old & 0x7f].contains(&new)));
        }
        start = end;
    }
    assert!(frames[start..].starts_with(&read[start..]));
    read != frames
}

pub(super) fn seeds_h2() -> Vec<Vec<u8>> {
    vec![
        b"\x03\0\0\x14\x01\x04\0\0\0\x01\x83\x44\x01/\x40\x0a:authority\x03%2F\0\0\x01\0\0\0\0\0\x01a".to_vec(),
        b"\x01\0\0\x0e\x01\x2c\0\0\0\x01\x01AAAAA\x3f\xe1\x1f\x41\x82ab\0".to_vec(),
    ]
}

pub(super) fn check_h1(input: &[u8]) -> bool {
    let [piece, rest @ ..] = input else { return false };
    // The same bytes come first as a body, which must not change, and then as requests.
    let first = [format!("PUT / HTTP/1.1\r\nContent-Length: {}\r\n\r\n", rest.len()).as_bytes(), rest].concat();
    let read = patched(&[&first, rest].concat(), *piece, raw_quotes::QuoteEncoder::new);
    let mut unchecked = read.strip_prefix(&first[..]).unwrap();
    for byte in rest {
        let encoded = unchecked.strip_prefix(b"%22").filter(|_| *byte == b'"');
        unchecked = encoded.or(unchecked.strip_prefix(&[*byte])).unwrap();
    }
    assert!(unchecked.is_empty());
    read.len() > first.len() + rest.len()
}

pub(super) fn seeds_h1() -> Vec<Vec<u8>> {
    super::bytes_of(&[
        "\x02POST /a?\" HTTP/1.1\r\nContent-Length: 3\r\n\r\n\"a\"GET /\" HTTP/1.1\r\nUpgrade: tcp\r\n\r\n\"",
        "\x09POST /exec/\" HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n\"\r\n0\r\n\r\n",
    ])
}
