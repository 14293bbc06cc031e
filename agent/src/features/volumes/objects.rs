//! Lists, reads, writes and deletes the files of a store without restic, in a directory or an S3 bucket.

use std::{
    error::Error,
    fs,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

use palisade_node_config::volumes::StoreAccess;
use reqwest::{RequestBuilder, StatusCode, Url};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle, actions::ListObjectsV2};

use crate::{driver::Problem, system::blocking};

const SIGNED_FOR: Duration = Duration::from_secs(900);
const RETRIES: u32 = 4;
/// It doubles with each retry.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The files of one store. Paths are relative to its URL.
///
/// An error has the kind `NotFound` for what is missing, and `PermissionDenied` for what the store refuses. None contains
/// a signed URL.
pub(super) struct Objects {
    url: String,
    /// Nothing if the store is a directory.
    s3: Option<S3>,
}

/// The names in one directory.
#[derive(Default)]
pub(super) struct Listing {
    pub directories: Vec<String>,
    pub files: Vec<String>,
}

/// The text of a new file.
#[derive(Clone, Copy)]
pub(super) struct Content {
    pub text: &'static str,
    /// In base64. A bucket with Object Lock refuses a write without it.
    pub md5: &'static str,
}

impl Objects {
    pub(super) fn open(access: &StoreAccess) -> Result<Self, Problem> {
        let mut objects = Self { url: access.url.clone(), s3: None };
        if let Some(url) = access.url.strip_prefix("s3:") {
            let s3 = S3::open(access, url).map_err(|error| objects.problem("open", &*error))?;
            objects.s3 = Some(s3);
        }
        Ok(objects)
    }

    /// Describes a failure with all its causes.
    pub(super) fn problem(&self, action: &str, error: &dyn Error) -> Problem {
        let mut message = format!("cannot {action} {}: {error}", self.url);
        let mut source = error.source();
        while let Some(cause) = source {
            message = format!("{message}: {cause}");
            source = cause.source();
        }
        Problem::new("STORE_FAILED", message)
    }

    fn on_disk(&self, path: &str) -> PathBuf {
        Path::new(&self.url).join(path)
    }

    /// `directory` is empty, or ends with a slash.
    pub(super) async fn list(&self, directory: &str) -> io::Result<Listing> {
        if let Some(s3) = &self.s3 {
            return s3.list(directory).await;
        }
        let directory = self.on_disk(directory);
        blocking(move || list_directory(&directory)).await?
    }

    pub(super) async fn write(&self, path: &str, content: Content) -> io::Result<()> {
        if let Some(s3) = &self.s3 {
            return s3.write(path, content).await;
        }
        let path = self.on_disk(path);
        blocking(move || write_file(&path, content.text)).await?
    }

    pub(super) async fn read(&self, path: &str) -> io::Result<String> {
        if let Some(s3) = &self.s3 {
            return s3.read(path).await;
        }
        let path = self.on_disk(path);
        blocking(move || fs::read_to_string(path)).await?
    }

    pub(super) async fn delete(&self, path: &str) -> io::Result<()> {
        if let Some(s3) = &self.s3 {
            return s3.delete(path).await;
        }
        let path = self.on_disk(path);
        blocking(move || fs::remove_file(path)).await?
    }
}

fn list_directory(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() {
            listing.directories.push(name);
        } else {
            listing.files.push(name);
        }
    }
    Ok(listing)
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::File::create_new(path)?;
    file.write_all(text.as_bytes())?;
    match file.sync_all() {
        // restic also accepts a file system that cannot sync.
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
        synced => synced,
    }
}

