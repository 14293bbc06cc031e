//! Writes and finds the backups of the cluster's state in a volume store.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use palisade_client::{chain, edge};
use palisade_contract::Result;
use palisade_raft::backup::Info;
use palisade_s3::Credentials;

use super::{
    s3::{S3Error, Store},
    schedule::{END, failed_with, is_scheduled, write_one},
    source::Draft,
};
use crate::config::S3Config;

/// The store's other directories are those of tenants, and none can have this name.
const DIRECTORY: &str = "_state";
/// How many backups are kept. With a nightly schedule, they reach as far back as those of the volumes.
const KEPT: u32 = 30;

/// A store's URL, and its credentials if it is a bucket.
pub struct Location<'a> {
    /// A directory, or `s3:` and the URL of a bucket.
    pub url: &'a str,
    /// The bucket's region. Empty for the default.
    pub region: &'a str,
    /// The id of the bucket's access key.
    pub access_key_id: &'a str,
    /// That key's secret.
    pub secret_access_key: &'a str,
}

impl Location<'_> {
    /// Nothing if the store is a directory.
    fn bucket(&self) -> Result<Option<Store>> {
        let Some(url) = self.url.strip_prefix("s3:") else { return Ok(None) };
        let url = format!("{}/{DIRECTORY}/", url.trim_end_matches('/'));
        let [scheme, _, host, bucket, prefix] = Vec::from_iter(url.splitn(5, '/'))[..] else {
            return Err(failed_with(format!("{} names no bucket", self.url)));
        };

        let config = S3Config {
            endpoint: format!("{scheme}//{host}"),
            bucket: bucket.to_owned(),
            region: if self.region.is_empty() { "us-east-1" } else { self.region }.to_owned(),
            prefix: prefix.to_owned(),
            credentials_file: None,
            ca_file: std::env::var_os("SSL_CERT_FILE").map(PathBuf::from),
        };
        let credentials = Credentials::new(self.access_key_id, self.secret_access_key);
        Store::with_credentials(&config, credentials)
            .map(Some)
            .map_err(|error| failed_with(chain(&error)))
    }

    /// Writes a backup, deletes the oldest, and returns the new one's name. It sets `is_kept` if it fails after the
    /// upload.
    pub(super) async fn write(
        &self,
        draft: Draft,
        scratch: PathBuf,
        is_kept: &mut bool,
    ) -> Result<(String, Info)> {
        let bucket = self.bucket()?;
        if let Some(bucket) = bucket {
            let written = bucket.write(KEPT, scratch, draft).await;
            *is_kept = matches!(written, Err(S3Error::Kept { .. }));
            return written.map_err(|error| failed_with(chain(&error)));
        }

        let store = PathBuf::from(self.url);
        let written = edge::blocking(move || {
            // It would be created on the replica's own disk.
            if !store.is_dir() {
                return Err(failed_with(format!(
                    "the replica has no directory {}",
                    store.display()
                )));
            }
            write_one(&store.join(DIRECTORY), KEPT, draft)
        });
        let (path, info) =
            written.await.ok_or_else(|| failed_with("the backup writer thread panicked"))??;
        Ok((path.display().to_string(), info))
    }

    /// The names of all clusters' backups.
    pub async fn names(&self) -> Result<Vec<String>> {
        let bucket = self.bucket()?;
        if let Some(bucket) = bucket {
            let objects = bucket.list_where("", &|name| !name.contains('/')).await;
            let objects = objects.map_err(|error| failed_with(chain(&error)))?;
            return Ok(objects
                .iter()
                .filter_map(|(key, _)| key.rsplit('/').next())
                .map(str::to_owned)
                .collect());
        }

        let directory = Path::new(self.url).join(DIRECTORY);
        let found = edge::blocking(move || file_names(&directory)).await;
        found
            .ok_or_else(|| failed_with("the thread that lists the backups panicked"))?
            .map_err(|error| failed_with(format!("cannot list {}: {error}", self.url)))
    }

    /// Whether another lineage has backups of its state here.
    pub(super) async fn is_shared(&self, lineage: &str) -> Result<bool> {
        let names = self.names().await?;
        Ok(names.iter().filter_map(|name| Name::parse(name)).any(|name| name.lineage() != lineage))
    }

    /// The file with the newest backup of a lineage, if there is one. One in a bucket is saved in `downloads`.
    pub async fn newest(&self, lineage: &str, downloads: &Path) -> Result<Option<PathBuf>> {
        let names = self.names().await?;
        let Some(name) = newest_of(&names, lineage)? else { return Ok(None) };
        let Some(bucket) = self.bucket()? else {
            return Ok(Some(Path::new(self.url).join(DIRECTORY).join(name)));
        };
        bucket.save(name, downloads).await.map(Some).map_err(|error| failed_with(chain(&error)))
    }
}

/// The name of a scheduled backup.
struct Name<'a> {
    whole: &'a str,
    /// See [`Draft::series`]. That of a later rebuild sorts later.
    series: &'a str,
    time: &'a str,
}

impl<'a> Name<'a> {
    fn parse(whole: &'a str) -> Option<Self> {
        let (series, time) = whole.rsplit_once('-')?;
        is_scheduled(whole, series, END).then_some(Self { whole, series, time })
    }

    fn lineage(&self) -> &str {
        self.series.split_once('-').map_or(self.series, |(lineage, _)| lineage)
    }
}

/// It fails if a cluster has written after the one that was to replace it, because either may be the real one.
fn newest_of<'a>(names: &'a [String], lineage: &str) -> Result<Option<&'a str>> {
    let own = || {
        names.iter().filter_map(|name| Name::parse(name)).filter(|name| name.lineage() == lineage)
    };
    let Some(newest) = own().max_by_key(|name| name.time) else { return Ok(None) };
    let rebuilt = own().filter(|name| name.series > newest.series).max_by_key(|name| name.time);
    let Some(rebuilt) = rebuilt else { return Ok(Some(newest.whole)) };

    let detail = format!(
        "two clusters have backed up here: a rebuilt one wrote {}, and the one that it replaced later wrote {}",
        rebuilt.whole, newest.whole
    );
    Err(failed_with(detail).hint(format!(
        "move the backups of the one that you do not want out of the store's {DIRECTORY}"
    )))
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => {
            entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::schedule::file_name, *};

    #[test]
    fn a_rebuilt_cluster_has_its_own_series_and_a_restore_does_not_guess_between_two() {
        let rebuilt = "ln_a-r1700000000";
        let names = [("ln_a", 1), (rebuilt, 2), ("ln_b", 3), ("ln_a", 4)]
            .map(|(series, ms)| file_name(series, ms));
        assert!(!is_scheduled(&names[0], rebuilt, END), "REBUILD-3");
        assert!(!is_scheduled(&names[1], "ln_a", END), "REBUILD-3");

        assert_eq!(newest_of(&names[..3], "ln_a").unwrap(), Some(&*names[1]));
        assert!(newest_of(&names, "ln_a").is_err());
    }
}
