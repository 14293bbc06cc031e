use palisade_contract::Code;

use super::*;

/// A self-signed certificate and its key.
pub(crate) fn own(names: &[&str]) -> (String, String) {
    let mut params =
        rcgen::CertificateParams::new(Vec::from_iter(names.iter().map(|name| (*name).to_owned())))
            .unwrap();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

#[test]
fn the_local_ca_issues_once_and_again_on_request() {
    let world = World::with_ingress(json!({}));
    let routes =
        json!({"routes": [{"host": "web.localhost"}, {"host": "web.localhost", "path": "/a"}]});
    world.apply("web", &routes).unwrap();
    let first = world.table().certificates["web.localhost"].clone();
    assert_eq!(world.route("web")["certificate"], "local");
    has(&world.call("ingress.ca", json!({})).unwrap()["certificate"], "BEGIN CERTIFICATE");

    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    world.apply("web", &routes).unwrap();
    assert_eq!(world.table().certificates["web.localhost"], first);
    world.call("routes.renewCertificate", json!({"name": "web.localhost"})).unwrap();
    assert_ne!(world.table().certificates["web.localhost"].key, first.key);
}

#[test]
fn a_route_says_that_it_only_waits_for_its_first_certificate() {
    let world = World::with_ingress(json!({}));
    world.apply("web", &json!({"routes": [{"host": "web.localhost"}]})).unwrap();
    assert_eq!(world.route("web").get("awaitsCertificate"), None);

    let name = "web.localhost".to_owned();
    world.bench.commit(|tx| Ok(tx.delete(&crate::records::CERTIFICATES, &name)?));
    let workload = world.bench.call("workloads.get", json!({"workload": "web"})).unwrap();
    assert_eq!(workload["routes"][0]["problem"], "its certificate is being ordered");
    assert_eq!(workload["routes"][0]["awaitsCertificate"], true);
}

#[test]
fn an_uploaded_wildcard_replaces_automatic_certificates_until_it_is_removed() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &json!({"routes": [{"host": "shop.a.test"}]})).unwrap();
    let (chain, key) = own(&["*.a.test"]);
    // One file with both, as Windows saves it.
    let both = format!("\u{feff}Bag Attributes\n{key}{chain}").replace('\n', "\r\n");
    let added = world.call("routes.addCertificate", json!({"chain": both, "key": both})).unwrap();
    assert!(!added.to_string().contains("PRIVATE"));
    let served = world.table().certificates;
    assert_eq!(Vec::from_iter(served.keys()), ["*.a.test"]);
    assert_eq!((&served["*.a.test"].chain, &served["*.a.test"].key), (&chain, &key));
    assert_eq!(world.route("web")["certificate"], "uploaded");

    world.call("routes.removeCertificate", json!({"name": "*.a.test"})).unwrap();
    assert_eq!(Vec::from_iter(world.table().certificates.keys()), ["shop.a.test"]);

    let (chain, key) = own(&["b.test"]);
    world.call("routes.addCertificate", json!({"chain": chain, "key": key})).unwrap();
    let grant = world.call("domains.grant", json!({"domain": "b.test", "to": "acme"}));
    has(grant.unwrap_err().detail, "1 uploaded certificate");
}

#[test]
fn a_certificate_needs_its_key_and_its_domain() {
    let world = World::with_ingress(json!({}));
    let ((chain, key), (_, other)) = (own(&["a.test", "b.test"]), own(&["a.test"]));
    let add = |tenant: &str, chain: &str, key: &str| {
        world.call("routes.addCertificate", json!({"tenant": tenant, "chain": chain, "key": key}))
    };
    has(add("", &chain, &other).unwrap_err().detail, "does not belong to the certificate");
    has(add("", &key, &key).unwrap_err().detail, "no `BEGIN CERTIFICATE`");
    has(add("", &chain, &chain).unwrap_err().detail, "no private key");
    assert_eq!(add("acme", &chain, &key).unwrap_err().code, Code::AccessDenied);
    assert!(world.table().certificates.is_empty());

    world.call("domains.grant", json!({"domain": "a.test", "to": "acme"})).unwrap();
    add("acme", &chain, &key).unwrap();
    assert_eq!(Vec::from_iter(world.table().certificates.keys()), ["a.test"]);
    let foreign =
        world.call("routes.removeCertificate", json!({"name": "a.test", "tenant": "rival"}));
    assert_eq!(foreign.unwrap_err().code, Code::NotFound);
    let cx = &world.bench.context;
    world.bench.commit(|tx| {
        assert_eq!(IngressModule.tenant_losses(cx, tx, "acme")?.len(), 1);
        IngressModule.tenant_deleted(cx, tx, "acme").map(drop)
    });
    assert!(world.table().certificates.is_empty());
    assert_eq!(world.bench.view().count("ingress_grants"), 0);
}

#[test]
fn a_leftover_certificate_does_not_hide_a_wildcard() {
    let (exact, wildcard) = (json!({"host": "b.a.test"}), json!({"host": "*.a.test"}));
    for first in [json!([exact, wildcard]), json!([exact])] {
        let world = World::with_ingress(json!({"localCa": true}));
        world.apply("web", &json!({"routes": first})).unwrap();
        world.apply("web", &json!({"routes": [wildcard]})).unwrap();
        assert_eq!(Vec::from_iter(world.table().certificates.keys()), ["*.a.test"]);
    }
}

#[test]
fn an_expired_upload_is_kept_but_does_not_hide_a_wildcard() {
    use crate::records::CERTIFICATES;
    let (world, name) = (World::with_ingress(json!({"localCa": true})), "b.a.test".to_owned());
    world.apply("web", &json!({"routes": [{"host": "*.a.test"}]})).unwrap();
    let (chain, key) = own(&["b.a.test"]);
    world.call("routes.addCertificate", json!({"chain": chain, "key": key})).unwrap();
    for (not_after_ms, is_served) in [(0, false), (1 << 45, true)] {
        world.bench.commit(|tx| {
            let mut row = tx.get(&CERTIFICATES, &name)?.unwrap();
            row.issued.as_mut().unwrap().not_after_ms = not_after_ms;
            tx.put(&CERTIFICATES, &name, &row)?;
            crate::certificates::wake(tx, &name)
        });
        world.settle();
        assert_eq!(world.table().certificates.contains_key(&name), is_served);
    }
}

#[test]
fn the_trusted_ca_stays_with_the_host_of_the_directory() {
    let (world, ca) = (World::new(), own(&["ca.test"]).0);
    let is_kept = |input: Value| {
        world.call("ingress.enable", input).unwrap();
        !crate::records::SettingsRow::read(&world.bench.view()).unwrap().acme_ca.is_empty()
    };
    assert!(is_kept(json!({"acmeDirectory": "https://ca.test/dirr", "acmeCa": ca})));
    assert!(is_kept(json!({"acmeDirectory": "https://ca.test:9000/dir"})));
    assert!(!is_kept(json!({"acmeDirectory": "https://public.test/dir"})));
}
