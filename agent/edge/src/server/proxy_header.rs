//! Reads the header of HAProxy's PROXY protocol, in which a balancer names the client.

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const TEXT_START: &[u8] = b"PROXY ";
const BINARY_START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// The longest header of version 1. The addresses of version 2 end earlier.
const TEXT_BYTES_MAX: usize = 107;

/// The pause before another look at an incomplete header. Balancers send it in one packet.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, PartialEq, Eq)]
enum ProxyHeader {
    Incomplete,
    /// The length is 0 without a header. The header of a health check names no client.
    Complete(usize, Option<IpAddr>),
}

/// Removes the header from the stream. Returns the client, or `None` if the header is damaged, or if it
/// is required and missing.
pub(super) async fn read_client(stream: &mut TcpStream, balancer: IpAddr, is_required: bool) -> Option<IpAddr> {
    let mut start = [0; TEXT_BYTES_MAX];
    loop {
        let available = stream.peek(&mut start).await.ok().filter(|length| *length > 0)?;
        if let ProxyHeader::Complete(length, client) = parse(&start[..available])? {
            if length == 0 && is_required {
                return None;
            }
            stream.read_exact(&mut vec![0; length]).await.ok()?;
            return Some(client.unwrap_or(balancer).to_canonical());
        }
        tokio::time::sleep(PEEK_INTERVAL).await;
    }
}

fn parse(start: &[u8]) -> Option<ProxyHeader> {
    if start.starts_with(TEXT_START) {
        parse_text(start)
    } else if let Some(rest) = start.strip_prefix(BINARY_START) {
        parse_binary(rest)
    } else if TEXT_START.starts_with(start) || BINARY_START.starts_with(start) {
        Some(ProxyHeader::Incomplete)
    } else {
        Some(ProxyHeader::Complete(0, None))
    }
}

fn parse_text(start: &[u8]) -> Option<ProxyHeader> {
    let Some(end) = start.windows(2).position(|pair| pair == b"\r\n") else {
        return (start.len() < TEXT_BYTES_MAX).then_some(ProxyHeader::Incomplete);
    };
    let client = match str::from_utf8(&start[..end]).ok()?.split(' ').collect::<Vec<_>>()[1..] {
        ["TCP4" | "TCP6", source, _, _, _] => Some(source.parse().ok()?),
        ["UNKNOWN", ..] => None,
        _ => return None,
    };
    Some(ProxyHeader::Complete(end + 2, client))
}

fn parse_binary(rest: &[u8]) -> Option<ProxyHeader> {
    let [command, family, high, low, addresses @ ..] = rest else { return Some(ProxyHeader::Incomplete) };
    let length = usize::from(u16::from_be_bytes([*high, *low]));
    let total = BINARY_START.len() + 4 + length;
    let client = match (command, family >> 4) {
        (0x20, _) | (0x21, 0 | 3) => return Some(ProxyHeader::Complete(total, None)),
        (0x21, 1) if length >= 12 => addresses.first_chunk::<4>().copied().map(IpAddr::from),
        (0x21, 2) if length >= 36 => addresses.first_chunk::<16>().copied().map(IpAddr::from),
        _ => return None,
    };
    Some(if client.is_some() { ProxyHeader::Complete(total, client) } else { ProxyHeader::Incomplete })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_read_however_it_is_split() {
        let headers = [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n".to_vec(), "192.0.2.1"),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n".to_vec(), "2001:db8::1"),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            ([BINARY_START, &[0x21, 0x11, 0, 15, 192, 0, 2, 1], &[0; 11]].concat(), "192.0.2.1"),
            ([BINARY_START, &[0x21, 0x21, 0, 36, 0x20, 1, 0x0d, 0xb8], &[0; 32]].concat(), "2001:db8::"),
            ([BINARY_START, &[0x20, 0, 0, 0]].concat(), ""),
        ];
        for (header, client) in headers {
            let mut results = (1..=header.len()).map(|end| parse(&header[..end]).unwrap());
            let first = results.find(|result| *result != ProxyHeader::Incomplete);
            assert_eq!(first, Some(ProxyHeader::Complete(header.len(), client.parse().ok())));
        }
    }

    #[test]
    fn damaged_header_is_an_error() {
        let short = [BINARY_START, &[0x21, 0x11, 0, 1, 1, 2, 3, 4]].concat();
        let endless = [TEXT_START, &[b'a'; 101]].concat();
        for header in [&b"PROXY TCP4 a b 1 2\r\n"[..], b"PROXY \r\n", &short, &endless] {
            assert_eq!(parse(header), None);
        }
    }
}
