use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    sync::{Arc, Mutex, PoisonError},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use palisade_raft::backup::{BackupHead, BackupKey, BackupReader, Encryption};
use palisade_s3::Error;
use palisade_state::{Store as _, Table, Tx, View, command::FORMAT, memory::MemoryStore};
use sha2::{Digest, Sha256};

use super::*;

const SECRET: &str = "sEcReT/of+the/bucket";
const PAGE: usize = 2;

/// What goes wrong at the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trouble {
    Nothing,
    /// The connection ends in the middle of a body.
    Cut,
    /// It reports success but stores only half.
    Half,
    /// It takes an upload at 10 MiB a second, and keeps nothing.
    Slow,
    /// It reads an upload and never responds.
    Silent,
    /// It refuses the second part of a multipart upload.
    SecondPart,
    /// It fails to complete a multipart upload, with status 200.
    Completion,
    /// It refuses every other request of a multipart upload: with 429, or at its completion with status 200.
    Busy,
    /// It refuses to list objects.
    Unlisted,
}

/// A small S3 server, which shares no code with the client.
struct Server {
    addr: SocketAddr,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The parts of each open multipart upload, by object.
    uploads: Mutex<BTreeMap<String, Vec<Vec<u8>>>>,
    trouble: Mutex<Trouble>,
    was_busy: Mutex<bool>,
}

fn held<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn hmac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let pad = |with: u8| {
        let mut block = [with; 64];
        block.iter_mut().zip(key).for_each(|(byte, key)| *byte ^= key);
        block
    };
    let inner = Sha256::new().chain_update(pad(0x36)).chain_update(message).finalize();
    Sha256::new().chain_update(pad(0x5c)).chain_update(inner).finalize().into()
}

fn decoded(text: &str) -> String {
    let (mut out, mut bytes) = (vec![], text.bytes());
    while let Some(byte) = bytes.next() {
        if byte == b'%' {
            let digits = [bytes.next().unwrap(), bytes.next().unwrap()];
            out.push(u8::from_str_radix(std::str::from_utf8(&digits).unwrap(), 16).unwrap());
        } else {
            out.push(byte);
        }
    }
    String::from_utf8(out).unwrap()
}

fn encoded(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    text.bytes()
        .map(
            |byte| {
                if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }
            },
        )
        .collect()
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
}

impl Request {
    fn read(reader: &mut impl BufRead) -> Option<Self> {
        let mut line = String::new();
        reader.read_line(&mut line).ok().filter(|read| *read > 0)?;
        let mut words = line.split_whitespace();
        let (method, target) = (words.next()?.to_owned(), words.next()?.to_owned());
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decoded(name), decoded(value))
        };
        let query = query.split('&').filter(|pair| !pair.is_empty()).map(pair).collect();
        let mut headers = BTreeMap::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok()?;
            let Some((name, value)) = line.trim_end().split_once(':') else { break };
            headers.insert(name.to_lowercase(), value.trim().to_owned());
        }
        Some(Self { method, path: path.to_owned(), query, headers })
    }

    /// Verifies the query's AWS Signature Version 4.
    fn is_signed(&self) -> bool {
        let of = |name: &str| self.query.get(name).cloned().unwrap_or_default();
        let query: Vec<String> = self
            .query
            .iter()
            .filter(|(name, _)| *name != "X-Amz-Signature")
            .map(|(name, value)| format!("{}={}", encoded(name), encoded(value)))
            .collect();
        let signed = of("X-Amz-SignedHeaders");
        let header =
            |name: &str| format!("{name}:{}\n", self.headers.get(name).map_or("", String::as_str));
        let headers: String = signed.split(';').map(header).collect();
        let canonical = format!(
            "{}\n{}\n{}\n{headers}\n{signed}\nUNSIGNED-PAYLOAD",
            self.method,
            self.path,
            query.join("&")
        );
        let credential = of("X-Amz-Credential");
        let Some(scope) = credential.strip_prefix("the-key/") else { return false };
        let digest = hex::encode(Sha256::digest(canonical));
        let text = format!("AWS4-HMAC-SHA256\n{}\n{scope}\n{digest}", of("X-Amz-Date"));
        let first = format!("AWS4{SECRET}").into_bytes();
        let key = scope.split('/').fold(first, |key, part| hmac(&key, part.as_bytes()).to_vec());
        of("X-Amz-Signature") == hex::encode(hmac(&key, text.as_bytes()))
    }
}

