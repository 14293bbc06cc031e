//! Uploads backups to an S3 bucket, verifies them, and prunes old ones.
//!
//! # Invariants
//! - `S3-1` No secret and no signed URL gets into an error, a log or the state.
//! - `S3-2` An object counts as a backup only when the server vouches for all of it: it is sent under its MD5, which
//!   is signed, and must be listed with its length.

mod download;
mod upload;

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use palisade_client::edge;
use palisade_raft::backup::Info;
use reqwest::{Method, Url, header::HeaderMap};
use rusty_s3::{Bucket, BucketError, Credentials, S3Action, UrlStyle, actions::ListObjectsV2};
use serde::Deserialize;
use tokio::sync::Notify;

use super::{
    schedule::{END, file_name, is_scheduled},
    source::Draft,
};
use crate::replica::dir::S3Config;

const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// How long a request may make no progress: the server takes none of its body, and sends no response.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// How long a signature is valid, allowing for clock skew.
const SIGNED_FOR: Duration = Duration::from_secs(900);
/// Maximum number of bytes read from an error response.
const REFUSAL_MAX: usize = 64 << 10;

/// Why a backup did not get into its bucket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum S3Error {
    /// The endpoint is no URL, or holds a password; it is not shown.
    #[error(
        "the endpoint in [backup.s3] must be an http or https URL without a user name or password"
    )]
    Endpoint,
    /// No credentials were found.
    #[error(
        "no S3 credentials found: set credentialsFile in [backup.s3], or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY in the replica's environment"
    )]
    NoCredentials,
    /// Other users can read the credentials file.
    #[error("{} has mode {mode:04o}: others can read the secret in it", file.display())]
    Exposed {
        /// The file.
        file: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The credentials file cannot be parsed. Its contents are not shown.
    #[error("{} must contain the strings accessKeyId and secretAccessKey, an optional sessionToken, and nothing else", file.display())]
    Credentials {
        /// The file.
        file: PathBuf,
    },
    /// No CA is known.
    #[error("no CA certificate found to verify {endpoint}: set caFile in [backup.s3]")]
    NoCa {
        /// The endpoint.
        endpoint: String,
    },
    /// The client cannot be made.
    #[error("cannot create an HTTP client: {0}")]
    Client(String),
    /// The server was not reached, or the connection broke.
    #[error("cannot {op} in {place}")]
    Send {
        /// The operation that failed.
        op: &'static str,
        /// Endpoint and bucket.
        place: String,
        /// The cause.
        #[source]
        source: reqwest::Error,
    },
    /// It took too long.
    #[error("cannot {op} in {place}: timed out after {} s", limit.as_secs())]
    Slow {
        /// The operation that failed.
        op: &'static str,
        /// Endpoint and bucket.
        place: String,
        /// How long it may take.
        limit: Duration,
    },
    /// The server returned an error.
    #[error("cannot {op} in {place}: the server returned {status} {code}")]
    Refused {
        /// The operation that failed.
        op: &'static str,
        /// Endpoint and bucket.
        place: String,
        /// The HTTP status.
        status: u16,
        /// The S3 error code.
        code: String,
    },
    /// The listing cannot be read.
    #[error("cannot read the list of objects in {place}: {why}")]
    List {
        /// Endpoint and bucket.
        place: String,
        /// The cause.
        why: String,
    },
    /// The part size cannot be used.
    #[error("{} must be a size from 5MiB to 5GiB, such as 64MiB", upload::PART_SIZE_VARIABLE)]
    PartSize,
    /// A successful response lacks something.
    #[error("cannot {op} in {place}: the response has no {what}")]
    Incomplete {
        /// The operation that failed.
        op: &'static str,
        /// Endpoint and bucket.
        place: String,
        /// What is missing.
        what: &'static str,
    },
    /// The uploaded object is missing or has the wrong size.
    #[error("{object} was uploaded with {sent} bytes, but the server lists {found}")]
    NotWhole {
        /// The object.
        object: String,
        /// The number of bytes sent.
        sent: u64,
        /// What the server has.
        found: String,
    },
    /// The server accepted the upload, and a later step failed.
    #[error("{object} was uploaded and is kept, but checking it or deleting older backups failed")]
    Kept {
        /// The object.
        object: String,
        /// The cause.
        #[source]
        source: Box<S3Error>,
    },
    /// The backup cannot be written.
    #[error(transparent)]
    Backup(#[from] palisade_raft::backup::BackupError),
    /// A local file operation failed.
    #[error("cannot {op} {}", file.display())]
    File {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A thread that prepares the upload panicked.
    #[error("a thread that prepares the upload panicked")]
    Panicked,
}

type Result<T> = std::result::Result<T, S3Error>;

fn file_error(op: &'static str, file: &Path) -> impl FnOnce(io::Error) -> S3Error {
    move |source| S3Error::File { op, file: file.to_owned(), source }
}

/// The file that `credentialsFile` names.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CredentialsFile {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
}

fn credentials(config: &S3Config) -> Result<Credentials> {
    let Some(file) = &config.credentials_file else {
        return Credentials::from_env().ok_or(S3Error::NoCredentials);
    };
    let mode = fs::metadata(file).map_err(file_error("read", file))?.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(S3Error::Exposed { file: file.clone(), mode });
    }
    let text = fs::read_to_string(file).map_err(file_error("read", file))?;
    // `S3-1`: drop the parser's error, which quotes the line.
    let parsed: CredentialsFile =
        toml::from_str(&text).map_err(|_| S3Error::Credentials { file: file.clone() })?;
    let CredentialsFile { access_key_id, secret_access_key, session_token } = parsed;
    Ok(match session_token {
        Some(token) => Credentials::new_with_token(access_key_id, secret_access_key, token),
        None => Credentials::new(access_key_id, secret_access_key),
    })
}

