//! Backups to a real S3 server, SeaweedFS. The nightly run has these tests, because the server starts slowly.

use std::{
    io::Write,
    os::unix::fs::{FileExt, PermissionsExt},
    process::{Child, Command, Stdio},
};

use palisade_raft::backup::BackupReader;
use palisade_state::{Machine, snapshot::hash};
use reqwest::{Method, Response};
use rusty_s3::{Bucket, S3Action, UrlStyle};
use sha2::{Digest, Sha256};

use super::{
    tests::{draft, key, large_view},
    *,
};

const IDENTITIES: &str = r#"{"identities": [{"name": "test", "actions": ["Admin"],
    "credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}"#;

/// A server on the loopback interface, with an empty bucket.
struct Seaweed {
    process: Child,
    dir: tempfile::TempDir,
    config: S3Config,
    /// For the requests that the product never sends.
    bucket: Bucket,
    key: Credentials,
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Seaweed {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let credentials = dir.path().join("s3.toml");
        fs::write(&credentials, "accessKeyId = \"key\"\nsecretAccessKey = \"secret\"").unwrap();
        fs::set_permissions(&credentials, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(dir.path().join("identities.json"), IDENTITIES).unwrap();
        let ports = Vec::from_iter(palisade_test_support::ports(8));
        let mut weed = Command::new(std::env::var_os("WEED").unwrap_or("weed".into()));
        weed.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
        weed.args(["-master.telemetry=false", "-s3", "-s3.config=identities.json"]);
        weed.args(["-s3.port.iceberg=0", "-filer.localSocket=f.sock", "-s3.localSocket=s.sock"]);
        for (server, ports) in ["s3", "master", "volume", "filer"].iter().zip(ports.chunks(2)) {
            weed.arg(format!("-{server}.port={}", ports[0]));
            weed.arg(format!("-{server}.port.grpc={}", ports[1]));
        }
        let log = fs::File::create(dir.path().join("log")).unwrap();
        let process = weed.current_dir(&dir).stdout(Stdio::null()).stderr(log).spawn();
        let process =
            process.expect("install SeaweedFS, and put `weed` in PATH or its path in WEED");
        let config = S3Config {
            endpoint: format!("http://127.0.0.1:{}", ports[0]),
            bucket: "backups".into(),
            region: "us-east-1".into(),
            prefix: "prod/".into(),
            credentials_file: Some(credentials),
            ca_file: None,
        };
        let bucket =
            Bucket::new(config.endpoint.parse().unwrap(), UrlStyle::Path, "backups", "us-east-1");
        let key = Credentials::new("key", "secret");
        let server = Self { process, dir, config, bucket: bucket.unwrap(), key };
        for _ in 0..600 {
            if server.send(Method::PUT, server.bucket.create_bucket(&server.key)).await.is_ok() {
                return server;
            }
            edge::sleep(Duration::from_millis(200)).await;
        }
        panic!("no bucket: {}", fs::read_to_string(server.dir.path().join("log")).unwrap());
    }

    fn store(&self) -> Store {
        Store::open(&self.config).unwrap()
    }

    fn store_with_parts(&self, part_bytes: u64) -> Store {
        let mut store = self.store();
        store.client.part_bytes = part_bytes;
        store
    }

    async fn send<'a>(
        &self,
        method: Method,
        action: impl S3Action<'a>,
    ) -> reqwest::Result<Response> {
        let http = palisade_https::client(tls(&self.config).unwrap()).build()?;
        http.request(method, action.sign(Duration::from_secs(900))).send().await?.error_for_status()
    }

    /// Returns the object's ETag.
    async fn download(&self, object: &str, to: &mut impl Write) -> String {
        let action = self.bucket.get_object(Some(&self.key), object);
        let mut response = self.send(Method::GET, action).await.unwrap();
        while let Some(chunk) = response.chunk().await.unwrap() {
            to.write_all(&chunk).unwrap();
        }
        response.headers()["etag"].to_str().unwrap().to_owned()
    }

    async fn open_uploads(&self) -> usize {
        let mut action = self.bucket.get_object(Some(&self.key), "");
        action.query_mut().insert("uploads", "");
        let text = self.send(Method::GET, action).await.unwrap().text().await.unwrap();
        assert!(text.contains("ListMultipartUploadsResult"), "{text}");
        text.matches("<UploadId>").count()
    }
}

#[tokio::test]
#[ignore = "needs SeaweedFS"]
async fn backups_in_one_or_many_parts_are_restorable_and_pruned() {
    let (server, view) = (Seaweed::start().await, large_view(12));
    let scratch = server.dir.path().join("scratch");
    for (created_ms, part_bytes) in [(1_000, 1 << 30), (2_000, 5 << 20), (3_000, 5 << 20)] {
        let store = server.store_with_parts(part_bytes);
        let written = store.write(2, scratch.clone(), draft(created_ms, view.clone())).await;
        let object = written.unwrap().0.replace("s3://backups/", "");
        let copy = server.dir.path().join("copy");
        let tag = server.download(&object, &mut fs::File::create(&copy).unwrap()).await;
        assert_eq!(tag.ends_with("-3\""), part_bytes == 5 << 20, "{tag}");
        let mut reader = BackupReader::open(&copy).unwrap();
        reader.unlock(&key(), Path::new("key")).unwrap();
        assert_eq!(hash(&Machine::new(reader.load().unwrap()).published().view()), hash(&view));
    }
    let lineage = &view.formation().unwrap().lineage;
    assert_eq!(server.store().list(lineage).await.unwrap().len(), 2, "SCHED-1");

    // The file ends within its second part.
    fs::File::create(&scratch).unwrap().set_len(6 << 20).unwrap();
    let store = server.store_with_parts(5 << 20);
    let error = store.client.upload("cut", &scratch, 12 << 20).await.unwrap_err();
    assert!(error.to_string().contains("upload a part"), "{error}");
    assert_eq!(server.open_uploads().await, 0, "the upload was aborted");
    let begin = server.bucket.create_multipart_upload(Some(&server.key), "open");
    server.send(Method::POST, begin).await.unwrap();
    assert_eq!(server.open_uploads().await, 1, "the check above can fail");
}

#[tokio::test]
#[ignore = "needs SeaweedFS, and 6 GB of disk"]
async fn a_file_over_5_gib_is_uploaded_with_the_default_part_size() {
    const BYTES: u64 = (5 << 30) + (100 << 20);
    let server = Seaweed::start().await;
    let path = server.dir.path().join("large");
    let file = fs::File::create(&path).unwrap();
    file.set_len(BYTES).unwrap();
    for offset in (0..BYTES).step_by(1 << 20) {
        file.write_all_at(&offset.to_le_bytes(), offset).unwrap();
    }
    server.store().client.upload("large", &path, BYTES).await.unwrap();
    let (mut sent, mut stored) = (Sha256::new(), Sha256::new());
    io::copy(&mut fs::File::open(&path).unwrap(), &mut sent).unwrap();
    let tag = server.download("large", &mut stored).await;
    assert!(tag.ends_with("-2\""), "{tag}");
    assert_eq!(sent.finalize(), stored.finalize());
}
