//! A physical machine behind an emulated BMC with a self-signed certificate, and an image signed by openssl.

use std::{process::Command, sync::Arc, time::Instant};

use palisade_provider_emulator::{
    Emulator, TOKEN,
    redfish::{Redfish, USER},
    serve,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::support::{Dev, finish, text, until};

const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";

fn shell(dev: &Dev, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dev.home.path());
    finish(&mut command).ok().stdout.trim().to_owned()
}

/// Serves the BMC over TLS 1.2, as many controllers do, and returns its URL.
fn serve_bmc(dev: &Dev, runtime: &tokio::runtime::Runtime, bmc: Arc<Emulator<Redfish>>) -> String {
    shell(
        dev,
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=bmc -keyout bmc.key -out bmc.crt",
    );
    let certificate = CertificateDer::from_pem_file(dev.home.path().join("bmc.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dev.home.path().join("bmc.key")).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    runtime.spawn(serve(bmc, listener, Some(Arc::new(tls.unwrap()))));
    url
}

fn add_image(dev: &Dev) {
    let key = shell(
        dev,
        "openssl genpkey -algorithm ed25519 -out signer.key; openssl pkey -in signer.key -pubout",
    );
    let signature = shell(
        dev,
        "echo disk >disk.raw; openssl dgst -sha256 -binary -out digest disk.raw
         openssl pkeyutl -sign -rawin -inkey signer.key -in digest | base64",
    );
    let add_signer =
        |key: &str| dev.palisade(&["signer", "add", "s", &format!("--public-key={key}")]);
    add_signer(&shell(dev, "cat signer.key")).ends(2).says(&["private key"]);
    add_signer(&key).ok();
    let add = |sha256: &str| {
        let line = "image add debian --signer s --url https://images.test/disk.raw --sha256";
        let words: Vec<&str> = line.split(' ').chain([sha256, "--signature", &signature]).collect();
        dev.palisade(&words)
    };
    add(&"0".repeat(64)).ends(2).says(&["does not match"]);
    add(&shell(dev, "sha256sum disk.raw")[..64]).ok();
}

#[test]
fn a_machine_is_registered_with_a_pinned_certificate_and_power_cycled_while_the_leader_dies() {
    let (dev, runtime) = (Dev::start(), tokio::runtime::Runtime::new().unwrap());
    let run = |line: &str| dev.palisade(&line.split(' ').collect::<Vec<_>>());
    let started = Instant::now();
    let now_ms = move || u64::try_from(started.elapsed().as_millis()).unwrap();
    let bmc = Emulator::new(Redfish::new(UUID, 500), now_ms);
    let url = serve_bmc(&dev, &runtime, bmc.clone());
    dev.home.write("password", format!("{TOKEN}\n"));
    until("the secret", || (run("secret set bmc --from-file password").code == 0).then_some(()));
    let apply = |fingerprint: &str| {
        let file = format!(
            "\u{feff}name: m\r\nsite: node-1\r\nbmc:\r\n  url: {url}\r\n  username: {USER}\r\n  \
             password: {{secret: bmc}}\r\n  fingerprint: '{fingerprint}'\r\n"
        );
        dev.home.write("machine.yaml", file);
        run("metal apply -f machine.yaml")
    };
    let line = shell(&dev, "openssl x509 -in bmc.crt -noout -fingerprint -sha256");
    for wrong in [String::new(), "a".repeat(64)] {
        apply(&wrong).ends(1).says(&["not trusted", line.split_once('=').unwrap().1]);
    }
    assert_eq!(bmc.count(""), 0, "the password went to a BMC that is not trusted");
    apply(&line).ok();
    run("secret rm bmc").ends(4).says(&["metal/m"]);

    run("metal network-boot m").ok();
    run("metal cycle m --no-wait").ok();
    until("the power off", || (bmc.count("POST") > 0).then_some(()));
    dev.dev("kill-leader", &[]).ok();
    assert_eq!(text(&run("-o json metal status m").json(), "/uuid"), UUID);
    until("the power on", || bmc.api().is_on.then_some(()));
    assert_eq!(bmc.api().accepted, ["Pxe", "ForceOff", "On"], "METAL-1");

    add_image(&dev);
    dev.home.write("profile.yaml", "name: worker\nimage: debian\n");
    run("profile apply -f profile.yaml").ok();
    run("provision start m --profile worker --erase-disk").ends(4).says(&["not a site node"]);
    dev.home.write("pool.yaml", "policy: {prewarmImages: [debian, debian]}\n");
    run("pool apply default -f pool.yaml").ends(2).says(&["listed twice"]);
    run("metal retire m").ok();
    assert!(!bmc.api().is_on);
}