fn tls(config: &S3Config) -> Result<rustls::ClientConfig> {
    let file = config.ca_file.as_deref().or(palisade_https::system_bundle());
    let pem = file.map(|file| fs::read(file).map_err(file_error("read", file))).transpose()?;
    let roots = palisade_https::roots(&pem.unwrap_or_default());
    if roots.is_empty() && config.endpoint.starts_with("https:") {
        return Err(S3Error::NoCa { endpoint: config.endpoint.clone() });
    }
    let mut made =
        palisade_https::tls(roots).map_err(|error| S3Error::Client(error.to_string()))?;
    made.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(made)
}

/// A client for one bucket, with its credentials.
pub(super) struct Store {
    http: reqwest::Client,
    bucket: Bucket,
    credentials: Credentials,
    prefix: String,
    /// The endpoint and bucket, for messages.
    place: String,
    /// See [`SILENCE_LIMIT`]. reqwest's `read_timeout` cannot do this: it runs from the start of the request.
    silence: Duration,
    /// Notified each time the server takes a piece of an upload.
    progress: Arc<Notify>,
    /// Larger files are uploaded in parts of this size.
    part_bytes: u64,
}

impl Store {
    fn open(config: &S3Config) -> Result<Self> {
        Self::with_credentials(config, credentials(config)?)
    }

    pub(super) fn with_credentials(config: &S3Config, credentials: Credentials) -> Result<Self> {
        let endpoint: Url = config.endpoint.parse().map_err(|_| S3Error::Endpoint)?;
        if !endpoint.username().is_empty() || endpoint.password().is_some() {
            return Err(S3Error::Endpoint);
        }
        let (name, region) = (config.bucket.clone(), config.region.clone());
        let bucket = Bucket::new(endpoint, UrlStyle::Path, name, region);
        let bucket = bucket.map_err(|_: BucketError| S3Error::Endpoint)?;
        let http = palisade_https::outgoing(tls(config)?)
            .connect_timeout(CONNECT_LIMIT)
            .build()
            .map_err(|error| S3Error::Client(error.without_url().to_string()))?;
        Ok(Self {
            http,
            bucket,
            credentials,
            prefix: config.prefix.clone(),
            place: format!("bucket {} at {}", config.bucket, config.endpoint),
            silence: SILENCE_LIMIT,
            progress: Arc::default(),
            part_bytes: upload::part_size(std::env::var_os(upload::PART_SIZE_VARIABLE))?,
        })
    }

    /// Sends a small signed request, and returns the response's body.
    async fn send(&self, op: &'static str, request: reqwest::RequestBuilder) -> Result<String> {
        let (_, body) = self.exchange(op, (SILENCE_LIMIT, self.silence), request).await?;
        Ok(body)
    }

    /// Sends a signed request that may take `limit` in all, and `silence` without progress.
    async fn exchange(
        &self,
        op: &'static str,
        (limit, silence): (Duration, Duration),
        request: reqwest::RequestBuilder,
    ) -> Result<(HeaderMap, String)> {
        let place = || self.place.clone();
        // `S3-1`
        let failed = |error: reqwest::Error| S3Error::Send {
            op,
            place: place(),
            source: error.without_url(),
        };
        let whole = async {
            let response = request.send().await.map_err(failed)?;
            let (status, headers) = (response.status(), response.headers().clone());
            let body = response.text().await;
            if status.is_success() {
                return Ok((headers, body.map_err(failed)?));
            }
            let code = code_of(&body.unwrap_or_default());
            Err(S3Error::Refused { op, place: place(), status: status.as_u16(), code })
        };
        let slow = |limit| Err(S3Error::Slow { op, place: place(), limit });
        let stalled = async {
            while edge::within(silence, self.progress.notified()).await.is_some() {}
            slow(silence)
        };
        let (whole, stalled) = (pin!(whole), pin!(stalled));
        let ended = edge::within(limit, futures::future::select(whole, stalled)).await;
        ended.map_or_else(|| slow(limit), |first| first.factor_first().0)
    }

