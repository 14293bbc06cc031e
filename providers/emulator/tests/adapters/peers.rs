//! Our emulators against other people's clients, and our Proxmox adapter against `fakepve`. `tests/peers/run` sets
//! up the Python environment and runs these.

use std::{process::Stdio, sync::Arc, time::Duration};

use futures::future::{Either, select};
use palisade_provider::{
    Transport,
    conformance::{self, Subject},
    http::Http,
};
use palisade_provider_emulator::{
    Emulator, TOKEN, VirtualClock,
    hcloud::Hcloud,
    proxmox::{Pve, TOKEN_ID},
    robot::Robot,
    serve,
};
use palisade_provider_proxmox::Proxmox;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    process::Command,
};

/// A certificate for 127.0.0.1, as `cert.pem` and `key.pem`.
pub struct Tls {
    pub dir: tempfile::TempDir,
    pub pem: String,
    pub server: Arc<rustls::ServerConfig>,
}

pub fn tls() -> Tls {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (dir, pem) = (tempfile::tempdir().unwrap(), made.cert.pem());
    std::fs::write(dir.path().join("cert.pem"), &pem).unwrap();
    std::fs::write(dir.path().join("key.pem"), made.signing_key.serialize_pem()).unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let server = builder.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    Tls { dir, pem, server: Arc::new(server) }
}

/// Runs `work` while `api` is served on the port that it is given.
pub async fn serving<T>(api: Arc<dyn Http>, tls: &Tls, work: impl AsyncFnOnce(u16) -> T) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let work = Box::pin(work(listener.local_addr().unwrap().port()));
    match select(work, Box::pin(serve(api, listener, Some(tls.server.clone())))).await {
        Either::Left((value, _)) => value,
        Either::Right((error, _)) => panic!("{error}"),
    }
}

fn python(script: &str, tls: &Tls) -> Command {
    let python = std::env::var("PEERS_PYTHON").expect("run this test through tests/peers/run");
    let mut command = Command::new(python);
    command.arg(format!("{}/tests/peers/{script}", env!("CARGO_MANIFEST_DIR"))).env_clear();
    command.env("REQUESTS_CA_BUNDLE", "cert.pem").env("SSL_CERT_FILE", "cert.pem");
    command.current_dir(tls.dir.path()).kill_on_drop(true);
    command
}

#[tokio::test]
#[ignore = "needs Python packages"]
async fn independent_clients_work_against_the_emulators() {
    let all: [(&str, Arc<dyn Http>); 3] = [
        ("hcloud", Emulator::new(Hcloud::new(0), || 0)),
        ("robot", Emulator::new(Robot::new(1), || 0)),
        ("proxmox", Emulator::new(Pve::new(0), || 0)),
    ];
    let tls = tls();
    for (name, api) in all {
        let status = serving(api, &tls, async |port| {
            python("clients.py", &tls).args([name, &port.to_string(), TOKEN]).status().await
        });
        assert!(status.await.unwrap().success(), "{name}");
    }
}

#[tokio::test]
#[ignore = "needs Python packages"]
async fn the_proxmox_adapter_conforms_against_fakepve() {
    let tls = tls();
    let mut command = python("pve.py", &tls);
    let mut child = command.args([TOKEN_ID, TOKEN]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let endpoint = lines.next_line().await.unwrap().unwrap();
    let config = json!({
        "endpoint": endpoint, "tokenId": TOKEN_ID, "token": {"secret": "token"}, "caCert": tls.pem,
    });
    let clock = VirtualClock::default();
    clock.advance(Duration::from_secs(1));
    let failures = conformance::run(|| Subject {
        provider: Arc::new(Proxmox::default()),
        config: config.clone(),
        context: crate::context(Transport::system(), ""),
        rt: Arc::new(clock.clone()),
        offer: "small".into(),
        image: "9000".into(),
        prefix: "test".into(),
    });
    assert_eq!(failures.await, [""; 0]);
    child.kill().await.unwrap();
}