struct S3 {
    client: reqwest::Client,
    endpoint: Url,
    bucket: String,
    /// Empty, or ends with a slash.
    prefix: String,
    key: Option<Credentials>,
    /// From the store's settings, or else from the first error that names it.
    region: OnceLock<String>,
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

fn unreachable(error: reqwest::Error) -> io::Error {
    io::Error::other(error.without_url())
}

impl S3 {
    fn open(access: &StoreAccess, url: &str) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let url = format!("{}/", url.trim_end_matches('/'));
        let [scheme, _, host, bucket, prefix] = Vec::from_iter(url.splitn(5, '/'))[..] else {
            return Err("its URL has no bucket".into());
        };
        let variable = |wanted: &str| {
            access.env.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
        };
        let key = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));

        let roots = match std::env::var_os("SSL_CERT_FILE") {
            Some(file) => palisade_https::roots(&fs::read(file)?),
            None => palisade_https::system_roots(),
        };
        let client = palisade_https::outgoing(palisade_https::tls(roots)?);

        Ok(Self {
            client: client.timeout(Duration::from_secs(access.timeout_seconds)).build()?,
            endpoint: format!("{scheme}//{host}").parse()?,
            bucket: bucket.to_owned(),
            prefix: decode(prefix).ok_or("its URL has an invalid % escape")?,
            key: key.map(|(id, secret)| Credentials::new(id, secret)),
            region: variable("AWS_DEFAULT_REGION").map_or_else(OnceLock::new, OnceLock::from),
        })
    }

    /// Returns the body of the response. It calls `request` for each attempt, because the signature covers the region.
    async fn send(
        &self,
        request: &(dyn Fn(&Bucket) -> RequestBuilder + Sync),
    ) -> io::Result<String> {
        let mut retries = 0;
        loop {
            let region = self.region.get().cloned().unwrap_or("us-east-1".to_owned());
            let bucket =
                Bucket::new(self.endpoint.clone(), UrlStyle::Path, self.bucket.clone(), region);
            let bucket = bucket.map_err(io::Error::other)?;
            let response = request(&bucket).send().await.map_err(unreachable)?;

            let status = response.status();
            if status.is_success() {
                return response.text().await.map_err(unreachable);
            }
            if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
                if retries == RETRIES {
                    return Err(io::Error::other(format!(
                        "the server returned {status}; try again later"
                    )));
                }
                tokio::time::sleep(RETRY_PAUSE * 2_u32.pow(retries)).await;
                retries += 1;
                continue;
            }
            if let Some(named) = region_in(response).await
                && self.region.set(named).is_ok()
            {
                continue;
            }

            let kind = match status {
                StatusCode::NOT_FOUND => ErrorKind::NotFound,
                _ => ErrorKind::PermissionDenied,
            };
            let why =
                format!("the server returned {status}; check the store's URL, key and --region");
            return Err(io::Error::new(kind, why));
        }
    }

    async fn list(&self, directory: &str) -> io::Result<Listing> {
        let prefix = format!("{}{directory}", self.prefix);
        let mut listing = Listing::default();
        let mut token: Option<String> = None;
        loop {
            let request = |bucket: &Bucket| {
                let mut action = bucket.list_objects_v2(self.key.as_ref());
                action.with_prefix(prefix.clone());
                action.with_delimiter("/");
                if let Some(token) = token.clone() {
                    action.with_continuation_token(token);
                }
                self.client.get(action.sign(SIGNED_FOR))
            };
            let text = palisade_https::with_s3_namespace(&self.send(&request).await?);
            let page = ListObjectsV2::parse_response(&text).map_err(io::Error::other)?;

            listing
                .directories
                .extend(page.common_prefixes.iter().map(|found| base_name(&found.prefix)));
            listing.files.extend(page.contents.iter().map(|found| base_name(&found.key)));
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(listing);
            }
        }
    }

    async fn write(&self, path: &str, content: Content) -> io::Result<()> {
        let object = format!("{}{path}", self.prefix);
        let request = |bucket: &Bucket| {
            let mut action = bucket.put_object(self.key.as_ref(), &object);
            action.headers_mut().insert("content-md5", content.md5);
            self.client
                .put(action.sign(SIGNED_FOR))
                .header("content-md5", content.md5)
                .body(content.text)
        };
        self.send(&request).await.map(drop)
    }

    async fn read(&self, path: &str) -> io::Result<String> {
        let object = format!("{}{path}", self.prefix);
        let request = |bucket: &Bucket| {
            self.client.get(bucket.get_object(self.key.as_ref(), &object).sign(SIGNED_FOR))
        };
        self.send(&request).await
    }

    async fn delete(&self, path: &str) -> io::Result<()> {
        let object = format!("{}{path}", self.prefix);
        let request = |bucket: &Bucket| {
            self.client.delete(bucket.delete_object(self.key.as_ref(), &object).sign(SIGNED_FOR))
        };
        self.send(&request).await.map(drop)
    }
}

fn base_name(key: &str) -> String {
    // Some servers encode the slashes.
    let key = key.replace("%2F", "/");
    key.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
pub(super) mod tests {
    use std::{
        io::{BufRead, BufReader, Read},
        thread::JoinHandle,
    };

    use super::*;

    pub const LISTED: &str = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                              <Contents><Key>a b/4f1c9a2e77</Key></Contents>\
                              <CommonPrefixes><Prefix>a b/lab/</Prefix></CommonPrefixes></ListBucketResult>";

    /// A store on loopback that sends these responses in turn. Its thread returns the head of each request.
    pub fn bucket(responses: Vec<(u16, &'static str)>) -> (StoreAccess, JoinHandle<Vec<String>>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut access = StoreAccess::default();
        access.url = format!("s3:http://{}/bucket/a%20b", listener.local_addr().unwrap());
        access.timeout_seconds = 60;
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            access.env.push((name.to_owned(), "key".to_owned()));
        }

        let server = std::thread::spawn(move || {
            let mut requests = Vec::new();
            for (status, body) in responses {
                let mut stream = BufReader::new(listener.accept().unwrap().0);
                let lines = (&mut stream).lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
                let mut sent = vec![0; length.unwrap_or("0").parse().unwrap()];
                stream.read_exact(&mut sent).unwrap();

                let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}");
                stream.get_mut().write_all(response.as_bytes()).unwrap();
                requests.push(head.join("\n"));
            }
            requests
        });
        (access, server)
    }

    #[tokio::test]
    async fn a_bucket_at_google_is_listed() {
        let listed = "<?xml version='1.0' encoding='UTF-8'?>\
                      <ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'><Name>bucket</Name>\
                      <Contents><Key>a b/config</Key><Generation>1</Generation></Contents></ListBucketResult>";
        let (access, _server) = bucket(vec![(200, listed)]);
        assert_eq!(Objects::open(&access).unwrap().list("").await.unwrap().files, ["config"]);
    }

    #[tokio::test]
    async fn a_listing_retries_learns_the_region_and_decodes_the_prefix() {
        let (access, server) =
            bucket(vec![(503, ""), (400, "<Error><Region>eu-1</Region></Error>"), (200, LISTED)]);
        let listing = Objects::open(&access).unwrap().list("").await.unwrap();
        assert_eq!(listing.directories, ["lab"]);
        assert_eq!(listing.files, ["4f1c9a2e77"]);

        let last = server.join().unwrap().pop().unwrap();
        assert!(last.contains("eu-1") && last.contains("prefix=a%20b%2F"), "{last}");
    }
}