    fn signed<'a>(&'a self, action: &impl S3Action<'a>) -> Url {
        let now = i64::try_from(edge::wall_ms()).unwrap_or(i64::MAX);
        let now = jiff::Timestamp::from_millisecond(now).unwrap_or_default();
        action.sign_with_time(SIGNED_FOR, &now)
    }

    /// The names and sizes of this lineage's scheduled backups under the prefix, oldest first.
    async fn list(&self, lineage: &str) -> Result<Vec<(String, u64)>> {
        self.list_where(&format!("{lineage}-"), &|name| is_scheduled(name, lineage, END)).await
    }

    /// The objects under the prefix whose names begin with `start` and are wanted, with their sizes.
    pub(super) async fn list_where(
        &self,
        start: &str,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<(String, u64)>> {
        let mut found = vec![];
        let mut next: Option<String> = None;
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(format!("{}{start}", self.prefix));
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let request = self.http.request(Method::GET, self.signed(&action));
            let text =
                palisade_https::with_s3_namespace(&self.send("list objects", request).await?);
            let parsed = ListObjectsV2::parse_response(&text).map_err(|error| S3Error::List {
                place: self.place.clone(),
                why: error.to_string(),
            })?;
            for object in parsed.contents {
                let name = object.key.strip_prefix(&self.prefix).unwrap_or("");
                if is_wanted(name) {
                    found.push((object.key.clone(), object.size.unwrap_or(0)));
                }
            }
            next = parsed.next_continuation_token;
            if next.is_none() {
                found.sort();
                return Ok(found);
            }
        }
    }

    async fn delete(&self, object: &str) -> Result<()> {
        let action = self.bucket.delete_object(Some(&self.credentials), object);
        let request = self.http.request(Method::DELETE, self.signed(&action));
        self.send("delete an object", request).await.map(drop)
    }
}

/// The code in an S3 error document; nothing else of it is shown, because it may quote what was sent.
fn code_of(body: &str) -> String {
    let body: String = body.chars().take(REFUSAL_MAX).collect();
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let code = code.map_or("", |(code, _)| code);
    if !code.is_empty() && code.len() <= 64 && code.chars().all(|c| c.is_ascii_alphanumeric()) {
        code.to_owned()
    } else {
        "without an S3 error code".to_owned()
    }
}

/// A temporary file, which is deleted on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // Best effort: the next backup overwrites a leftover file.
        let _ = fs::remove_file(&self.0);
    }
}

/// The backup destination, for display.
pub(super) fn target(config: &S3Config) -> String {
    format!("s3://{}/{}", config.bucket, config.prefix)
}

/// Writes a backup to `scratch`, uploads it, checks that it arrived, and deletes the oldest ones.
pub(super) async fn write_one(
    config: &S3Config,
    keep: u32,
    scratch: PathBuf,
    draft: Draft,
) -> Result<(String, Info)> {
    Store::open(config)?.write(keep, scratch, draft).await
}

impl Store {
    pub(super) async fn write(
        &self,
        keep: u32,
        scratch: PathBuf,
        draft: Draft,
    ) -> Result<(String, Info)> {
        let (series, created_ms) = (draft.series()?, draft.head.created_ms);
        let scratch = Scratch(scratch);
        let path = scratch.0.clone();
        let info = edge::blocking(move || draft.write(&path)).await.ok_or(S3Error::Panicked)??;
        let bytes = info.file_bytes;
        let object = format!("{}{}", self.prefix, file_name(&series, created_ms));
        if let Err(error) = self.upload(&object, &scratch.0, bytes).await {
            return Err(self.discard(&object, error).await);
        }
        let kept = |error| S3Error::Kept { object: object.clone(), source: Box::new(error) };
        let all = self.list(&series).await.map_err(kept)?;
        // `S3-2`
        let not_whole = |found| S3Error::NotWhole { object: object.clone(), sent: bytes, found };
        match all.iter().find(|(name, _)| *name == object).map(|(_, found)| *found) {
            Some(found) if found == bytes => {}
            Some(found) => {
                return Err(self.discard(&object, not_whole(format!("{found} bytes"))).await);
            }
            // The list may lag.
            None => return Err(kept(not_whole("no such object".to_owned()))),
        }
        // Later names were given by a clock that was ahead, and must not displace newer backups.
        let all: Vec<_> = all.into_iter().filter(|(other, _)| *other <= object).collect();
        let surplus = all.len().saturating_sub(usize::try_from(keep).unwrap_or(usize::MAX));
        for (old, _) in all.iter().take(surplus).filter(|(old, _)| *old != object) {
            self.delete(old).await.map_err(kept)?;
        }
        Ok((format!("s3://{}/{object}", self.bucket.name()), info))
    }

    /// A partial object must not pass for a backup, or count towards the retention limit.
    async fn discard(&self, object: &str, error: S3Error) -> S3Error {
        if let Err(left) = self.delete(object).await {
            tracing::debug!(error = %left, "could not clean up after a failed upload");
        }
        error
    }
}

#[cfg(test)]
mod seaweed_tests;
#[cfg(test)]
mod tests;
