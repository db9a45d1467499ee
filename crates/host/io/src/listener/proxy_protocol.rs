//! The header of the PROXY protocol: a load balancer writes it in front of a connection to tell who
//! called. Versions 1 and 2 are read, version 2 is written.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longer than any header with the attributes that load balancers add.
const HEADER_BYTES_MAX: usize = 1024;
const HEADER_TIME_MAX: Duration = Duration::from_secs(5);

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V1_BYTES_MAX: usize = 107;
const V2_BYTES_MIN: usize = 16;

/// Both ends of a caller's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ends {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Length of the header.
    pub bytes: usize,
    /// None if the load balancer speaks for itself, as in health checks.
    pub ends: Option<Ends>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("the connection does not begin with a header of the PROXY protocol")]
    Missing,
    #[error("the header of the PROXY protocol is malformed")]
    Malformed,
    #[error("the header of the PROXY protocol has more than {HEADER_BYTES_MAX} bytes")]
    TooLong,
}

/// Takes the header off the beginning of a connection, and leaves what follows it to be read.
pub async fn read(socket: &mut TcpStream) -> io::Result<Option<Ends>> {
    let read = async {
        let mut header = Vec::new();
        loop {
            let mut piece = [0; HEADER_BYTES_MAX];
            let count = socket.peek(&mut piece).await?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let before = header.len();
            header.extend(&piece[..count]);
            let whole = parse(&header).map_err(io::Error::other)?;
            let taken = whole.map_or(count, |whole| whole.bytes - before);
            socket.read_exact(&mut piece[..taken]).await?;
            if let Some(whole) = whole {
                return Ok(whole.ends);
            }
        }
    };
    timeout(HEADER_TIME_MAX, read).await?
}

