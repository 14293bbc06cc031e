//! Probing instances that have a network of their own.

use std::time::Duration;

use palisade_proto::agent::health_check::Kind;
use tokio::{io::AsyncReadExt, net::TcpStream};

use super::Probe;
use crate::driver::{Driver, Endpoint};

/// How long a proxy gets to find out that nothing listens behind it.
const PROXY_PATIENCE: Duration = Duration::from_millis(200);

/// Points a TCP or HTTP probe at the address that the instance's driver gives, if it gives one.
pub(super) fn redirect(
    driver: &dyn Driver,
    probe: &mut Probe,
    hosts: &mut Vec<String>,
) -> Option<Endpoint> {
    let port = match &mut probe.kind {
        Kind::Tcp(tcp) => &mut tcp.port,
        Kind::Http(http) => &mut http.port,
        Kind::Exec(_) => return None,
    };
    let endpoint = driver.endpoint(&probe.id, u16::try_from(*port).ok()?)?;
    let (Endpoint::Direct(address) | Endpoint::Proxy(address)) = endpoint;
    *port = address.port().into();
    *hosts = vec![address.ip().to_string()];
    Some(endpoint)
}

/// Fails if a proxy closes the connection at once, as it does when it cannot connect to the instance.
#[allow(clippy::disallowed_methods, reason = "real sockets are never simulated")]
pub(super) async fn stays_open(mut stream: TcpStream) -> Result<(), String> {
    match tokio::time::timeout(PROXY_PATIENCE, stream.read(&mut [0])).await {
        Ok(Ok(0) | Err(_)) => Err("nothing listens behind the published port".to_owned()),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_proxy_that_hangs_up_is_not_healthy() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = || TcpStream::connect(proxy.local_addr().unwrap());
        let stream = connect().await.unwrap();
        drop(proxy.accept().await.unwrap());
        assert!(stays_open(stream).await.is_err());
        assert_eq!(stays_open(connect().await.unwrap()).await, Ok(()));
    }
}
