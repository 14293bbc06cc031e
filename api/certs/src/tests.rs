use super::*;

const NOW: u64 = 1_790_000_000_000;

fn node() -> NodeId {
    NodeId::parse("nd_01arz3ndektsv4rrffq69g5fav").unwrap()
}

fn request(key: &KeyPair) -> Vec<u8> {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![
        SanType::URI("palisade://other/replica/1".to_owned().try_into().unwrap()),
        SanType::DnsName(replica_name(1).try_into().unwrap()),
    ];
    params.serialize_request(key).unwrap().der().to_vec()
}

#[test]
fn the_pin_of_a_known_key_is_the_known_one() {
    let spki = hex::decode(
        "302a300506032b6570032100d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
    )
    .unwrap();
    assert_eq!(pin_of_spki(&spki), "sha256/BuP9j9opu2CrWVV95h7bCuzbIxE0vjDnW0Vfjht5L6k=");
}

#[test]
fn a_ca_survives_pem() {
    let made = Authority::create("lin", NOW).unwrap();
    let read = Authority::from_pem(made.cert_pem(), &made.key_pem()).unwrap();
    assert_eq!(read.lineage(), "lin");
    assert_eq!(read.pin(), made.pin());
    assert_eq!(pin_of(made.cert_der()).unwrap(), made.pin());
}

#[test]
fn a_ca_with_another_key_is_refused() {
    let (one, other) = (Authority::create("a", NOW).unwrap(), Authority::create("a", NOW).unwrap());
    let refused = Authority::from_pem(one.cert_pem(), &other.key_pem()).unwrap_err();
    assert!(refused.to_string().contains("do not match"), "{refused}");
}

#[test]
fn a_node_certificate_names_the_node_and_nothing_from_the_request() {
    let ca = Authority::create("lin", NOW).unwrap();
    let key = new_key().unwrap();
    let der = ca.issue_node(&request(&key), &node(), NOW).unwrap();
    let peer = peer_of(&der).unwrap();
    assert_eq!(peer.role, PeerRole::Node(node()));
    assert_eq!(peer.uri, format!("palisade://lin/node/{}", node()));
    assert_eq!(peer.key, request_key(&request(&key)).unwrap());
    assert_eq!(not_after_ms(&der).unwrap(), NOW + 24 * 3_600_000);
}

#[test]
fn a_joining_replicas_certificate_names_it_and_nothing_from_the_request() {
    let ca = Authority::create("lin", NOW).unwrap();
    let key = new_key().unwrap();
    let addresses = ["10.0.0.7:7000".to_owned()];
    let pem = ca.issue_joining_replica(&request(&key), 3, &addresses, NOW).unwrap();
    let chain = certificates_of(&pem).unwrap();
    let peer = peer_of(&chain[0]).unwrap();
    assert_eq!(
        (peer.role, &*peer.uri),
        (PeerRole::Replica(3), "palisade://lin/replica/3"),
        "PKI-1"
    );
    assert_eq!(peer.key, request_key(&request(&key)).unwrap());
    let asked = ["replica-1.palisade.internal".to_owned()];
    assert!(covers(&chain[0], &addresses) && !covers(&chain[0], &asked), "PKI-1");
    let (_, parsed) = X509Certificate::from_der(&chain[0]).unwrap();
    assert!(!parsed.is_ca(), "PKI-1");
    assert_eq!(parsed.subject().to_string(), "CN=replica-3", "PKI-1");
}

/// A certificate of the CA with these URI names.
fn with_names(ca: &Authority, names: &[&str]) -> Vec<u8> {
    let mut params = params("x", "palisade://lin/user/ada".into(), NOW, DAY).unwrap();
    let uri = |name: &&str| SanType::URI(text_san((*name).to_owned()).unwrap());
    params.subject_alt_names = names.iter().map(uri).collect();
    ca.sign(&params, &new_key().unwrap()).unwrap().der().to_vec()
}