impl Server {
    fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Arc::new(Self {
            addr: listener.local_addr().unwrap(),
            objects: Mutex::default(),
            uploads: Mutex::default(),
            trouble: Mutex::new(Trouble::Nothing),
            was_busy: Mutex::default(),
        });
        let serving = server.clone();
        edge::thread(move || {
            for connection in listener.incoming().flatten() {
                let server = serving.clone();
                edge::thread(move || server.serve(connection));
            }
        });
        server
    }

    fn serve(&self, mut connection: TcpStream) {
        let mut reader = BufReader::new(connection.try_clone().unwrap());
        while let Some(request) = Request::read(&mut reader) {
            let length = request.headers.get("content-length").map_or("0", String::as_str);
            let mut body = vec![0; length.parse().unwrap()];
            if request.method == "PUT" && *held(&self.trouble) == Trouble::Cut {
                let half = body.len() / 2;
                reader.read_exact(&mut body[..half]).unwrap();
                return;
            }
            let trouble = *held(&self.trouble);
            if trouble == Trouble::Silent {
                let _closed = io::copy(&mut reader, &mut io::sink());
                return;
            }
            if trouble == Trouble::Slow {
                for piece in body.chunks_mut(1 << 20) {
                    edge::pause(Duration::from_millis(100));
                    reader.read_exact(piece).unwrap();
                }
                connection.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
                return;
            }
            if reader.read_exact(&mut body).is_err() {
                return;
            }
            let (status, text) = self.answer(&request, body);
            let (part, length) =
                (request.query.get("partNumber").map_or("", String::as_str), text.len());
            let answer = format!(
                "HTTP/1.1 {status}\r\nETag: \"tag{part}\"\r\nContent-Length: {length}\r\n\r\n{text}"
            );
            if connection.write_all(answer.as_bytes()).is_err() {
                return;
            }
        }
    }

    fn answer(&self, request: &Request, mut body: Vec<u8>) -> (&'static str, String) {
        let error = |code: &str| {
            let quoted = request.query.get("X-Amz-Credential").cloned().unwrap_or_default();
            format!("<Error><Code>{code}</Code><Message>you sent {quoted}</Message></Error>")
        };
        if !request.is_signed() {
            return ("403 Forbidden", error("SignatureDoesNotMatch"));
        }
        let path = decoded(&request.path);
        let Some(key) = path.strip_prefix("/kept") else {
            return ("404 Not Found", error("NoSuchBucket"));
        };
        let key = key.trim_start_matches('/').to_owned();
        // As Cloudflare R2 does for parts.
        if request.headers.keys().any(|name| name.starts_with("x-amz-checksum")) {
            return ("501 Not Implemented", error("NotImplemented"));
        }
        let sum = STANDARD.encode(<md5::Md5 as md5::Digest>::digest(&body).as_slice());
        if request.method == "PUT" && request.headers.get("content-md5") != Some(&sum) {
            return ("400 Bad Request", error("BadDigest"));
        }
        if request.query.contains_key("uploads") || request.query.contains_key("uploadId") {
            return self.multipart(request, key, body);
        }
        let mut objects = held(&self.objects);
        match request.method.as_str() {
            "PUT" => {
                if *held(&self.trouble) == Trouble::Half {
                    body.truncate(body.len() / 2);
                }
                objects.insert(key, body);
                ("200 OK", String::new())
            }
            "DELETE" => {
                objects.remove(&key);
                ("204 No Content", String::new())
            }
            _ if *held(&self.trouble) == Trouble::Unlisted => {
                ("403 Forbidden", error("AccessDenied"))
            }
            _ if !key.is_empty() => ("200 OK", String::from_utf8(objects[&key].clone()).unwrap()),
            _ => ("200 OK", listing(&objects, &request.query)),
        }
    }

    fn multipart(&self, request: &Request, key: String, body: Vec<u8>) -> (&'static str, String) {
        let error = "<Error><Code>InternalError</Code></Error>".to_owned();
        let (mut uploads, trouble) = (held(&self.uploads), *held(&self.trouble));
        let mut was_busy = held(&self.was_busy);
        *was_busy = trouble == Trouble::Busy && !*was_busy;
        match request.method.as_str() {
            "POST" if *was_busy && request.query.contains_key("uploadId") => {
                return ("200 OK", error);
            }
            _ if *was_busy => return ("429 Too Many Requests", String::new()),
            "POST" if request.query.contains_key("uploads") => {
                uploads.insert(key, vec![]);
                let text = "<InitiateMultipartUploadResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                            <UploadId>1</UploadId></InitiateMultipartUploadResult>";
                return ("200 OK", text.to_owned());
            }
            "PUT" if trouble == Trouble::SecondPart && request.query["partNumber"] == "2" => {
                return ("500 Internal Server Error", error);
            }
            "PUT" => uploads.get_mut(&key).unwrap().push(body),
            "POST" if trouble == Trouble::Completion => return ("200 OK", error),
            "POST" => {
                let (parts, text) =
                    (uploads.remove(&key).unwrap(), String::from_utf8(body).unwrap());
                assert!(parts.len() > 1);
                for number in 1..=parts.len() {
                    let listed =
                        format!("{number}</PartNumber><ETag>\"tag{number}\"</ETag></Part>");
                    assert!(text.contains(&listed), "{text}");
                }
                held(&self.objects).insert(key, parts.concat());
            }
            _ => drop(uploads.remove(&key)),
        }
        ("200 OK", String::new())
    }
}

