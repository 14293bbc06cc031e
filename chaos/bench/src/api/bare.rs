//! A bare HTTP/1.1 connection to the API, as the kernel is measured over bare HTTP/2 ones: without a pool, redirects or
//! a parser of URLs. What the client spends, the servers on the same machine do not have.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use palisade_chaos_common::clock;
use palisade_chaos_rig::http::{Access, tls};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// One connection, and as whom it asks.
pub(super) struct Bare {
    sender: SendRequest<Full<Bytes>>,
    host: HeaderValue,
    authorization: HeaderValue,
}

impl Bare {
    /// Connects to a replica; the handshake is over when it answers.
    pub(super) async fn open(access: &Access, replica: usize) -> Result<Self> {
        let address: Uri =
            access.addresses.get(replica).context("there is no such replica")?.parse()?;
        let authority = address.authority().context("invalid address")?;
        let tcp = TcpStream::connect(authority.as_str()).await.context("cannot connect")?;
        tcp.set_nodelay(true)?;
        let connector = TlsConnector::from(std::sync::Arc::new(tls(&access.ca_pem)?));
        let stream =
            connector.connect(ServerName::try_from(authority.host().to_owned())?, tcp).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // It ends with the sender, or with the server; calls say so then.
        clock::spawn(async move { connection.await.ok() });
        let authorization = format!("Bearer {}", access.token).parse()?;
        Ok(Self { sender, host: authority.as_str().parse()?, authorization })
    }

    /// Changes a record under a key that is new, and reads the whole answer.
    pub(super) async fn patch(&mut self, path: &Uri, key: String, json: String) -> Result<()> {
        let request = Request::patch(path)
            .header(header::HOST, &self.host)
            .header(header::AUTHORIZATION, &self.authorization)
            .header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))
            .header("idempotency-key", key)
            .body(json.into())?;
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(head.status == 200, "{}: {}", head.status, String::from_utf8_lossy(&body));
        ensure!(!head.headers.contains_key("idempotency-replayed"), "nothing was changed");
        Ok(())
    }
}
