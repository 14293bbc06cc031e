//! Reads the header of the PROXY protocol, versions 1 and 2, in which a load balancer names its client.
//!
//! The header is never optional: through a load balancer that sends none, a client could send its own.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
};

use http::StatusCode;
use ppp::{v1, v2};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};

use super::{connection::Accepted, record::refused};

const V1_BYTES_MAX: usize = 107;
/// Version 2, with the command `LOCAL`.
const V2_LOCAL: u8 = 0x20;

/// Turns a load balancer's connection into its client's, or closes it.
pub(super) async fn identify(accepted: Accepted) -> Option<Accepted> {
    let Accepted { shared, mut socket, peer, permit } = accepted;
    let header = timeout(shared.limits.head, read(&mut socket)).await;
    let client = match header.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(Some(client)) => client.to_canonical(),
        Ok(None) => return Some(Accepted { shared, socket, peer, permit }),
        Err(error) => {
            // A health check may only connect and leave.
            if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
                let reason = format!("the load balancer sent no valid PROXY header: {error}");
                refused(&shared, peer, StatusCode::BAD_REQUEST, &reason);
            }
            return None;
        }
    };

    let trusted = shared.table.read().options.trusts(client);
    let Some(permit) = shared.admission.admit(client, trusted) else {
        refused(&shared, client, StatusCode::SERVICE_UNAVAILABLE, "too many connections");
        return None;
    };
    Some(Accepted { shared, socket, peer: client, permit })
}

/// Reads the header and nothing after it. It names no client if the connection is the load balancer's own.
async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    // No header is shorter.
    let mut header = vec![0_u8; v2::PROTOCOL_PREFIX.len()];
    socket.read_exact(&mut header).await?;

    if header == v2::PROTOCOL_PREFIX {
        let mut fixed = [0_u8; 4];
        socket.read_exact(&mut fixed).await?;
        let [command, _, high, low] = fixed;
        let mut body = vec![0_u8; u16::from_be_bytes([high, low]).into()];
        socket.read_exact(&mut body).await?;
        // The protocol says to ignore the address family of such a header, but `ppp` checks it.
        if command == V2_LOCAL {
            return Ok(None);
        }
        return client_v2(&[&header[..], &fixed, &body].concat());
    }

    if !header.starts_with(b"PROXY ") {
        return Err(ErrorKind::InvalidData.into());
    }
    while !header.ends_with(b"\n") && header.len() < V1_BYTES_MAX {
        header.push(socket.read_u8().await?);
    }
    match v1::Header::try_from(&header[..]).map_err(|_| ErrorKind::InvalidData)?.addresses {
        v1::Addresses::Tcp4(both) => Ok(Some(both.source_address.into())),
        v1::Addresses::Tcp6(both) => Ok(Some(both.source_address.into())),
        v1::Addresses::Unknown => Ok(None),
    }
}

fn client_v2(header: &[u8]) -> io::Result<Option<IpAddr>> {
    let header = v2::Header::try_from(header).map_err(|_| ErrorKind::InvalidData)?;
    match (header.protocol, header.addresses) {
        (v2::Protocol::Stream, v2::Addresses::IPv4(both)) => Ok(Some(both.source_address.into())),
        (v2::Protocol::Stream, v2::Addresses::IPv6(both)) => Ok(Some(both.source_address.into())),
        (v2::Protocol::Unspecified, v2::Addresses::Unspecified) => Ok(None),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2_START: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
    const V2_PROXY: u8 = 0x21;
    const V2_UNSPECIFIED: u8 = 0x00;
    const V2_TCP4: u8 = 0x11;
    const V2_UDP4: u8 = 0x12;
    const V2_TCP6: u8 = 0x21;

    fn v2(command: u8, transport: u8, length: u8) -> Vec<u8> {
        [V2_START.to_vec(), vec![command, transport, 0, length], vec![1; length.into()]].concat()
    }

    #[tokio::test]
    async fn exactly_the_header_is_read() {
        for (mut bytes, client) in [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n".to_vec(), Some("2001:db8::1")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"PROXY UNKNOWN ::1 ::1 1 2\r\n".to_vec(), None),
            (v2(V2_PROXY, V2_TCP4, 12), Some("1.1.1.1")),
            (v2(V2_PROXY, V2_TCP6, 50), Some("101:101:101:101:101:101:101:101")),
            (v2(V2_LOCAL, V2_TCP4, 12), None),
            (v2(V2_LOCAL, V2_TCP4, 0), None),
            (v2(V2_LOCAL, V2_UNSPECIFIED, 0), None),
            (v2(V2_PROXY, V2_UNSPECIFIED, 0), None),
        ] {
            bytes.extend(b"GET");
            let mut rest = bytes.as_slice();
            let found = read(&mut rest).await.unwrap().map(|ip| ip.to_string());
            assert_eq!(found.as_deref(), client);
            assert_eq!(rest, b"GET");
        }
    }

    #[tokio::test]
    async fn a_malformed_header_is_refused() {
        for bytes in [
            b"GET / HTTP/1.1\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1\r\n".to_vec(),
            b"PROXY UNKNOWN\n".to_vec(),
            format!("PROXY UNKNOWN {}\r\n", "x".repeat(100)).into_bytes(),
            v2(V2_PROXY, V2_TCP4, 11),
            v2(V2_PROXY, V2_UDP4, 12),
            v2(0x31, V2_TCP4, 12),
        ] {
            let error = read(&mut bytes.as_slice()).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{bytes:?}");
        }
    }
}
