//! Submits one email over TLS (RFC 6409), with the address policy, the proxy and the CAs of webhooks.

use std::{net::IpAddr, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Uri;
use palisade_contract::events::Mail;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::TlsConnector;

use super::{Https, host_of};

/// The maximum bytes of one reply.
const REPLY_BYTES_MAX: u64 = 16 * 1024;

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
    let Server { host, port, uses_starttls } =
        Server::parse(&mail.server).ok_or("the SMTP server's URL is invalid")?;
    let mut stream = https.connect(&host, port, false).await?;
    let hello = match stream.local_addr().map_err(broken)?.ip() {
        IpAddr::V4(address) => format!("EHLO [{address}]"),
        IpAddr::V6(address) => format!("EHLO [IPv6:{address}]"),
    };

    if uses_starttls {
        let mut plain = Session(BufReader::new(stream));
        plain.reply().await?.require(2, "the connection")?;
        plain.ask(&hello).await?.require(2, "EHLO")?;
        plain.ask("STARTTLS").await?.require(2, "STARTTLS")?;
        // This drops whatever else has arrived unencrypted.
        stream = plain.0.into_inner();
    }

    let mut tls = rustls::ClientConfig::clone(&https.tls);
    tls.alpn_protocols.clear();
    let name = ServerName::try_from(host.clone())
        .map_err(|_| format!("{host} is not a valid TLS server name"))?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await;
    let stream = stream.map_err(|error| format!("TLS handshake with {host} failed: {error}"))?;

    let mut session = Session(BufReader::new(stream));
    if !uses_starttls {
        session.reply().await?.require(2, "the connection")?;
    }
    let features = session.ask(&hello).await?;
    features.require(2, "EHLO")?;
    if !mail.password.is_empty() {
        session.log_in(&features, mail).await?;
    }
    session.transfer(mail).await
}

fn broken(error: std::io::Error) -> String {
    format!("the connection failed: {error}")
}

struct Reply {
    code: u16,
    lines: Vec<String>,
}

impl Reply {
    /// Fails unless the code's first digit is `class`.
    fn require(&self, class: u16, what: &str) -> Result<(), String> {
        if self.code / 100 == class {
            return Ok(());
        }
        Err(format!("the mail server refused {what}: {} {}", self.code, self.lines.join(" ")))
    }

    /// Microsoft 365 uses 5.7.139 for a wrong password too, so only its words tell the two apart.
    fn refuses_passwords(&self) -> bool {
        let text = self.lines.join(" ");
        let is_turned_off = text.contains("is disabled") || text.contains("security defaults");
        text.starts_with("5.7.30 ") || (text.starts_with("5.7.139 ") && is_turned_off)
    }

    fn offers(&self, mechanism: &str) -> bool {
        self.lines.iter().any(|line| {
            let line = line.to_ascii_uppercase();
            line.starts_with("AUTH ") && line.split(' ').any(|word| word == mechanism)
        })
    }
}

struct Session<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Session<S> {
    async fn reply(&mut self) -> Result<Reply, String> {
        let mut limited = (&mut self.0).take(REPLY_BYTES_MAX);
        let mut lines = vec![];
        loop {
            let mut bytes = vec![];
            limited.read_until(b'\n', &mut bytes).await.map_err(broken)?;
            let line = String::from_utf8_lossy(&bytes);
            let code = line.get(..3).and_then(|code| code.parse::<u16>().ok());
            let code = code.ok_or("the mail server sent no valid SMTP reply")?;

            lines.push(line.get(4..).unwrap_or_default().trim().to_owned());
            if line.get(3..4) != Some("-") {
                return Ok(Reply { code, lines });
            }
        }
    }

    async fn write(&mut self, line: &str) -> Result<(), String> {
        let line = format!("{line}\r\n");
        self.0.write_all(line.as_bytes()).await.map_err(broken)?;
        self.0.flush().await.map_err(broken)
    }

    async fn ask(&mut self, line: &str) -> Result<Reply, String> {
        self.write(line).await?;
        self.reply().await
    }

    async fn log_in(&mut self, features: &Reply, mail: &Mail) -> Result<(), String> {
        let steps = if features.offers("PLAIN") {
            let login = STANDARD.encode(format!("\0{}\0{}", mail.user, mail.password));
            vec![format!("AUTH PLAIN {login}")]
        } else if features.offers("LOGIN") {
            vec![
                "AUTH LOGIN".to_owned(),
                STANDARD.encode(&mail.user),
                STANDARD.encode(&mail.password),
            ]
        } else {
            return Err("the mail server offers neither AUTH PLAIN nor AUTH LOGIN".to_owned());
        };

        for step in steps {
            let reply = self.ask(&step).await?;
            match reply.code {
                235 => return Ok(()),
                334 => {}
                code if reply.refuses_passwords() => {
                    return Err(format!(
                        "the mail server accepts no password for this mailbox, because its Microsoft 365 organization \
                         has turned that off ({code}); ask its admin for SMTP AUTH, or use another mail server"
                    ));
                }
                // SEC-1: the reply's text may repeat what was sent.
                code => {
                    return Err(format!("the mail server refused the user or password: {code}"));
                }
            }
        }
        Err("the mail server asked for more than a user and a password".to_owned())
    }

    async fn transfer(&mut self, mail: &Mail) -> Result<(), String> {
        self.ask(&format!("MAIL FROM:<{}>", mail.from)).await?.require(2, "the sender")?;
        for recipient in &mail.to {
            self.ask(&format!("RCPT TO:<{recipient}>")).await?.require(2, recipient)?;
        }
        self.ask("DATA").await?.require(3, "the message")?;
        let content = format!("{}\r\n.", mail.content.replace("\n.", "\n.."));
        self.ask(&content).await?.require(2, "the message")?;

        // The message is accepted, so a failure now must not have it sent again.
        if let Err(error) = self.write("QUIT").await {
            tracing::debug!(%error, "the mail server closed the connection early");
        }
        Ok(())
    }
}