#[test]
fn a_certificate_names_one_holder_or_nobody() {
    let ca = Authority::create("lin", NOW).unwrap();
    let (ada, replica) = ("palisade://lin/user/ada", "palisade://lin/replica/1");
    assert!(peer_of(&with_names(&ca, &["https://else.where/", ada])).is_ok());
    for names in [
        &[][..],
        &["https://else.where/"],
        &[ada, replica],
        &[replica, ada],
        &[ada, ada],
        &["palisade://lin/user/"],
        &["palisade://lin/user/a/b"],
        &["palisade:///user/ada"],
        &["palisade://lin/replica/x"],
        &["palisade://lin/admin/ada"],
    ] {
        let refused = peer_of(&with_names(&ca, names));
        assert!(matches!(refused, Err(PkiError::Certificate(_))), "PKI-1: {names:?}");
    }
}

#[test]
fn a_request_that_is_not_signed_with_its_key_is_refused() {
    let ca = Authority::create("lin", NOW).unwrap();
    let mut csr = request(&new_key().unwrap());
    let last = csr.len() - 1;
    csr[last] ^= 1;
    assert!(matches!(ca.issue_node(&csr, &node(), NOW), Err(PkiError::Request(_))), "PKI-2");
    let joins = ca.issue_joining_replica(&csr, 3, &[], NOW);
    assert!(matches!(joins, Err(PkiError::Request(_))), "PKI-2");
    assert!(matches!(request_key(&csr), Err(PkiError::Request(_))), "PKI-2");
    assert!(matches!(request_key(b"junk"), Err(PkiError::Request(_))));
}

#[test]
fn replicas_and_operators_are_told_apart() {
    let ca = Authority::create("lin", NOW).unwrap();
    let replica = ca.issue_replica(3, &["127.0.0.1:7000".to_owned()], NOW).unwrap();
    let identity = Identity::try_from(&replica).unwrap();
    assert_eq!(identity.chain.len(), 2, "the issuer follows");
    assert_eq!(peer_of(&identity.chain[0]).unwrap().role, PeerRole::Replica(3));
    let operator = ca.issue_operator("ada", DAY, NOW).unwrap();
    let identity = Identity::try_from(&operator).unwrap();
    assert_eq!(peer_of(&identity.chain[0]).unwrap().role, PeerRole::User("ada".to_owned()));
    assert!(ca.issue_operator("../x", DAY, NOW).is_err());
}

/// Found by the fault rig, seed `0.1.0-rig2:73`.
#[test]
fn a_replica_that_joins_while_the_issuers_clock_is_ahead_need_not_wait() {
    let ca = Authority::create("lin", NOW).unwrap();
    let issued = ca.issue_replica(3, &[], NOW + 14 * 3_600_000).unwrap();
    let peer = peer_of(&Identity::try_from(&issued).unwrap().chain[0]).unwrap();
    assert_eq!(peer.at(NOW).out_of_time, None);
}

#[test]
fn hosts_are_found_in_addresses() {
    for (address, host) in [
        ("127.0.0.1:80", "127.0.0.1"),
        ("[::1]:80", "::1"),
        ("::1", "::1"),
        ("a.example:443", "a.example"),
        ("a.example", "a.example"),
    ] {
        assert_eq!(host_of(address), host);
    }
    assert_eq!(host_names(&["0.0.0.0:1".to_owned()]), ["localhost", "127.0.0.1", "::1"]);
}

#[test]
fn a_file_that_holds_no_certificate_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    std::fs::write(&path, "junk").unwrap();
    let refused = load_certificates(&path).unwrap_err().to_string();
    assert!(refused.contains("ca.pem") && refused.contains("certificate"), "{refused}");
}

mod connections {
    use std::{sync::Arc, time::Duration};

    use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
    use rustls_pki_types::{ServerName, UnixTime};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn wall_ms() -> u64 {
        UnixTime::now().as_secs() * 1000
    }

