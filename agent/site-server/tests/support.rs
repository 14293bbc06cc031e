//! A site, a server of signed images, and machines.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_site::{Boot, Image, Kind, Machine, Section};
use palisade_site_server::{Failure, Site};
use palisade_test_support::{Need, skip, which};
use ring::{
    digest::{SHA256, digest},
    signature::{Ed25519KeyPair, KeyPair},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    process::{Child, Command},
    task::JoinHandle,
};

pub fn uuid(machine: usize) -> String {
    format!("00112233-4455-6677-8899-{machine:012}")
}

/// A section that lists the workflows `w0`, `w1` and so on.
pub fn section(machines: usize, image: &Image) -> Section {
    let machine = |n| Machine {
        workflow: format!("w{n}"),
        uuid: uuid(n),
        macs: vec![],
        image_sha256: image.sha256.clone(),
    };
    let boot = Boot { active: true, machines: (0..machines).map(machine).collect() };
    Section { boot, cache_images: vec![] }
}

/// Serves and signs an image. The counter holds the number of downloads.
pub async fn publish(content: Vec<u8>) -> (Image, Arc<AtomicUsize>) {
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let sha256 = digest(&SHA256, &content);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let image = Image {
        url: format!("http://{}/image", listener.local_addr().unwrap()),
        sha256: hex::encode(sha256),
        signature: STANDARD.encode(key.sign(sha256.as_ref())),
        public_key: format!("MCowBQYDK2VwAyEA{}", STANDARD.encode(key.public_key())),
    };
    let downloads = Arc::new(AtomicUsize::new(0));
    let counter = downloads.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            counter.fetch_add(1, Ordering::SeqCst);
            let length = content.len();
            let head =
                format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            stream.write_all(&content).await.unwrap();
        }
    });
    (image, downloads)
}

pub async fn until(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for {what}");
}

pub struct World {
    pub dir: TempDir,
    pub site: Arc<Site>,
    pub url: String,
    client: reqwest::Client,
    server: JoinHandle<()>,
}

impl World {
    pub async fn start(section: Section) -> Self {
        Self::open(tempfile::tempdir().unwrap(), section).await
    }

    /// The same site after a restart, on another port.
    pub async fn restart(self, section: Section) -> Self {
        self.server.abort();
        Self::open(self.dir, section).await
    }

    async fn open(dir: TempDir, section: Section) -> Self {
        let site = Site::open(dir.path(), "127.0.0.1:0".parse().unwrap(), b"key").await.unwrap();
        for name in ["vmlinuz", "initrd"] {
            fs::write(dir.path().join("installer").join(name), name).unwrap();
        }
        site.follow(section);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let client = reqwest::Client::builder().tls_backend_preconfigured(tls).no_proxy();
        let url = format!("http://{}", site.address().unwrap());
        let server = tokio::spawn(site.clone().serve());
        Self { dir, site, url, client: client.build().unwrap(), server }
    }

    /// Runs a command of machine `n`'s workflow.
    pub async fn run(&self, kind: Kind, n: usize, mut payload: Value) -> Result<Value, Failure> {
        payload["workflow"] = json!(format!("w{n}"));
        payload["machine"] = json!(uuid(n));
        self.site.run(kind.name, payload).await
    }

    pub async fn get(&self, path: &str) -> reqwest::Response {
        self.client.get(format!("{}{path}", self.url)).send().await.unwrap()
    }

    /// Asks what machine `n` should boot, and returns the installer's key if that is the installer.
    pub async fn boot(&self, n: usize) -> Option<String> {
        let path = format!("/machine.ipxe?uuid={}&mac=52-54-00-00-00-01", uuid(n));
        let script = self.get(&path).await.text().await.unwrap();
        let key = script.split(' ').find_map(|word| word.strip_prefix("palisade.key="));
        assert_eq!(key.is_none(), script.ends_with("\nexit 1\n"), "{script}");
        key.map(str::to_owned)
    }

    /// Reports as the installer of machine `n`, and returns the words of the instruction.
    pub async fn report(&self, key: &str, n: usize, lines: &str) -> Vec<String> {
        let body = format!("uuid {}\ndisk sda 9999999999\n{lines}\n", uuid(n));
        let response = self.client.post(format!("{}/report/{key}", self.url)).body(body).send();
        let instruction = response.await.unwrap().text().await.unwrap();
        instruction.split_whitespace().map(str::to_owned).collect()
    }

    /// Reports until there is a step, and returns its ID.
    pub async fn step(&self, key: &str, n: usize) -> String {
        for _ in 0..6000 {
            if let Some(step) = self.report(key, n, "boot b1").await.get(1) {
                return step.clone();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("timed out waiting for a step");
    }

    pub fn images(&self) -> Vec<String> {
        let files = fs::read_dir(self.dir.path().join("images")).unwrap();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
    }
}

/// A program from a Debian package. Without it the test is skipped, except in CI.
pub fn tool(name: &str) -> Option<PathBuf> {
    let found = which(name);
    if found.is_none() {
        skip(Need::Program(name));
    }
    found
}

pub const DISK_BYTES: usize = 1 << 20;

/// Machine 0, running the installer script. Its disk is a file that is filled with 0xee.
pub struct Installer {
    pub root: TempDir,
    pub process: Child,
}

impl Installer {
    pub async fn boot(world: &World, busybox: &Path) -> Self {
        let root = tempfile::tempdir().unwrap();
        let sectors = (DISK_BYTES / 512).to_string();
        let mut files = vec![
            ("proc/sys/kernel/random/boot_id".to_owned(), "b1"),
            ("sys/class/dmi/id/product_uuid".to_owned(), "33221100-5544-7766-8899-000000000000"),
            ("sys/class/net/eth0/device".to_owned(), ""),
            ("sys/class/net/eth0/address".to_owned(), "52:54:00:00:00:01"),
            ("dev/sda".to_owned(), ""),
        ];
        for (disk, removable) in [("sda", "0"), ("sdb", "1")] {
            let facts =
                [("size", &*sectors), ("removable", removable), ("ro", "0"), ("hidden", "0")];
            let facts = facts.into_iter().chain([("device/serial", " S 1")]);
            files.extend(facts.map(|(name, value)| (format!("sys/block/{disk}/{name}"), value)));
        }
        for (path, value) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        fs::write(root.path().join("dev/sda"), vec![0xee; DISK_BYTES]).unwrap();
        let process = Command::new(busybox)
            .args(["sh", concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/installer/install")])
            .args([&world.url, &world.boot(0).await.unwrap()])
            .arg(root.path())
            .env_clear()
            .env("PALISADE_REPORT_SECONDS", "0.05")
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self { root, process }
    }

    pub fn disk(&self) -> Vec<u8> {
        fs::read(self.root.path().join("dev/sda")).unwrap()
    }
}
