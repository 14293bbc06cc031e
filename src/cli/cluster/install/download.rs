//! Downloads the files of this program's release, and verifies them against its `SHA256SUMS`.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use bytes::Bytes;
use futures::lock::Mutex;
use palisade_cli::output::{self, Exit, Failure, Outcome};
use palisade_client::{SYSTEM_CAS, trusted_pem};
use reqwest::{Url, redirect::Policy};
use sha2::{Digest, Sha256};

const VARIABLE: &str = "PALISADE_RELEASE_URL";
/// The release workflow sets it. Other builds have no address.
const BUILT_IN_URL: Option<&str> = option_env!("PALISADE_RELEASE_URL");
const CHECKSUMS: &str = "SHA256SUMS";
const STALL_LIMIT: Duration = Duration::from_mins(1);
const REDIRECTS_MAX: usize = 5;

/// Where a release is published.
pub(super) struct Release {
    /// The directory of its files, without a slash at the end.
    url: String,
    verified: Mutex<BTreeMap<String, Bytes>>,
}

impl Release {
    /// This program's release, if the environment or the build says where it is.
    pub fn own() -> Outcome<Option<Self>> {
        let chosen = std::env::var(VARIABLE).ok().filter(|url| !url.is_empty());
        chosen.as_deref().or(BUILT_IN_URL).map(Self::at).transpose()
    }

    pub fn at(url: &str) -> Outcome<Self> {
        // Messages show the URL, so it must hold no secret.
        if url.contains(['@', '?', '#']) || !Url::parse(url).is_ok_and(|url| is_secure(&url)) {
            return Err(Failure::usage(format!(
                "{VARIABLE} must be https://HOST/PATH, without credentials or a query"
            )));
        }
        Ok(Self { url: url.trim_end_matches('/').to_owned(), verified: Mutex::default() })
    }

    /// One of its files. Each is downloaded once.
    pub async fn file(&self, name: &str) -> Outcome<Bytes> {
        let mut verified = self.verified.lock().await;
        if let Some(bytes) = verified.get(name) {
            return Ok(bytes.clone());
        }

        let bytes = Box::pin(self.download(name)).await.map_err(|failure| {
            failure.hint("try again, or pass a release for that machine as --package FILE")
        })?;
        verified.insert(name.to_owned(), bytes.clone());
        Ok(bytes)
    }

    async fn download(&self, name: &str) -> Outcome<Bytes> {
        let (list_url, url) = (format!("{}/{CHECKSUMS}", self.url), format!("{}/{name}", self.url));
        output::say(format!("downloading {url}"));
        let client = client()?;

        let list = get(&client, &list_url).await?;
        let list = String::from_utf8_lossy(&list);
        let expected = checksum_of(&list, name)
            .ok_or_else(|| Failure::new(Exit::Error, format!("{list_url} does not list {name}")))?;

        let bytes = get(&client, &url).await?;
        let actual = hex::encode(Sha256::digest(&bytes));
        if actual != expected {
            let detail =
                format!("{url} has the checksum {actual}, but {CHECKSUMS} lists {expected}");
            return Err(Failure::new(Exit::Error, detail));
        }
        Ok(bytes)
    }
}

/// The checksums come from the same server as the files, so only TLS shows who published them.
fn is_secure(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
}

/// It follows redirects, because GitHub serves a release's files from another host.
fn client() -> Outcome<reqwest::Client> {
    let roots = palisade_https::roots(trusted_pem(SYSTEM_CAS)?.as_bytes());
    let tls =
        palisade_https::tls(roots).map_err(|error| Failure::caused("cannot set up TLS", &error))?;
    let redirects = Policy::custom(|attempt| {
        if is_secure(attempt.url()) {
            Policy::limited(REDIRECTS_MAX).redirect(attempt)
        } else {
            attempt.error("it redirects to an address without HTTPS")
        }
    });

    palisade_https::outgoing(tls)
        .redirect(redirects)
        .connect_timeout(STALL_LIMIT)
        .read_timeout(STALL_LIMIT)
        .build()
        .map_err(|error| Failure::caused("cannot set up HTTPS", &error))
}

async fn get(client: &reqwest::Client, url: &str) -> Outcome<Bytes> {
    let failed = |error: reqwest::Error| {
        let cause = palisade_https::proxy::cause(&error.without_url());
        Failure::new(Exit::Unavailable, format!("cannot download {url}: {cause}"))
    };
    let response = client.get(url).send().await.map_err(failed)?;
    response.error_for_status().map_err(failed)?.bytes().await.map_err(failed)
}

/// Finds a file in the output of `sha256sum`.
fn checksum_of<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    list.lines().find_map(|line| {
        let (checksum, file) = line.split_once("  ")?;
        (file == name).then_some(checksum)
    })
}

#[cfg(test)]
mod tests {
    use palisade_client::edge;
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::TcpListener,
    };

    use super::*;

    fn response_to(path: &str) -> String {
        let checksum = hex::encode(Sha256::digest("program"));
        let names = ["good", "damaged", "gone", "plain", "loop"];
        let list = names.map(|name| format!("{checksum}  {name}\n")).concat();
        let (head, body) = match path {
            "/v1/SHA256SUMS" => ("200 OK", list.as_str()),
            "/v1/good" => ("302 Found\r\nlocation: /storage", ""),
            "/v1/plain" => ("302 Found\r\nlocation: http://localhost:0/storage", ""),
            "/v1/loop" => ("302 Found\r\nlocation: /v1/loop", ""),
            "/storage" => ("200 OK", "program"),
            "/v1/damaged" => ("200 OK", "prog"),
            _ => ("404 Not Found", ""),
        };
        format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{body}")
    }

    async fn serve(listener: TcpListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            let request = lines.next_line().await.unwrap().unwrap();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}

            let response = response_to(request.split(' ').nth(1).unwrap());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn only_a_file_with_the_listed_checksum_is_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1/", listener.local_addr().unwrap());
        edge::spawn(serve(listener));

        let release = Release::at(&url).unwrap();
        assert_eq!(release.file("good").await.unwrap(), "program");
        for (name, words) in [
            ("damaged", "has the checksum"),
            ("goo", "does not list goo"),
            ("gone", "404"),
            ("plain", "without HTTPS"),
            ("loop", "too many redirects"),
        ] {
            let detail = release.file(name).await.unwrap_err().detail;
            assert!(detail.contains(words), "{detail}");
        }
    }

    #[test]
    fn an_address_needs_https_and_holds_no_secret() {
        assert!(Release::at("https://releases.test/v1").is_ok());
        for url in ["releases.test", "http://releases.test", "https://me:secret@releases.test"] {
            assert!(Release::at(url).is_err(), "{url}");
        }
    }
}
