use palisade_contract::Code;

use super::*;

#[test]
fn a_port_that_another_owner_listens_on_is_not_granted() {
    let world = World::with_ingress(json!({}));
    let listen = |name: &str, node: &str, port: Value| {
        let more = json!({"tenant": "lab", "ports": [port], "placement": {"includes": [node]}});
        world.apply(name, &more).unwrap();
    };
    let grant = |port: u16, to: &str| {
        world.call("domains.grant", json!({"domain": format!("tcp:{port}"), "to": to}))
    };
    listen("db", "edge-1", json!({"name": "sql", "port": 5432}));
    listen("dynamic", "edge-2", json!({"name": "sql"}));
    listen("inner", "worker", json!({"name": "sql", "port": 5433}));
    has(grant(5432, "shop").unwrap_err().detail, "lab/db");
    let assigned = world.spec("edge-2").spec.instances.values().next().unwrap().ports["sql"];
    has(grant(assigned, "shop").unwrap_err().detail, "lab/dynamic");
    grant(5433, "shop").unwrap();
    grant(5432, "lab").unwrap();
}

#[test]
fn a_tenants_hosts_and_their_certificates_stay_within_its_quota() {
    let world = World::with_ingress(json!({"localCa": true}));
    let set_quota = |hosts: u64| {
        let limits = palisade_state::Table::<String, Value>::new("tenant_limits", &[]);
        let row = json!({ "hosts": hosts });
        world.bench.commit(|tx| Ok(tx.put(&limits, &"lab".to_owned(), &row)?));
    };
    let apply = |tenant: &str, hosts: &[&str]| {
        let route = |host: &&str| json!({"host": format!("{host}.{tenant}.test")});
        let routes = Vec::from_iter(hosts.iter().map(route));
        world.apply("web", &json!({"tenant": tenant, "routes": routes}))
    };
    for to in ["lab", "shop"] {
        world.call("domains.grant", json!({"domain": format!("{to}.test"), "to": to})).unwrap();
    }
    set_quota(2);
    apply("lab", &["a", "b"]).unwrap();
    assert_eq!(apply("lab", &["a", "b", "c"]).unwrap_err().code, Code::QuotaExceeded);
    apply("lab", &["a"]).unwrap();
    apply("lab", &["a", "c"]).unwrap();
    assert!(world.table().certificates.keys().eq(["a.lab.test", "c.lab.test"]));
    assert_eq!(world.bench.view().count("ingress_certificates"), 2);
    apply("shop", &["a", "b", "c"]).unwrap();
    set_quota(0);
    apply("lab", &["c"]).unwrap();
}