fn listing(objects: &BTreeMap<String, Vec<u8>>, query: &BTreeMap<String, String>) -> String {
    let of = |name: &str| query.get(name).cloned().unwrap_or_default();
    let (prefix, after) = (of("prefix"), of("continuation-token"));
    let rest: Vec<_> = objects
        .iter()
        .filter(|(key, _)| key.starts_with(&prefix) && **key > after)
        .take(PAGE + 1)
        .collect();
    let content = |(key, body): &(&String, &Vec<u8>)| {
        let (key, size) = (encoded(key), body.len());
        format!("<Contents><Key>{key}</Key><Size>{size}</Size></Contents>")
    };
    let page: String = rest.iter().take(PAGE).map(content).collect();
    let more = match rest.len() > PAGE {
        true => format!(
            "<IsTruncated>true</IsTruncated><NextContinuationToken>{}</NextContinuationToken>",
            rest[PAGE - 1].0
        ),
        false => "<IsTruncated>false</IsTruncated>".to_owned(),
    };
    // The first page has Google's namespace, and the others Amazon's.
    let space = if after.is_empty() {
        "http://doc.s3.amazonaws.com/2006-03-01"
    } else {
        "http://s3.amazonaws.com/doc/2006-03-01/"
    };
    format!(
        "<ListBucketResult xmlns=\"{space}\">{page}{more}<EncodingType>url</EncodingType></ListBucketResult>"
    )
}

struct World {
    home: tempfile::TempDir,
    server: Arc<Server>,
    config: S3Config,
}

impl World {
    fn new() -> Self {
        let (home, server) = (tempfile::tempdir().unwrap(), Server::start());
        let file = home.path().join("s3.toml");
        let config = S3Config {
            endpoint: format!("http://{}", server.addr),
            bucket: "kept".into(),
            region: "eu-1".into(),
            prefix: "prod/".into(),
            credentials_file: Some(file),
            ca_file: None,
        };
        let world = Self { home, server, config };
        world.credentials(SECRET, 0o600);
        world
    }

