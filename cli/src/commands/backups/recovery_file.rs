//! The recovery file: where a cluster's backups are, and the keys that open them.

use std::{fs, io, path::Path};

use palisade_client::edge;
use palisade_files::Writer;
use serde::{Deserialize, Serialize};

use crate::output::{Failure, Outcome};

/// The providers whose host names, `s3.REGION.DOMAIN`, have the region that a signature needs.
const REGIONAL_DOMAINS: [&str; 3] = ["amazonaws.com", "backblazeb2.com", "wasabisys.com"];

/// All that a restore on new machines needs. It holds secrets, and so has no `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryFile {
    /// The cluster's lineage.
    pub lineage: String,
    /// The store's URL.
    pub url: String,
    /// Its S3 region.
    pub region: Option<String>,
    /// The id of its S3 access key.
    pub access_key_id: Option<String>,
    /// That key's secret.
    pub secret_access_key: Option<String>,
    /// The key of the backups of the cluster's state, in hexadecimal.
    pub state_key: String,
    /// restic's password, unless the store had one before. The cluster's state has it in either case.
    pub password: Option<String>,
}

pub(super) fn random_key() -> String {
    hex::encode(edge::random_bytes::<32>())
}

/// The host of a bucket's URL, or nothing for a directory.
fn host_of(url: &str) -> Outcome<Option<&str>> {
    if url.starts_with('/') && url.split('/').all(|part| part != "..") {
        return Ok(None);
    }
    let rest = url.strip_prefix("s3:https://").or(url.strip_prefix("s3:http://"));
    let mut parts = rest.unwrap_or_default().split('/');
    let (host, bucket) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    if host.is_empty() || bucket.is_empty() || url.contains(['@', '?', '#', ' ']) {
        return Err(Failure::usage(
            "the URL for backups must be s3:https://HOST/BUCKET/PREFIX without credentials, or an absolute path",
        ));
    }
    Ok(Some(host))
}

fn region_of(host: &str) -> Option<String> {
    let (region, domain) = host.strip_prefix("s3.")?.split_once('.')?;
    REGIONAL_DOMAINS.contains(&domain).then(|| region.to_owned())
}

impl RecoveryFile {
    /// Reads one.
    ///
    /// # Errors
    /// The file cannot be read, or is no recovery file.
    pub fn read(path: &Path) -> Outcome<Self> {
        let bytes = fs::read(path)
            .map_err(|error| Failure::caused(format!("cannot read {}", path.display()), &error))?;
        // The parser's message could quote a secret.
        serde_json::from_slice(&bytes).map_err(|error| {
            Failure::usage(format!(
                "{} is not a valid recovery file: see line {}",
                path.display(),
                error.line()
            ))
        })
    }

    /// The same with the access key in `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, if that is another permanent key.
    /// It is for a store that refuses the file's own key, which may have been rotated since.
    #[must_use]
    pub fn with_key_from_environment(&self) -> Option<Self> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let mut other = self.clone();
        other.point_at(&self.url, &variable).ok()?;
        other.region.clone_from(&self.region);
        (other != *self).then_some(other)
    }

    /// Takes a store's URL, and its credentials from the environment. Without those it keeps its own for the same host.
    pub(super) fn point_at(
        &mut self,
        url: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Outcome {
        let host = host_of(url)?;
        if host_of(&self.url).ok() != Some(host) {
            self.region = None;
            self.access_key_id = None;
            self.secret_access_key = None;
        }
        url.clone_into(&mut self.url);
        let Some(host) = host else { return Ok(()) };

        if let Some(id) = variable("AWS_ACCESS_KEY_ID") {
            if variable("AWS_SESSION_TOKEN").is_some() {
                return Err(Failure::usage(
                    "AWS_SESSION_TOKEN is set, so the access key would expire",
                )
                .hint("create a permanent access key for the bucket"));
            }
            self.access_key_id = Some(id);
            self.secret_access_key = variable("AWS_SECRET_ACCESS_KEY");
        }
        if self.secret_access_key.is_none() {
            return Err(Failure::usage(format!("there is no access key for {url}"))
                .hint("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        }
        let named = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        self.region = region_of(host).or(named).or(self.region.take());
        Ok(())
    }

    /// Writes it with mode 0600. It replaces only a file with the same key.
    pub(super) fn save(&self, path: &Path) -> Outcome {
        let replaces = Self::read(path).is_ok_and(|saved| saved.state_key == self.state_key);
        self.write(path, replaces)
            .map_err(|error| Failure::caused(format!("cannot write {}", path.display()), &error))
    }

    fn write(&self, path: &Path, replaces: bool) -> io::Result<()> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let text = format!("{}\n", serde_json::to_string_pretty(self)?);
        let writer = Writer::new(0o600).hidden();
        let writer = if replaces { writer } else { writer.keep_existing() };
        writer.write(path, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn it_is_private_and_never_replaced_by_one_with_another_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("recovery.json");
        let mut file = RecoveryFile { state_key: random_key(), ..RecoveryFile::default() };
        file.save(&path).unwrap();
        file.url = "/moved".to_owned();
        file.save(&path).unwrap();

        assert!(RecoveryFile { state_key: random_key(), ..file.clone() }.save(&path).is_err());
        assert!(RecoveryFile::read(&path).unwrap() == file);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_bucket_needs_a_permanent_key_which_is_kept_only_for_its_host() {
        let url = "s3:https://s3.eu-west-1.amazonaws.com/kept";
        let key = |name: &str| name.contains("ACCESS_KEY").then(|| "key".to_owned());
        let mut file = RecoveryFile::default();
        for invalid in ["s3://kept", "s3:https://host", "s3:https://a:b@host/kept", "kept", "/a/.."]
        {
            assert!(file.point_at(invalid, &key).is_err(), "{invalid}");
        }
        assert!(file.point_at(url, &|_| None).is_err());
        assert!(file.point_at(url, &|_| Some("temporary".to_owned())).is_err());

        file.point_at(url, &key).unwrap();
        file.point_at(url, &|_| None).unwrap();
        assert_eq!(file.region.as_deref(), Some("eu-west-1"));
        assert!(file.point_at("s3:https://s3.example.com/kept", &|_| None).is_err());
    }
}
