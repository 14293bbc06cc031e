//! Uploads backups to an S3 bucket, verifies them, and prunes old ones.
//!
//! # Invariants
//! - `S3-2` An object counts as a backup only when the server vouches for all of it: it is sent under its MD5, which
//!   is signed, and must be listed with its length.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_client::edge;
use palisade_raft::backup::Info;
use palisade_s3::{Client, Credentials};
use reqwest::Url;
use serde::Deserialize;

use super::{
    schedule::{END, file_name, is_scheduled},
    source::Draft,
};
use crate::config::S3Config;

const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const PART_SIZE_VARIABLE: &str = "PALISADE_S3_PART_SIZE";
/// S3's limits.
const PART_MIN: u64 = 5 << 20;
const PART_MAX: u64 = 5 << 30;

/// Why a backup did not get into its bucket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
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
    /// A request or a local file operation failed.
    #[error(transparent)]
    Request(#[from] palisade_s3::Error),
    /// The part size cannot be used.
    #[error("{PART_SIZE_VARIABLE} must be a size from 5MiB to 5GiB, such as 64MiB")]
    PartSize,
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
}

type Result<T> = std::result::Result<T, S3Error>;

fn file_error(op: &'static str, file: &Path) -> impl FnOnce(io::Error) -> S3Error {
    move |source| palisade_s3::Error::file(op, file)(source).into()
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

/// The part size that the variable's value stands for.
fn part_size(value: Option<OsString>) -> Result<u64> {
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return Ok(palisade_s3::PART_DEFAULT);
    };
    let bytes = value.to_str().and_then(|text| palisade_values::size::parse(text).ok());
    bytes.filter(|bytes| (PART_MIN..=PART_MAX).contains(bytes)).ok_or(S3Error::PartSize)
}

/// The backups under one prefix of a bucket.
pub(super) struct Store {
    client: Client,
    prefix: String,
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
        let http = palisade_https::outgoing(tls(config)?)
            .connect_timeout(CONNECT_LIMIT)
            .build()
            .map_err(|error| S3Error::Client(error.without_url().to_string()))?;
        let client = Client::new(
            http,
            &config.endpoint,
            &config.bucket,
            Some(&config.region),
            Some(credentials),
        );
        let mut client = client.map_err(|_| S3Error::Endpoint)?;
        client.part_bytes = part_size(std::env::var_os(PART_SIZE_VARIABLE))?;
        Ok(Self { client, prefix: config.prefix.clone() })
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
        let mut found = self.client.list(&format!("{}{start}", self.prefix), None).await?.objects;
        found.retain(|(key, _)| is_wanted(key.strip_prefix(&self.prefix).unwrap_or("")));
        found.sort();
        Ok(found)
    }

    /// Saves a backup in a directory, and returns its path.
    pub(super) async fn save(&self, name: &str, directory: &Path) -> Result<PathBuf> {
        let (object, path) = (format!("{}{name}", self.prefix), directory.join(name));

        let part = Scratch(path.with_extension("backup.part"));
        self.client.download(&object, &part.0).await?;
        fs::rename(&part.0, &path).map_err(file_error("create", &path))?;
        Ok(path)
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
        let info = edge::blocking(move || draft.write(&path)).await;
        let info = info.ok_or(palisade_s3::Error::Panicked)??;
        let bytes = info.file_bytes;
        let object = format!("{}{}", self.prefix, file_name(&series, created_ms));
        if let Err(error) = self.client.upload(&object, &scratch.0, bytes).await {
            return Err(self.discard(&object, error.into()).await);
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
            self.client.delete(old).await.map_err(|error| kept(error.into()))?;
        }
        Ok((format!("s3://{}/{object}", self.client.name()), info))
    }

    /// A partial object must not pass for a backup, or count towards the retention limit.
    async fn discard(&self, object: &str, error: S3Error) -> S3Error {
        if let Err(left) = self.client.delete(object).await {
            tracing::debug!(error = %left, "could not clean up after a failed upload");
        }
        error
    }
}

#[cfg(test)]
mod seaweed_tests;
#[cfg(test)]
pub(crate) mod tests;
