//! The PROXY protocol, versions 1 and 2, in which a load balancer sends the client's real address before any other data.
//!
//! With `proxy_protocol = true`, every connection starts with this header, and its addresses are used for listings, limits and logs.
//! [`parse`] inspects the bytes read so far and returns how many more may be read, so that no byte after the header is consumed. [`read`]
//! drives it from a socket.
//!
//! A header is at most [`HEADER_MAX`] bytes, and a connection without a valid one is refused. The extra fields of version 2 are skipped.
//! Restricting which hosts may send a header is left to a firewall.
//!
//! ```text
//! 1: PROXY TCP4 203.0.113.7 192.0.2.1 56324 5672\r\n       also TCP6, UNKNOWN
//! 2: 0D 0A 0D 0A 00 0D 0A 51 55 49 54 0A | 2 and command | family | length, 2 bytes | addresses | extra fields
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt};

/// Longest header of version 1, line end included.
const LINE_MAX: usize = 107;
/// The maximum size of a header in bytes.
const HEADER_MAX: usize = 16 + 4096;
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const V1_PREFIX: &[u8; 6] = b"PROXY ";

/// The content of a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeader {
    /// The source and destination addresses.
    Addresses(SocketAddr, SocketAddr),
    /// No addresses: the load balancer itself is connecting (a health check), or the transport has none.
    Local,
}

/// The result of parsing the bytes read so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseStep {
    /// Read at least one more byte, and at most this many.
    NeedMore(usize),
    /// The header is complete.
    Done(ProxyHeader),
}

/// The bytes are not a valid PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed PROXY header: {0}")]
pub struct MalformedProxyHeader(&'static str);

/// Parses all bytes read so far.
///
/// # Errors
/// The bytes cannot be the start of a valid header.
pub fn parse(read: &[u8]) -> Result<ParseStep, MalformedProxyHeader> {
    let starts_with = |prefix: &[u8]| read.iter().zip(prefix).all(|(a, b)| a == b);
    if starts_with(V2_SIGNATURE) {
        if read.len() < 16 {
            return Ok(ParseStep::NeedMore(16 - read.len()));
        }
        return parse_v2(read);
    }
    if starts_with(V1_PREFIX) {
        // No line is shorter than this. Beyond it, read one byte at a time, because the line's length is unknown.
        const SHORTEST: usize = b"PROXY UNKNOWN\r\n".len();
        return match read.ends_with(b"\r\n") {
            true => parse_v1(read).map(ParseStep::Done),
            false if read.len() >= LINE_MAX => {
                Err(MalformedProxyHeader("the header line is not terminated"))
            }
            false => Ok(ParseStep::NeedMore(
                SHORTEST.saturating_sub(read.len()).max(1),
            )),
        };
    }
    Err(MalformedProxyHeader("the signature is missing"))
}

fn parse_v1(read: &[u8]) -> Result<ProxyHeader, MalformedProxyHeader> {
    let text = read.strip_suffix(b"\r\n").unwrap_or(read);
    let text = std::str::from_utf8(text).map_err(|_| MalformedProxyHeader("no text"))?;
    let mut words = text.split(' ').skip(1);
    let family = words.next();
    if family == Some("UNKNOWN") {
        return Ok(ProxyHeader::Local);
    }
    let words: Vec<&str> = words.collect();
    let [from, to, from_port, to_port] = words[..] else {
        return Err(MalformedProxyHeader(
            "two addresses and two ports are expected",
        ));
    };
    let ip = |text: &str| -> Result<IpAddr, MalformedProxyHeader> {
        let read = match family {
            Some("TCP4") => text.parse().map(IpAddr::V4),
            Some("TCP6") => text.parse().map(IpAddr::V6),
            _ => return Err(MalformedProxyHeader("TCP4, TCP6 or UNKNOWN is expected")),
        };
        read.map_err(|_| MalformedProxyHeader("an address"))
    };
    let port = |text: &str| -> Result<u16, MalformedProxyHeader> {
        let plain = text == "0" || !text.starts_with(['0', '+']);
        let read = text.parse().ok().filter(|_| plain);
        read.ok_or(MalformedProxyHeader("a port"))
    };
    Ok(ProxyHeader::Addresses(
        SocketAddr::new(ip(from)?, port(from_port)?),
        SocketAddr::new(ip(to)?, port(to_port)?),
    ))
}

fn parse_v2(read: &[u8]) -> Result<ParseStep, MalformedProxyHeader> {
    let (Some(&[command, family, high, low]), Some(rest)) = (
        read.get(12..16).and_then(|four| four.first_chunk()),
        read.get(16..),
    ) else {
        return Err(MalformedProxyHeader("too short"));
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if length > HEADER_MAX - 16 {
        return Err(MalformedProxyHeader("too long"));
    }
    if rest.len() < length {
        return Ok(ParseStep::NeedMore(length - rest.len()));
    }
    let header = match command {
        0x20 => ProxyHeader::Local,
        0x21 => match family {
            0x11 => parse_addresses(rest, |bytes: [u8; 4]| IpAddr::V4(Ipv4Addr::from(bytes)))?,
            0x21 => parse_addresses(rest, |bytes: [u8; 16]| IpAddr::V6(Ipv6Addr::from(bytes)))?,
            // Unspecified, datagram and Unix socket families have no usable address.
            0x00 | 0x12 | 0x22 | 0x31 | 0x32 => ProxyHeader::Local,
            _ => return Err(MalformedProxyHeader("an unknown family")),
        },
        _ => return Err(MalformedProxyHeader("an unknown version or command")),
    };
    Ok(ParseStep::Done(header))
}

/// Parses two addresses followed by two ports.
fn parse_addresses<const N: usize>(
    rest: &[u8],
    ip: fn([u8; N]) -> IpAddr,
) -> Result<ProxyHeader, MalformedProxyHeader> {
    let short = || MalformedProxyHeader("the addresses are truncated");
    let (from, rest) = rest.split_first_chunk::<N>().ok_or_else(short)?;
    let (to, rest) = rest.split_first_chunk::<N>().ok_or_else(short)?;
    let (from_port, rest) = rest.split_first_chunk::<2>().ok_or_else(short)?;
    let to_port = rest.first_chunk::<2>().ok_or_else(short)?;
    Ok(ProxyHeader::Addresses(
        SocketAddr::new(ip(*from), u16::from_be_bytes(*from_port)),
        SocketAddr::new(ip(*to), u16::from_be_bytes(*to_port)),
    ))
}

/// Reads a header and nothing after it. The caller must apply a timeout.
///
/// # Errors
/// A socket error, an unexpected end of stream, or `InvalidData` for a malformed header.
pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ProxyHeader> {
    let mut read = Vec::with_capacity(LINE_MAX);
    // Headers of both versions are longer than this.
    let mut more = V2_SIGNATURE.len();
    loop {
        let from = read.len();
        read.resize(from + more, 0);
        let got = stream.read(&mut read[from..]).await?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read.truncate(from + got);
        match parse(&read).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))? {
            ParseStep::NeedMore(count) => more = count,
            ParseStep::Done(header) => return Ok(header),
        }
    }
}

#[cfg(test)]
#[path = "proxy_test.rs"]
mod test;