    fn of(authority: &Arc<Authority>) -> Material {
        let issued = authority.issue_replica(1, &["127.0.0.1:1".into()], wall_ms()).unwrap();
        Material::new(authority.clone(), Identity::try_from(&issued).unwrap())
    }

    fn ca() -> Arc<Authority> {
        Arc::new(Authority::create("lin", wall_ms()).unwrap())
    }

    fn client(ca: &Authority, identity: Option<&Issued>) -> Arc<ClientConfig> {
        let identity = identity.map(|issued| Identity::try_from(issued).unwrap());
        client_config(&[ca.cert_der().clone()], identity.as_ref()).unwrap()
    }

    /// A connection in memory; what the server knows of the client then, or why there is none.
    fn connect(
        server: Arc<ServerConfig>,
        client: &Arc<ClientConfig>,
    ) -> Result<Option<Peer>, rustls::Error> {
        let mut server = ServerConnection::new(server).unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut client = ClientConnection::new(client.clone(), name).unwrap();
        for _ in 0..8 {
            let mut bytes = vec![];
            client.write_tls(&mut bytes).unwrap();
            server.read_tls(&mut bytes.as_slice()).unwrap();
            server.process_new_packets()?;
            let mut bytes = vec![];
            server.write_tls(&mut bytes).unwrap();
            client.read_tls(&mut bytes.as_slice()).unwrap();
            client.process_new_packets()?;
        }
        assert!(!server.is_handshaking() && !client.is_handshaking());
        let leaf = server.peer_certificates().and_then(<[_]>::first);
        Ok(leaf.map(|leaf| peer_of(leaf).unwrap()))
    }

    #[test]
    fn who_trusts_the_old_ca_believes_the_new_one_and_the_other_way_round() {
        let (old, new) = (ca(), ca());
        let live = Live::new(of(&old)).unwrap();
        let old_client = client(&old, None);
        assert_eq!(connect(live.server(), &old_client).unwrap(), None);
        let cross = certificates_of(&old.introduce(&new, wall_ms()).unwrap()).unwrap();
        let along = [cross, vec![old.cert_der().clone()]].concat();
        live.replace(Material { along, ..of(&new) }).unwrap();
        connect(live.server(), &old_client).unwrap();
        connect(live.server(), &client(&new, None)).unwrap();
        connect(live.server(), &client(&ca(), None)).unwrap_err();
        // Without what introduces the new one it is a stranger.
        live.replace(of(&new)).unwrap();
        connect(live.server(), &old_client).unwrap_err();
    }