    fn credentials(&self, secret: &str, mode: u32) {
        let text = format!("accessKeyId = \"the-key\"\nsecretAccessKey = \"{secret}\"\n");
        let file = self.config.credentials_file.clone().unwrap();
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn scratch(&self) -> PathBuf {
        self.home.path().join("scratch.backup")
    }

    async fn write_to(&self, config: &S3Config, created_ms: u64) -> Result<(String, Info)> {
        let done = write_one(config, 2, self.scratch(), draft(created_ms, view())).await;
        assert!(!self.scratch().exists(), "nothing is left here");
        done
    }

    async fn write(&self, created_ms: u64) -> Result<(String, Info)> {
        self.write_to(&self.config, created_ms).await
    }

    fn keys(&self) -> Vec<String> {
        held(&self.server.objects).keys().cloned().collect()
    }

    /// A failure's message, which must contain no secret.
    #[track_caller]
    fn said(failed: Result<(String, Info)>) -> String {
        let text = palisade_client::chain(&failed.unwrap_err());
        for secret in [SECRET, "the-key", "X-Amz", "Signature="] {
            assert!(!text.contains(secret), "S3-1: {text}");
        }
        text
    }
}

fn view() -> View {
    MemoryStore::default().view()
}

/// A state of about this many MiB.
pub(crate) fn large_view(mib: u64) -> View {
    static ROWS: Table<u64, String> = Table::new("rows", &[]);
    let store = MemoryStore::default();
    for row in 0..mib * 4 {
        let mut tx = Tx::new(store.view());
        tx.put(&ROWS, &row, &"x".repeat(256 << 10)).unwrap();
        let outcome = futures::executor::block_on(store.propose(tx.build().unwrap().into()));
        assert!(outcome.unwrap().is_applied());
    }
    store.view()
}

pub(super) fn key() -> BackupKey {
    BackupKey::new([7; 32])
}

pub(crate) fn draft(created_ms: u64, view: View) -> Draft {
    Draft { head: head(created_ms), view, encryption: Encryption::new(key(), edge::random_bytes()) }
}

fn head(created_ms: u64) -> BackupHead {
    let view = view();
    let formation = view.formation().unwrap();
    let lineage = formation.lineage.clone();
    BackupHead {
        cluster: formation.cluster.clone(),
        ca_key: key().seal(&lineage, "key", [1; 12]).unwrap(),
        secret_keys: vec![],
        next_ca: vec![],
        lineage,
        epoch: formation.epoch,
        term: 0,
        index: 0,
        revision: 0,
        created_ms,
        palisade: "0".into(),
        entry_format: FORMAT,
        tables: Default::default(),
        members: vec![],
        ca_pem: "ca".into(),
    }
}

#[tokio::test]
async fn backups_are_uploaded_and_only_the_newest_of_this_lineage_are_kept() {
    let world = World::new();
    let lineage = head(0).lineage;
    let others = ["prod/precious", "prod/other-20260101T000000000Z.backup", "elsewhere"];
    for other in others {
        held(&world.server.objects).insert(other.to_owned(), b"x".to_vec());
    }
    for created_ms in [1_700_000_000_000, 1_700_000_001_000, 1_700_000_002_000, 1_700_000_003_000] {
        let (file, info) = world.write(created_ms).await.unwrap();
        assert_eq!(file, format!("s3://kept/prod/{}", file_name(&lineage, created_ms)));
        assert_eq!(info.head.created_ms, created_ms);
    }
    let keys = world.keys();
    let ours: Vec<_> = keys.iter().filter(|key| key.contains(&lineage)).cloned().collect();
    let name = |ms| format!("prod/{}", file_name(&lineage, ms));
    assert_eq!(ours, [name(1_700_000_002_000), name(1_700_000_003_000)], "SCHED-1");
    assert!(others.iter().all(|other| keys.contains(&(*other).to_owned())), "{keys:?}");
    let got = world.home.path().join("got.backup");
    fs::write(&got, &held(&world.server.objects)[&ours[1]]).unwrap();
    assert_eq!(BackupReader::open(&got).unwrap().info().head.lineage, lineage);
}

#[tokio::test]
async fn a_backup_from_a_clock_that_was_ahead_displaces_no_newer_one() {
    let world = World::new();
    for created_ms in [1_800_000_000_000, 1_700_000_000_000, 1_700_000_001_000] {
        world.write(created_ms).await.unwrap();
    }
    assert_eq!(world.keys().len(), 3);
}

#[tokio::test]
async fn every_failure_is_reported_and_leaves_no_partial_backup() {
    let world = World::new();
    let good = world.write(1_700_000_000_000).await.unwrap().0;
    let kept = world.keys();
    assert_eq!(kept.len(), 1, "{good}");

    world.credentials("wrong", 0o600);
    let said = World::said(world.write(1_700_000_001_000).await);
    assert!(said.contains("403 SignatureDoesNotMatch") && said.contains("put an object"), "{said}");
    world.credentials(SECRET, 0o600);

    let no_bucket = S3Config { bucket: "missing".into(), ..world.config.clone() };
    let said = World::said(world.write_to(&no_bucket, 1_700_000_001_000).await);
    assert!(said.contains("404 NoSuchBucket") && said.contains("bucket missing"), "{said}");

    let nobody = format!("http://{}", palisade_test_support::address());
    let nobody = S3Config { endpoint: nobody, ..world.config.clone() };
    let said = World::said(world.write_to(&nobody, 1_700_000_001_000).await);
    assert!(said.to_lowercase().contains("refused"), "{said}");

    for (trouble, word) in
        [(Trouble::Cut, "cannot put an object"), (Trouble::Half, "the server lists")]
    {
        *held(&world.server.trouble) = trouble;
        let said = World::said(world.write(1_700_000_001_000).await);
        assert!(said.contains(word), "{said}");
        assert_eq!(world.keys(), kept, "S3-2: the good one stays, and no other comes");
    }
    *held(&world.server.trouble) = Trouble::Nothing;
    world.write(1_700_000_001_000).await.unwrap();
    assert_eq!(world.keys().len(), 2);
}

#[tokio::test]
async fn exposed_credentials_are_refused_and_secrets_are_never_shown() {
    let world = World::new();
    world.credentials(SECRET, 0o644);
    let said = World::said(world.write(1_700_000_000_000).await);
    assert!(said.contains("mode 0644"), "{said}");
    world.credentials(&format!("{SECRET}\" = \""), 0o600);
    let said = World::said(world.write(1_700_000_000_000).await);
    assert!(said.contains("s3.toml must contain the strings accessKeyId"), "{said}");
    world.credentials(SECRET, 0o600);
    for endpoint in ["ftp://x", "no url", &format!("http://me:{}@x", "sEcReT")] {
        let bad = S3Config { endpoint: endpoint.to_owned(), ..world.config.clone() };
        let said = World::said(world.write_to(&bad, 1_700_000_000_000).await);
        assert!(said.contains("the endpoint in [backup.s3]") && !said.contains("sEcReT"), "{said}");
    }
    assert_eq!(world.keys(), Vec::<String>::new());
}

#[tokio::test]
async fn a_backup_larger_than_a_part_is_uploaded_in_parts_and_a_failed_upload_is_aborted() {
    let world = World::new();
    let mut store = Store::open(&world.config).unwrap();
    store.client.part_bytes = 400 << 10;
    store.client.retry_pauses = &[Duration::ZERO];
    let write = |created_ms| store.write(1, world.scratch(), draft(created_ms, large_view(1)));
    *held(&world.server.trouble) = Trouble::Busy;
    write(1_000).await.unwrap();
    let (kept, copy) = (world.keys(), world.home.path().join("copy"));
    fs::write(&copy, &held(&world.server.objects)[&kept[0]]).unwrap();
    let mut reader = BackupReader::open(&copy).unwrap();
    reader.unlock(&key(), Path::new("key")).unwrap();
    assert!(reader.is_encrypted() && reader.load().is_ok());
    for (trouble, op) in [(Trouble::SecondPart, "upload a part"), (Trouble::Completion, "complete")]
    {
        *held(&world.server.trouble) = trouble;
        let error = World::said(write(2_000).await);
        assert!(error.contains(op) && error.contains("InternalError"), "{error}");
        assert!(held(&world.server.uploads).is_empty(), "the upload was aborted");
        assert_eq!(world.keys(), kept, "SCHED-1");
    }
}

#[tokio::test]
async fn the_newest_backup_of_a_lineage_is_downloaded_from_a_stores_url() {
    let world = World::new();
    for (lineage, created_ms, text) in
        [("ln_a", 1, "old"), ("ln_a", 2, "new"), ("ln_b", 3, "other")]
    {
        let object = format!("prod/_state/{}", file_name(lineage, created_ms));
        held(&world.server.objects).insert(object, text.into());
    }
    let location = crate::location::Location {
        url: &format!("s3:{}/kept/prod/", world.config.endpoint),
        region: "",
        access_key_id: "the-key",
        secret_access_key: SECRET,
    };

    let file = location.newest("ln_a", world.home.path()).await.unwrap().unwrap();
    assert_eq!(fs::read_to_string(file).unwrap(), "new");
    assert_eq!(location.newest("ln_c", world.home.path()).await.unwrap(), None);
}

#[test]
fn parts_stay_within_the_limits_of_s3() {
    let size = |text: &str| part_size(Some(text.into())).ok();
    assert!(size("").unwrap() < 5_000_000_000);
    assert_eq!(["5MiB", "4MiB", "6GiB", "large"].map(size), [Some(5 << 20), None, None, None]);
}

async fn upload(trouble: Trouble, bytes: u64, silence: Duration) -> std::result::Result<(), Error> {
    let world = World::new();
    *held(&world.server.trouble) = trouble;
    fs::File::create(world.scratch()).unwrap().set_len(bytes).unwrap();
    let mut client = Store::open(&world.config).unwrap().client;
    client.silence = silence;
    client.upload("object", &world.scratch(), bytes).await
}

#[tokio::test]
async fn an_upload_may_outlast_the_silence_limit_while_it_makes_progress() {
    upload(Trouble::Slow, 50 << 20, Duration::from_secs(4)).await.unwrap();
}

#[tokio::test]
async fn an_upload_without_progress_is_given_up() {
    let silence = Duration::from_millis(50);
    let error = upload(Trouble::Silent, 1, silence).await.unwrap_err();
    assert!(matches!(error, Error::Slow { limit, .. } if limit == silence), "{error}");
}

#[tokio::test]
async fn an_upload_that_cannot_be_checked_is_kept_and_displaces_nothing() {
    let world = World::new();
    *held(&world.server.trouble) = Trouble::Unlisted;
    for created_ms in [1_000, 2_000, 3_000] {
        assert!(World::said(world.write(created_ms).await).contains("403 AccessDenied"));
    }
    assert_eq!(world.keys().len(), 3);
}
