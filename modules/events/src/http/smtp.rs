//! Submits one email over TLS (RFC 6409), with the address policy, the proxy and the CAs of webhooks.

use std::{
    error::Error as _,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::FutureExt;
use http::Uri;
use lettre::transport::smtp::{
    Error,
    authentication::{Credentials, Mechanism},
    client::{AsyncSmtpConnection, AsyncTokioStream, Certificate, CertificateStore, TlsParameters},
    extension::ClientId,
    response::{Response, Severity},
};
use palisade_contract::events::Mail;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{Https, host_of};

const MECHANISMS: [Mechanism; 2] = [Mechanism::Plain, Mechanism::Login];

/// An SMTP server's address.
pub(crate) struct Server {
    host: String,
    port: u16,
    /// Whether TLS begins with `STARTTLS`, and not with the first byte.
    uses_starttls: bool,
}

impl Server {
    /// Parses `smtp://HOST[:PORT]` or `smtps://HOST[:PORT]`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let url: Uri = text.parse().ok()?;
        let (uses_starttls, default_port) = match url.scheme_str()? {
            "smtp" => (true, 587),
            "smtps" => (false, 465),
            _ => return None,
        };
        let host = host_of(&url);
        if host.is_empty() || text.contains(['@', '?', '#']) || url.path().len() > 1 {
            return None;
        }

        let port = match url.authority()?.as_str().strip_prefix(url.host()?)? {
            "" => default_port,
            _ => url.port_u16()?,
        };
        Some(Self { host, port, uses_starttls })
    }
}

pub(super) async fn submit(https: &Https, mail: &Mail) -> Result<(), String> {
    let server = Server::parse(&mail.server).ok_or("the SMTP server's URL is invalid")?;
    let mut connection = connect(https, server).await?;
    if !mail.password.is_empty() {
        log_in(&mut connection, mail).await?;
    }
    transfer(&mut connection, mail).await?;

    // The message is accepted. This does not wait for a reply, because a timeout now would have it sent again.
    if let Some(Err(error)) = connection.quit().now_or_never() {
        tracing::debug!(%error, "the mail server closed the connection early");
    }
    Ok(())
}

/// `EVT-4`: lettre gets a connection whose address is checked, and never opens one.
async fn connect(https: &Https, server: Server) -> Result<AsyncSmtpConnection, String> {
    let Server { host, port, uses_starttls } = server;
    let stream = https.connect(&host, port, false).await?;
    let own = stream.local_addr().map_err(|error| format!("the connection failed: {error}"))?;
    let hello = match own.ip() {
        IpAddr::V4(address) => ClientId::Ipv4(address),
        IpAddr::V6(address) => ClientId::Ipv6(address),
    };

    let stream: Box<dyn AsyncTokioStream> = if uses_starttls {
        Box::new(stream)
    } else {
        Box::new(Encrypted::start(https, &host, stream).await?)
    };
    let connection = AsyncSmtpConnection::connect_with_transport(stream, &hello).await;
    let mut connection = connection.map_err(|error| failure("the connection", &error))?;

    if uses_starttls {
        if !connection.can_starttls() {
            return Err("the mail server does not offer STARTTLS".to_owned());
        }
        let tls = tls_parameters(https, host).map_err(|error| failure("STARTTLS", &error))?;
        connection.starttls(tls, &hello).await.map_err(|error| failure("STARTTLS", &error))?;
    }
    Ok(connection)
}

/// lettre takes no configuration of rustls, so this gives it the same CAs.
fn tls_parameters(https: &Https, host: String) -> Result<TlsParameters, Error> {
    let mut builder = TlsParameters::builder(host).certificate_store(CertificateStore::None);
    for authority in https.authorities.iter() {
        builder = builder.add_root_certificate(Certificate::from_der(authority.to_vec())?);
    }
    builder.build_rustls()
}

async fn log_in(connection: &mut AsyncSmtpConnection, mail: &Mail) -> Result<(), String> {
    if connection.server_info().get_auth_mechanism(&MECHANISMS).is_none() {
        return Err("the mail server offers neither AUTH PLAIN nor AUTH LOGIN".to_owned());
    }
    let credentials = Credentials::new(mail.user.clone(), mail.password.clone());
    let Err(error) = connection.auth(&MECHANISMS, &credentials).await else { return Ok(()) };

    // SEC-1: the error's text may repeat what was sent.
    Err(match error.status() {
        Some(code) if refuses_passwords(&reply_text(&error)) => format!(
            "the mail server accepts no password for this mailbox, because its Microsoft 365 organization has turned \
             that off ({code}); ask its admin for SMTP AUTH, or use another mail server"
        ),
        Some(code) => format!("the mail server refused the user or password: {code}"),
        None => "the mail server did not complete the login".to_owned(),
    })
}

/// Microsoft 365 uses 5.7.139 for a wrong password too, so only its words tell the two apart.
fn refuses_passwords(text: &str) -> bool {
    let is_turned_off = text.contains("is disabled") || text.contains("security defaults");
    text.starts_with("5.7.30 ") || (text.starts_with("5.7.139 ") && is_turned_off)
}

/// Unlike lettre's `send`, this says whether the server refused the sender, a recipient or the message.
async fn transfer(connection: &mut AsyncSmtpConnection, mail: &Mail) -> Result<(), String> {
    let reply = connection.command(format!("MAIL FROM:<{}>\r\n", mail.from)).await;
    require(reply, Severity::PositiveCompletion, "the sender")?;
    for recipient in &mail.to {
        let reply = connection.command(format!("RCPT TO:<{recipient}>\r\n")).await;
        require(reply, Severity::PositiveCompletion, recipient)?;
    }

    let reply = connection.command("DATA\r\n").await;
    require(reply, Severity::PositiveIntermediate, "the message")?;
    let reply = connection.message(mail.content.as_bytes()).await;
    require(reply, Severity::PositiveCompletion, "the message")
}

fn require(reply: Result<Response, Error>, severity: Severity, what: &str) -> Result<(), String> {
    let code = reply.map_err(|error| failure(what, &error))?.code();
    if code.severity != severity {
        return Err(format!("the mail server refused {what}: {code}"));
    }
    Ok(())
}

fn failure(what: &str, error: &Error) -> String {
    match error.status() {
        Some(code) => format!("the mail server refused {what}: {code} {}", reply_text(error)),
        None => format!("the connection failed: {error}"),
    }
}

fn reply_text(error: &Error) -> String {
    error.source().map(ToString::to_string).unwrap_or_default()
}

/// A connection with TLS from its first byte. lettre starts that only on a connection that it opens itself.
#[derive(Debug)]
struct Encrypted(TlsStream<TcpStream>);

impl Encrypted {
    async fn start(https: &Https, host: &str, stream: TcpStream) -> Result<Self, String> {
        let mut tls = rustls::ClientConfig::clone(&https.tls);
        tls.alpn_protocols.clear();
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| format!("{host} is not a valid TLS server name"))?;
        let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await;
        stream.map(Self).map_err(|error| format!("TLS handshake with {host} failed: {error}"))
    }
}

impl AsyncTokioStream for Encrypted {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.0.get_ref().0.peer_addr()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
