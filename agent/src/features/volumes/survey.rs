//! Finds the repositories of a store without the cluster's records. restic cannot list them, so this reads the store's
//! directory or bucket.

use std::{error::Error, fs, io, path::Path, time::Duration};

use palisade_plan::volumes::{Backup, Report, Repository, StoreAccess};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle, actions::ListObjectsV2};

use super::backup::Store;
use crate::{driver::Problem, system::blocking};

/// So many fit in the result of a command.
const PAGE_MAX: usize = 20;
const ERROR_CHARS_MAX: usize = 300;
const SIGNED_FOR: Duration = Duration::from_secs(900);

type Listed = Result<Vec<String>, Box<dyn Error + Send + Sync>>;

fn list_directory(dir: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?.into_iter();
    let directories = entries.filter(|entry| entry.path().is_dir());
    Ok(directories.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// No error contains the signed URL.
async fn list_bucket(access: &StoreAccess, url: &str) -> Listed {
    let variable = |name| access.env.iter().find(|one| one.0 == name).map(|one| one.1.clone());
    let [scheme, _, host, bucket, prefix] = Vec::from_iter(url.splitn(5, '/'))[..] else {
        return Err("its URL has no bucket".into());
    };
    let key = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
    let key = key.map(|(id, secret)| Credentials::new(id, secret));
    let region = variable("AWS_DEFAULT_REGION").unwrap_or("us-east-1".to_owned());
    let endpoint = format!("{scheme}//{host}").parse()?;
    let bucket = Bucket::new(endpoint, UrlStyle::Path, bucket.to_owned(), region)?;
    let roots = match std::env::var_os("SSL_CERT_FILE") {
        Some(file) => palisade_https::roots(&fs::read(file)?),
        None => palisade_https::system_roots(),
    };
    let client = palisade_https::outgoing(palisade_https::tls(roots)?);
    let client = client.timeout(Duration::from_secs(access.timeout_seconds)).build()?;
    let (mut names, mut action) = (Vec::new(), bucket.list_objects_v2(key.as_ref()));
    action.with_prefix(prefix);
    action.with_delimiter("/");
    let mut page = action.clone();
    loop {
        let response = client.get(page.sign(SIGNED_FOR)).send().await;
        let response = response.map_err(reqwest::Error::without_url)?;
        if !response.status().is_success() {
            let status = response.status();
            return Err(format!(
                "the server returned {status}; check the store's URL, key and --region"
            )
            .into());
        }
        let text = response.text().await.map_err(reqwest::Error::without_url)?;
        let listed = ListObjectsV2::parse_response(&text)?;
        for one in listed.common_prefixes {
            // Some servers encode the slashes.
            names.extend(one.prefix.replace("%2F", "/").rsplit('/').nth(1).map(str::to_owned));
        }
        let Some(token) = listed.next_continuation_token else { return Ok(names) };
        page = action.clone();
        page.with_continuation_token(token);
    }
}

impl Store<'_> {
    /// The directories that could be a tenant's or a volume's. `below` is empty, or ends with a slash.
    async fn list(&self, below: &str) -> Result<Vec<String>, Problem> {
        let url = format!("{}/{below}", self.access.url.trim_end_matches('/'));
        let listed = match url.strip_prefix("s3:") {
            Some(url) => list_bucket(&self.access, url).await,
            None => {
                blocking(move || list_directory(url.as_ref())).await.flatten().map_err(Into::into)
            }
        };
        let mut names = listed.map_err(|error| {
            let causes = std::iter::successors(Some(&*error as &dyn Error), |one| (*one).source());
            let why = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
            Problem::new("STORE_FAILED", format!("cannot list {}: {why}", self.access.url))
        })?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        names.retain(|name| !name.starts_with('.') && name.bytes().all(is_allowed));
        Ok(names)
    }

    async fn paths(&self) -> Result<Vec<String>, Problem> {
        let mut paths = Vec::new();
        for tenant in self.list("").await? {
            let names = self.list(&format!("{tenant}/")).await?;
            paths.extend(names.iter().map(|name| format!("{tenant}/{name}")));
        }
        paths.sort();
        Ok(paths)
    }

    async fn backups_at(&self, path: &str) -> Result<Vec<Backup>, Problem> {
        let (mut store, (directory, name)) =
            (self.clone(), path.split_once('/').unwrap_or_default());
        directory.clone_into(&mut store.access.directory);
        store.backups(name).await
    }

    pub(super) async fn survey(&self, after: &str) -> Result<Report, Problem> {
        let mut report = Report::default();
        for path in self.paths().await?.into_iter().filter(|path| **path > *after).take(PAGE_MAX) {
            let mut one = Repository::default();
            match self.backups_at(&path).await {
                Ok(all) => {
                    (one.count, one.chosen) = (all.len(), Backup::choose(&all, None).cloned())
                }
                Err(problem) => one.error = problem.message.chars().take(ERROR_CHARS_MAX).collect(),
            }
            one.path = path;
            report.repositories.push(one);
        }
        Ok(report)
    }

    pub(super) async fn try_password(&self) -> Result<(), Problem> {
        let mut ended = self.access.known.first().map_or(Ok(()), |name| {
            let why = format!(
                "{} lacks the backups of {name}; check the store's mount and URL",
                self.access.url
            );
            Err(Problem::new("STORE_FAILED", why))
        });
        for path in self.paths().await?.iter().take(PAGE_MAX) {
            match self.backups_at(path).await {
                Ok(all) if all.is_empty() => {}
                Ok(_) => return Ok(()),
                Err(problem) if problem.code == "WRONG_PASSWORD" => {
                    ended = Err(Problem::new(
                        &problem.code,
                        format!("the new password does not open {path}"),
                    ));
                }
                Err(problem) => return Err(problem),
            }
        }
        ended
    }
}
