//! Orders at Pebble, the ACME test server, on loopback. It is set to accept every challenge.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpStream,
    process::{Child, ChildStdout, Command, Stdio},
};

use palisade_test_support::{has_programs, until};

use super::*;
use crate::records::{CERTIFICATES, CertificateRow, get};

const HOST: &str = "shop.example.test";

pub(crate) struct Pebble {
    child: Child,
    log: BufReader<ChildStdout>,
    pub settings: Value,
    pub runtime: tokio::runtime::Runtime,
    _dir: tempfile::TempDir,
}

impl Drop for Pebble {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl Pebble {
    pub(crate) fn start() -> Option<Self> {
        if !has_programs(&["pebble"]) {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let address = palisade_test_support::address();
        let config = json!({"pebble": {"listenAddress": address, "certificate": "cert", "privateKey": "key"}});
        for (name, text) in [
            ("cert", tls.cert.pem()),
            ("key", tls.signing_key.serialize_pem()),
            ("json", config.to_string()),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let mut command = Command::new("pebble");
        command.args(["-config", "json", "-dnsserver", "127.0.0.1:9"]).current_dir(dir.path());
        command.envs([
            ("PEBBLE_VA_ALWAYS_VALID", "1"),
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_AUTHZREUSE", "0"),
        ]);
        command.env("PEBBLE_WFE_NONCEREJECT", "0").stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut log = BufReader::new(child.stdout.take().unwrap());
        assert!((&mut log).lines().any(|line| line.unwrap().contains("ACME directory available")));
        // It logs that just before it listens.
        until("Pebble's port", || TcpStream::connect(address).ok());
        let settings =
            json!({"acmeDirectory": format!("https://{address}/dir"), "acmeCa": tls.cert.pem()});
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Some(Self { child, log, settings, runtime, _dir: dir })
    }

    fn stop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Stops it, and returns how many orders it took and how many certificates it issued.
    fn counts(&mut self) -> (usize, usize) {
        self.stop();
        let lines: Vec<String> = (&mut self.log).lines().map(Result::unwrap).collect();
        let count = |text| lines.iter().filter(|line| line.contains(text)).count();
        (count("Added order"), count("Issued certificate"))
    }
}

impl World {
    fn certificate(&self) -> CertificateRow {
        get(&CERTIFICATES, &self.bench.view(), HOST).unwrap().unwrap_or_default()
    }

    fn advance_until(&self, is_done: impl Fn(&CertificateRow) -> bool) {
        let is_reached = (0..2000).any(|_| {
            is_done(&self.certificate()) || {
                self.advance(500);
                false
            }
        });
        assert!(is_reached, "{:?}", self.certificate());
    }
}

#[test]
fn an_order_whose_url_was_not_stored_is_found_again() {
    let Some(mut pebble) = Pebble::start() else { return };
    let handle = pebble.runtime.handle().clone();
    let _entered = handle.enter();
    let world = World::with_ingress(pebble.settings.clone());
    // These fill more than one page of the account's orders.
    let others = ["a", "b", "c", "d"].map(|name| json!({"host": format!("{name}.example.test")}));
    world.apply("others", &json!({"routes": others})).unwrap();
    assert!((0..2000).any(|_| {
        world.advance(500);
        world.table().certificates.len() == others.len()
    }));

    let spec = json!({"workload": "web", "name": "web", "task": {"command": ["x"]}, "ports": [{"name": "a"}], "routes": [{"host": HOST}]});
    world.bench.call("workloads.apply", spec).unwrap();
    world.bench.step_only(crate::certificates::KIND);
    let mut row = world.certificate();
    assert!(!std::mem::take(&mut row.order.as_mut().unwrap().url).is_empty());
    world.bench.commit(|tx| Ok(tx.put(&CERTIFICATES, &HOST.to_owned(), &row)?));

    world.advance_until(|row| row.issued.is_some());
    assert_eq!(world.route("web")["problem"], "");
    assert_eq!(pebble.counts(), (5, 5), "ING-3");
}

#[test]
fn a_renewal_that_fails_keeps_the_old_certificate_and_says_why() {
    let Some(mut pebble) = Pebble::start() else { return };
    let handle = pebble.runtime.handle().clone();
    let _entered = handle.enter();
    let world = World::with_ingress(pebble.settings.clone());
    world.apply("web", &json!({"routes": [{"host": HOST}]})).unwrap();
    world.advance_until(|row| row.issued.is_some());
    let first = world.certificate().issued.unwrap().chain;
    world.call("routes.renewCertificate", json!({"name": HOST})).unwrap();
    world.advance_until(|row| row.issued.as_ref().is_some_and(|issued| issued.chain != first));
    let second = world.table().certificates[HOST].clone();

    assert_eq!(pebble.counts(), (2, 2));
    world.call("routes.renewCertificate", json!({"name": HOST})).unwrap();
    world.advance_until(|row| row.failure.is_some());
    has(&world.route("web")["problem"], "its certificate was not renewed: the CA is not available");
    assert_eq!(world.table().certificates[HOST], second, "ING-4");
    assert_eq!(world.findings(), ["ingress.routes"]);
}

#[test]
fn the_ca_is_not_asked_while_keys_cannot_be_stored() {
    let world = World::without_secrets();
    // No runtime is entered, so a request would panic.
    world.call("ingress.enable", json!({"acmeDirectory": "https://127.0.0.1:9/dir"})).unwrap();
    world.apply("web", &json!({"routes": [{"host": HOST}]})).unwrap();
    world.advance_until(|row| row.failure.is_some());
    has(&world.route("web")["problem"], "the cluster cannot store a key");
}