    /// What the `openssl` of this machine says of a certificate; `None`: it has none, and that is said.
    fn openssl(roots: &str, chain: &[CertificateDer<'_>]) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let put = |name: &str, pem: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, pem).unwrap();
            path
        };
        let rest: String = chain[1..].iter().map(pem_of).collect();
        let mut command = std::process::Command::new("openssl");
        command.arg("verify").arg("-CAfile").arg(put("roots.pem", roots));
        command
            .arg("-untrusted")
            .arg(put("rest.pem", &rest))
            .arg(put("own.pem", &pem_of(&chain[0])));
        match command.output() {
            Ok(out) if out.status.success() => Some("OK".to_owned()),
            Ok(out) => Some(String::from_utf8_lossy(&out.stderr).into_owned()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                palisade_test_support::skip(palisade_test_support::Need::Program("openssl"));
                None
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// OpenSSL takes the first issuer of the chain that fits, and looks for no other: rustls tries all.
    #[test]
    fn openssl_too_believes_the_new_ca_by_the_old_one_and_the_other_way_round() {
        let (old, new) = (ca(), ca());
        let cross = certificates_of(&old.introduce(&new, wall_ms()).unwrap()).unwrap();
        let along = [cross, vec![old.cert_der().clone()]].concat();
        let others = vec![old.cert_der().clone()];
        for material in
            [Material { along: along.clone(), ..of(&new) }, Material { along, others, ..of(&new) }]
        {
            let chain = material.chain();
            for trusted in [&old, &new] {
                let Some(told) = openssl(trusted.cert_pem(), &chain) else { return };
                assert_eq!(told, "OK");
            }
            assert_ne!(openssl(ca().cert_pem(), &chain).unwrap(), "OK");
        }
    }

    #[test]
    fn a_client_of_a_ca_that_was_dropped_is_refused_also_one_that_was_let_in_before() {
        let (old, new) = (ca(), ca());
        let others = vec![old.cert_der().clone()];
        let live = Live::new(Material { others, ..of(&new) }).unwrap();
        let issued = old.issue_operator("admin", HOUR, wall_ms()).unwrap();
        let client = {
            let identity = Identity::try_from(&issued).unwrap();
            client_config(&live.roots(), Some(&identity)).unwrap()
        };
        let peer = connect(live.server(), &client).unwrap().unwrap();
        assert!(live.trusts(&peer.issuer));
        assert_eq!(live.pins(), [new.pin(), old.pin()]);
        live.replace(of(&new)).unwrap();
        connect(live.server(), &client).expect_err("PKI-4: nothing is resumed");
        assert!(!live.trusts(&peer.issuer), "PKI-4");
        assert_eq!(live.pins(), [new.pin()]);
    }

    #[test]
    fn what_a_stolen_ca_signed_ends_with_it_whatever_issuer_it_names() {
        let (old, new) = (ca(), ca());
        for names_the_new_one in [false, true] {
            let others = vec![old.cert_der().clone()];
            let live = Live::new(Material { others, ..of(&new) }).unwrap();
            let mut forged =
                params("admin", "palisade://lin/user/admin".into(), wall_ms(), HOUR).unwrap();
            forged.use_authority_key_identifier_extension = names_the_new_one;
            let thief = rcgen::Issuer::from_ca_cert_der(new.cert_der(), &old.key).unwrap();
            let forged = forged.signed_by(&rcgen::KeyPair::generate().unwrap(), &thief).unwrap();
            let peer = live.peer(forged.der()).unwrap();
            assert!(live.trusts(&peer.issuer));
            live.replace(of(&new)).unwrap();
            assert!(!live.trusts(&peer.issuer), "PKI-4");
        }
    }

    #[test]
    fn what_cannot_be_used_replaces_nothing() {
        let (old, new) = (ca(), ca());
        let live = Live::new(of(&old)).unwrap();
        let mixed = Material { identity: of(&new).identity, ..of(&old) };
        let wrong_key = Identity { key: of(&new).identity.key, ..mixed.identity.clone() };
        live.replace(Material { identity: wrong_key, ..mixed }).unwrap_err();
        assert_eq!(live.authority().pin(), old.pin());
        connect(live.server(), &client(&old, None)).unwrap();
    }

    #[test]
    fn a_certificate_out_of_its_time_comes_as_far_as_to_be_told_so() {
        let (ours, theirs) = (ca(), ca());
        let live = Live::new(of(&ours)).unwrap();
        let (day_ms, now_ms) = (24 * 3_600_000, wall_ms());
        let shown = |by: &Authority, at_ms| {
            let issued = by.issue_operator("admin", HOUR, at_ms).unwrap();
            connect(live.server(), &client(&ours, Some(&issued)))
        };
        let told = |at_ms| shown(&ours, at_ms).unwrap().unwrap().at(now_ms).out_of_time;
        assert_eq!(told(now_ms), None);
        assert!(told(now_ms - day_ms).unwrap().contains("expired at"), "PKI-7");
        assert!(told(now_ms + day_ms).unwrap().contains("is not valid until"), "PKI-7");
        shown(&theirs, now_ms - day_ms).expect_err("of another CA");
        shown(&theirs, now_ms + day_ms).expect_err("of another CA");
    }
}
