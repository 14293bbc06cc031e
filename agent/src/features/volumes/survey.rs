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
const RETRIES: u32 = 4;
/// It doubles with each retry.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

type Listed = Result<Vec<String>, Box<dyn Error + Send + Sync>>;

fn list_directory(dir: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?.into_iter();
    let directories = entries.filter(|entry| entry.path().is_dir());
    Ok(directories.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Decodes `%XX`, as restic does in a store's URL.
fn decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

/// The bucket's region, if an error names it.
async fn region_in(response: reqwest::Response) -> Option<String> {
    if let Some(header) = response.headers().get("x-amz-bucket-region") {
        return header.to_str().ok().map(str::to_owned);
    }
    let text = response.text().await.ok()?;
    Some(text.split_once("<Region>")?.1.split_once('<')?.0.to_owned())
}

/// No error contains the signed URL.
async fn list_bucket(access: &StoreAccess, url: &str) -> Listed {
    let variable = |name| access.env.iter().find(|one| one.0 == name).map(|one| one.1.clone());
    let [scheme, _, host, bucket, prefix] = Vec::from_iter(url.splitn(5, '/'))[..] else {
        return Err("its URL has no bucket".into());
    };
    let key = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
    let key = key.map(|(id, secret)| Credentials::new(id, secret));
    let mut region = variable("AWS_DEFAULT_REGION");
    let endpoint: reqwest::Url = format!("{scheme}//{host}").parse()?;
    let prefix = decode(prefix).ok_or("its URL has an invalid % escape")?;
    let roots = match std::env::var_os("SSL_CERT_FILE") {
        Some(file) => palisade_https::roots(&fs::read(file)?),
        None => palisade_https::system_roots(),
    };
    let client = palisade_https::outgoing(palisade_https::tls(roots)?);
    let client = client.timeout(Duration::from_secs(access.timeout_seconds)).build()?;
    let (mut names, mut token, mut retries) = (Vec::new(), None::<String>, 0);
    loop {
        let signed_for = region.clone().unwrap_or("us-east-1".to_owned());
        let bucket = Bucket::new(endpoint.clone(), UrlStyle::Path, bucket.to_owned(), signed_for)?;
        let mut page = bucket.list_objects_v2(key.as_ref());
        page.with_prefix(prefix.as_str());
        page.with_delimiter("/");
        if let Some(token) = token.clone() {
            page.with_continuation_token(token);
        }
        let response = client.get(page.sign(SIGNED_FOR)).send().await;
        let response = response.map_err(reqwest::Error::without_url)?;
        let status = response.status();
        if status.is_server_error() || status == reqwest::StatusCode::TOO_MANY_REQUESTS {
            if retries == RETRIES {
                return Err(format!("the server returned {status}; try again later").into());
            }
            tokio::time::sleep(RETRY_PAUSE * 2_u32.pow(retries)).await;
            retries += 1;
            continue;
        }
        if !status.is_success() {
            if region.is_none()
                && let Some(named) = region_in(response).await
            {
                region = Some(named);
                continue;
            }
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
        token = listed.next_continuation_token;
        if token.is_none() {
            return Ok(names);
        }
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

    /// The repositories whose paths sort after `after`.
    async fn paths(&self, after: &str) -> Result<Vec<String>, Problem> {
        let mut paths = Vec::new();
        // `~` sorts after every name.
        for tenant in self.list("").await?.into_iter().filter(|one| *format!("{one}/~") > *after) {
            let names = self.list(&format!("{tenant}/")).await?;
            paths.extend(names.iter().map(|name| format!("{tenant}/{name}")));
        }
        paths.retain(|path| **path > *after);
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
        for path in self.paths(after).await?.into_iter().take(PAGE_MAX) {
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
        let mut closed = Vec::new();
        for path in self.paths("").await? {
            match self.backups_at(&path).await {
                Ok(all) if all.is_empty() => {}
                Ok(_) => ended = Ok(()),
                Err(problem) if problem.code == "WRONG_PASSWORD" => closed.push(path),
                Err(problem) => return Err(problem),
            }
            if closed.len() == PAGE_MAX {
                break;
            }
        }
        if closed.is_empty() {
            return ended;
        }
        let why = format!("the new password does not open {}", closed.join(", "));
        Err(Problem::new("WRONG_PASSWORD", why))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

    use super::*;

    #[tokio::test]
    async fn a_listing_retries_learns_the_region_and_decodes_the_prefix() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/bucket/a%20b/", listener.local_addr().unwrap());
        let listed = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                      <CommonPrefixes><Prefix>a b/lab/</Prefix></CommonPrefixes></ListBucketResult>";
        let responses = [(503, ""), (400, "<Error><Region>eu-1</Region></Error>"), (200, listed)];
        let server = std::thread::spawn(move || {
            responses.map(|(status, body)| {
                let mut stream = listener.accept().unwrap().0;
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let request: String = lines.take_while(|line| !line.is_empty()).collect();
                write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}").unwrap();
                request
            })
        });
        let mut access = StoreAccess::default();
        access.timeout_seconds = 60;
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            access.env.push((name.to_owned(), "key".to_owned()));
        }
        assert_eq!(list_bucket(&access, &url).await.unwrap(), ["lab"]);
        let [_, _, last] = server.join().unwrap();
        assert!(last.contains("eu-1") && last.contains("prefix=a%20b%2F"), "{last}");
    }
}
