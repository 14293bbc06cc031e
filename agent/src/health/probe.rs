//! The probes over real sockets and drivers.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use palisade_proto::agent::health_check::Kind;
use tokio::net::TcpStream;

use super::{Probe, Prober, http, output::with_output};
use crate::driver::{Endpoint, SharedDriver};

/// Probes over the loopback address, then over the node's own when nothing listens there.
pub struct NetProber {
    hosts: Vec<String>,
    drivers: Arc<BTreeMap<String, SharedDriver>>,
}

impl NetProber {
    /// `address` is the node's own.
    #[must_use]
    pub fn new(address: &str, drivers: Arc<BTreeMap<String, SharedDriver>>) -> Self {
        let mut hosts = vec!["127.0.0.1".to_owned()];
        if !address.is_empty() && address != "127.0.0.1" {
            hosts.push(address.to_owned());
        }
        Self { hosts, drivers }
    }
}

impl Prober for NetProber {
    fn probe(&self, probe: Probe) -> BoxFuture<'static, Result<(), String>> {
        let mut probe = probe;
        let mut hosts = self.hosts.clone();
        let driver = self.drivers.get(&probe.driver);
        // An engine that dies during a start can leave its proxy on the published port, which accepts connections.
        if driver.is_some_and(|driver| driver.is_start_unconfirmed(&probe.id)) {
            return Box::pin(async { Err("its start has not been confirmed".to_owned()) });
        }
        let endpoint = driver
            .and_then(|driver| super::endpoint::redirect(driver.as_ref(), &mut probe, &mut hosts));
        match probe.kind {
            Kind::Tcp(tcp) if matches!(endpoint, Some(Endpoint::Proxy(_))) => {
                Box::pin(async move {
                    super::endpoint::stays_open(connect(&hosts, tcp.port).await?).await
                })
            }
            Kind::Tcp(tcp) => Box::pin(async move { connect(&hosts, tcp.port).await.map(drop) }),
            Kind::Http(check) => {
                Box::pin(async move { http::get(connect(&hosts, check.port).await?, &check).await })
            }
            Kind::Exec(exec) => {
                let driver = self.drivers.get(&probe.driver).cloned();
                Box::pin(async move {
                    let driver = driver.ok_or_else(|| "its driver is not available".to_owned())?;
                    let ended = driver.exec_output(&probe.id, exec.command.clone()).await;
                    match ended.map_err(|problem| problem.to_string())? {
                        (0, _) => Ok(()),
                        (code, output) => {
                            let command = without_values(&exec.command);
                            Err(with_output(format!("`{command}` exited with {code}"), &output))
                        }
                    }
                })
            }
        }
    }
}

/// The start of a command, up to its first word that could be a password. Viewers can read a check's message.
fn without_values(command: &[String]) -> String {
    const CHARS_MAX: usize = 80;
    let words = Vec::from_iter(command.iter().flat_map(|argument| argument.split_whitespace()));
    let is_harmless = |at: &usize| {
        let (word, is_program) = (words[*at], *at == 0 || (*at == 2 && words[1] == "-c"));
        let is_own_url =
            ["http://localhost", "http://127.0.0.1"].iter().any(|own| word.starts_with(own));
        let is_flag = word.starts_with("--") || (word.starts_with('-') && word.len() <= 4);
        (is_program || is_flag || is_own_url) && !word.contains(['=', '@', '?'])
    };
    let count = (0..words.len()).take_while(is_harmless).count();
    let rest = if count < words.len() { " …" } else { "" };
    format!("{:.CHARS_MAX$}{rest}", words[..count].join(" "))
}

async fn connect(hosts: &[String], port: u32) -> Result<TcpStream, String> {
    let number = u16::try_from(port).ok().filter(|port| *port != 0);
    let number = number.ok_or_else(|| format!("invalid port {port}"))?;
    let mut last = String::new();
    for host in hosts {
        match TcpStream::connect((host.as_str(), number)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = format!("cannot connect to {host}:{number}: {error}"),
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checks_message_has_no_password_of_its_command() {
        let shown = |words: &[&str]| {
            without_values(&Vec::from_iter(words.iter().map(|word| (*word).to_owned())))
        };
        assert_eq!(
            shown(&["wget", "-qO-", "http://127.0.0.1:80/"]),
            "wget -qO- http://127.0.0.1:80/"
        );
        assert_eq!(
            shown(&["/bin/sh", "-c", "redis-cli -a secret ping"]),
            "/bin/sh -c redis-cli -a …"
        );
        assert_eq!(shown(&["mysqladmin", "-psecret"]), "mysqladmin …");
        assert_eq!(shown(&["sh", "-c", "PGPASSWORD=secret psql"]), "sh -c …");
    }
}
