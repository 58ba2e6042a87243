//! Reads the PROXY protocol header, version 1 or 2, with which a load balancer starts a connection.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::io::AsyncReadExt;

use crate::clients::Connection;

pub const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V1_SIGNATURE: &[u8] = b"PROXY ";
const V1_MAX_BYTES: usize = 107;
const V2_MAX_BYTES: usize = 4096;
/// The timeout for the whole header. It allows for a TCP retransmission.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The version 2 extension that describes the client's TLS connection.
const TLV_SSL: u8 = 0x20;

/// The client's connection to the load balancer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Header {
    pub source: IpAddr,
    pub destination_port: u16,
    /// Whether the load balancer reports that it terminated TLS.
    pub has_tls: bool,
}

#[derive(Debug, PartialEq)]
pub enum Parsed {
    Incomplete,
    /// The header and its length. Health checks send one without addresses.
    Complete(Option<Header>, usize),
}

#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum HeaderError {
    #[error("it sent no PROXY protocol header")]
    Missing,
    #[error("its PROXY protocol header is malformed")]
    Malformed,
    #[error("its PROXY protocol header is too long")]
    TooLong,
    #[error("it sent no complete PROXY protocol header within {TIMEOUT:?}")]
    TimedOut,
    #[error("it closed the connection")]
    Closed,
}

impl From<io::Error> for HeaderError {
    fn from(_: io::Error) -> HeaderError {
        HeaderError::Closed
    }
}

/// Consumes the header and nothing after it.
pub async fn read(connection: &mut Connection) -> Result<Option<Header>, HeaderError> {
    let reading = async {
        let mut bytes = vec![0; V2_MAX_BYTES];
        let mut consumed = 0;
        loop {
            let available = consumed + connection.stream().peek(&mut bytes[consumed..]).await?;
            match parse(&bytes[..available])? {
                Parsed::Complete(header, length) => {
                    connection.read_exact(&mut bytes[consumed..length]).await?;
                    return Ok(header);
                }
                Parsed::Incomplete if available == consumed => return Err(HeaderError::Closed),
                Parsed::Incomplete => {
                    consumed += connection.read_exact(&mut bytes[consumed..available]).await?
                }
            }
        }
    };

    tokio::time::timeout(TIMEOUT, reading).await.unwrap_or(Err(HeaderError::TimedOut))
}

/// Parses the first bytes of a connection.
pub fn parse(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    let may_start_with =
        |signature: &[u8]| bytes.iter().zip(signature).all(|(byte, expected)| byte == expected);
    if may_start_with(V1_SIGNATURE) {
        version_1(bytes)
    } else if may_start_with(V2_SIGNATURE) {
        version_2(bytes)
    } else {
        Err(HeaderError::Missing)
    }
}

fn version_1(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    let Some(end) = bytes.iter().take(V1_MAX_BYTES).position(|byte| *byte == b'\n') else {
        return if bytes.len() < V1_MAX_BYTES { Ok(Parsed::Incomplete) } else { Err(HeaderError::TooLong) };
    };

    let line = std::str::from_utf8(&bytes[..end]).ok().and_then(|line| line.strip_suffix('\r'));
    let header = match line.ok_or(HeaderError::Malformed)?.split(' ').collect::<Vec<_>>()[..] {
        [_, "UNKNOWN", ..] => None,
        [_, family, ref fields @ ..] => Some(text_addresses(family, fields).ok_or(HeaderError::Malformed)?),
        _ => return Err(HeaderError::Malformed),
    };

    Ok(Parsed::Complete(header, end + 1))
}

fn text_addresses(family: &str, fields: &[&str]) -> Option<Header> {
    let [source, destination, source_port, destination_port] = fields else { return None };
    let address = |text: &str| match family {
        "TCP4" => text.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
        "TCP6" => text.parse::<Ipv6Addr>().ok().map(|address| address.to_canonical()),
        _ => None,
    };
    let port = |text: &str| text.parse::<u16>().ok().filter(|_| !text.starts_with('+'));

    // These two are unused, but must be valid.
    address(destination)?;
    port(source_port)?;

    Some(Header { source: address(source)?, destination_port: port(destination_port)?, has_tls: false })
}

fn version_2(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    // The fixed part: 12 bytes of signature, the version and command, the address family, and the length.
    let Some((&[.., command, family, high, low], rest)) = bytes.split_first_chunk::<16>() else {
        return Ok(Parsed::Incomplete);
    };

    let length = usize::from(u16::from_be_bytes([high, low]));
    if 16 + length > V2_MAX_BYTES {
        return Err(HeaderError::TooLong);
    }

    let Some(body) = rest.get(..length) else { return Ok(Parsed::Incomplete) };
    let header = match (command, family) {
        // LOCAL, or a client without an IP address.
        (0x20, _) | (0x21, 0x00 | 0x31) => None,
        // PROXY, over TCP with IPv4 and then with IPv6.
        (0x21, 0x11) => Some(binary_addresses::<4>(body).ok_or(HeaderError::Malformed)?),
        (0x21, 0x21) => Some(binary_addresses::<16>(body).ok_or(HeaderError::Malformed)?),
        _ => return Err(HeaderError::Malformed),
    };

    Ok(Parsed::Complete(header, 16 + length))
}

fn binary_addresses<const N: usize>(body: &[u8]) -> Option<Header>
where
    IpAddr: From<[u8; N]>,
{
    let source = IpAddr::from(*body.first_chunk::<N>()?).to_canonical();
    // Skip both addresses and the source port.
    let (port, mut extensions) = body.get(2 * N + 2..)?.split_first_chunk::<2>()?;

    let mut has_tls = false;
    while let Some((&[kind, high, low], rest)) = extensions.split_first_chunk::<3>() {
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
        has_tls |= kind == TLV_SSL && value.first().is_some_and(|flags| flags & 1 == 1);
        extensions = rest;
    }

    Some(Header { source, destination_port: u16::from_be_bytes(*port), has_tls })
}