/// Parses the header that `bytes` begin with; none if the rest of it has not arrived yet.
pub fn parse(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let begins = |known: &[u8]| known.iter().zip(bytes).all(|(a, b)| a == b);
    if begins(SIGNATURE) {
        parse_v2(bytes)
    } else if begins(b"PROXY ") {
        parse_v1(bytes)
    } else {
        Err(HeaderError::Missing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let line = &bytes[..bytes.len().min(V1_BYTES_MAX)];
    let Some(end) = line.windows(2).position(|pair| pair == b"\r\n") else {
        let is_whole = line.len() == V1_BYTES_MAX;
        return if is_whole { Err(HeaderError::Malformed) } else { Ok(None) };
    };
    let text = std::str::from_utf8(&line[..end]).map_err(|_| HeaderError::Malformed)?;
    let words: Vec<&str> = text.split(' ').collect();
    let ends = match words.as_slice() {
        ["PROXY", "UNKNOWN", ..] => None,
        ["PROXY", family @ ("TCP4" | "TCP6"), source, destination, from, to] => {
            let end = |ip: &str, port: &str| {
                let ip: IpAddr = ip.parse().ok()?;
                let fits = ip.is_ipv4() == (*family == "TCP4");
                fits.then_some(SocketAddr::new(ip, port.parse().ok()?))
            };
            let ends = end(source, from).zip(end(destination, to));
            let (source, destination) = ends.ok_or(HeaderError::Malformed)?;
            Some(Ends { source, destination })
        }
        _ => return Err(HeaderError::Malformed),
    };
    let bytes = end + 2;
    Ok(Some(Header { bytes, ends }))
}

fn parse_v2(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    if bytes.len() < V2_BYTES_MIN {
        return Ok(None);
    }
    let length = usize::from(u16::from_be_bytes([bytes[14], bytes[15]]));
    let whole = V2_BYTES_MIN + length;
    if whole > HEADER_BYTES_MAX {
        return Err(HeaderError::TooLong);
    }
    let Some(body) = bytes.get(V2_BYTES_MIN..whole) else {
        return Ok(None);
    };
    let ends = match (bytes[12], bytes[13]) {
        (0x21, 0x11) => Some(ends_v4(body).ok_or(HeaderError::Malformed)?),
        (0x21, 0x21) => Some(ends_v6(body).ok_or(HeaderError::Malformed)?),
        // Health checks of the sender, and callers by Unix sockets or datagrams.
        (0x20 | 0x21, _) => None,
        _ => return Err(HeaderError::Malformed),
    };
    Ok(Some(Header { bytes: whole, ends }))
}

fn ends_v4(body: &[u8]) -> Option<Ends> {
    let ip = |at: usize| Some(IpAddr::from(<[u8; 4]>::try_from(body.get(at..at + 4)?).ok()?));
    ends(ip(0)?, ip(4)?, body.get(8..12)?)
}

fn ends_v6(body: &[u8]) -> Option<Ends> {
    let ip = |at: usize| Some(IpAddr::from(<[u8; 16]>::try_from(body.get(at..at + 16)?).ok()?));
    ends(ip(0)?, ip(16)?, body.get(32..36)?)
}

fn ends(source: IpAddr, destination: IpAddr, ports: &[u8]) -> Option<Ends> {
    let [a, b, c, d] = *ports else { return None };
    Some(Ends {
        source: SocketAddr::new(source, u16::from_be_bytes([a, b])),
        destination: SocketAddr::new(destination, u16::from_be_bytes([c, d])),
    })
}

/// Writes a header of version 2.
pub fn write(ends: Ends) -> Vec<u8> {
    let mut bytes = SIGNATURE.to_vec();
    let ips = (ends.source.ip().to_canonical(), ends.destination.ip().to_canonical());
    if let (IpAddr::V4(source), IpAddr::V4(destination)) = ips {
        bytes.extend([0x21, 0x11, 0, 12]);
        bytes.extend(source.octets());
        bytes.extend(destination.octets());
    } else {
        bytes.extend([0x21, 0x21, 0, 36]);
        bytes.extend(v6(ips.0).octets());
        bytes.extend(v6(ips.1).octets());
    }
    bytes.extend(ends.source.port().to_be_bytes());
    bytes.extend(ends.destination.port().to_be_bytes());
    bytes
}

fn v6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => Ipv4Addr::to_ipv6_mapped(&ip),
        IpAddr::V6(ip) => ip,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn version_1_is_a_line_of_text() {
        let line = b"PROXY TCP4 192.168.0.1 10.0.0.2 56324 443\r\nGET /";
        let header = parse(line).unwrap().unwrap();
        assert_eq!(header.bytes, line.len() - 5);
        let ends = header.ends.unwrap();
        assert_eq!(ends.source, "192.168.0.1:56324".parse().unwrap());
        assert_eq!(ends.destination, "10.0.0.2:443".parse().unwrap());
        let unknown = parse(b"PROXY UNKNOWN\r\n").unwrap().unwrap();
        assert_eq!((unknown.bytes, unknown.ends), (15, None));
    }

    #[test]
    fn other_bytes_are_refused() {
        for bytes in [
            "GET / HTTP/1.1\r\n",
            "PROXY TCP4 1.2.3.4 1.2.3.4 5 x\r\n",
            "PROXY TCP6 1.2.3.4 1.2.3.4 5 6\r\n",
            "PROXY TCP4 1.2.3.4 1.2.3.4 5\r\n",
            "PROXY\r\n",
            "\r\n\r\n\0\r\nQUIT\n\x31\x11\0\0",
            "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x04abcd",
        ] {
            assert!(parse(bytes.as_bytes()).is_err(), "{bytes:?}");
        }
        assert_eq!(parse("PROXY TCP4 ".repeat(20).as_bytes()), Err(HeaderError::Malformed));
        let long = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\xff\xff";
        assert_eq!(parse(long), Err(HeaderError::TooLong));
    }

    proptest! {
        #[test]
        fn a_written_header_is_parsed_once_it_is_complete(
            source: SocketAddr,
            destination: SocketAddr,
            rest: Vec<u8>,
        ) {
            let mut bytes = write(Ends { source, destination });
            let whole = bytes.len();
            for part in 0..whole {
                prop_assert_eq!(parse(&bytes[..part]), Ok(None));
            }
            bytes.extend(rest);
            let header = parse(&bytes).unwrap().unwrap();
            prop_assert_eq!(header.bytes, whole);
            let ends = header.ends.unwrap();
            prop_assert_eq!(ends.source.ip().to_canonical(), source.ip().to_canonical());
            prop_assert_eq!(ends.destination.ip().to_canonical(), destination.ip().to_canonical());
            prop_assert_eq!(ends.source.port(), source.port());
            prop_assert_eq!(ends.destination.port(), destination.port());
        }

        #[test]
        fn no_bytes_make_the_parser_panic(mut bytes: Vec<u8>, signed: bool) {
            if signed {
                bytes.splice(0..0, SIGNATURE.iter().copied());
            }
            let parsed = parse(&bytes);
            if let Ok(Some(header)) = parsed {
                prop_assert!(header.bytes <= bytes.len());
            }
        }
    }
}
