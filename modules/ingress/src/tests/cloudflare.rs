//! Addresses and DNS challenges at a mock of Cloudflare's API on loopback.

use std::sync::Mutex;

use palisade_test_support::{Request, serve_http};

use super::{acme::Pebble, dns::NameServer, *};

const TOKEN: &str = "right-token";

/// The zone `b.test`. Its name server returns only what a test gives it.
#[derive(Default)]
struct Zone {
    name_server: String,
    records: Vec<Value>,
    /// The method of each change.
    changes: Vec<String>,
}

impl Zone {
    fn respond(&mut self, method: &str, target: &str, mut body: Value) -> Value {
        if target == "/zones?name=b.test&status=active" {
            // The second name server is down.
            let servers = json!([self.name_server, "127.0.0.1:1"]);
            return json!([{"id": "z", "name": "b.test", "name_servers": servers}]);
        }
        let Some(rest) = target.strip_prefix("/zones/z/dns_records") else { return json!([]) };
        if method == "GET" {
            assert!(rest.starts_with("?name.exact="), "{rest}");
            return json!(self.records);
        }

        self.changes.push(method.to_owned());
        let id = rest.trim_start_matches('/');
        let position = self.records.iter().position(|record| record["id"] == id);
        if method == "DELETE" {
            return self.records.remove(position.unwrap());
        }
        assert!(matches!(body["ttl"].as_u64(), Some(1 | 60..=86_400)), "{body}");
        assert!(body["name"].as_str().unwrap().ends_with("b.test"), "{body}");
        let is_quoted = body["content"].as_str().unwrap().starts_with('"');
        assert_eq!(body["type"] == "TXT", is_quoted);
        if method == "POST" {
            body["id"] = json!(format!("new-{}", self.changes.len()));
            self.records.push(body.clone());
        } else {
            let record = self.records[position.unwrap()].as_object_mut().unwrap();
            record.extend(body.as_object().unwrap().clone());
        }
        body
    }

    fn serve(&mut self, request: &Request) -> (u16, String) {
        let body = serde_json::from_slice(&request.body).unwrap_or_default();
        let token = request.header("authorization").unwrap().strip_prefix("Bearer ").unwrap();
        if token != TOKEN {
            return (403, json!({"success": false, "errors": [{"message": token}]}).to_string());
        }
        let result = self.respond(&request.method, &request.target, body);
        (200, json!({"success": true, "result": result}).to_string())
    }
}

struct Cloudflare {
    url: String,
    zone: Arc<Mutex<Zone>>,
    name_server: NameServer,
}

impl Cloudflare {
    fn start(records: &[Value]) -> Self {
        let name_server = NameServer::start();
        let zone = Arc::new(Mutex::new(Zone {
            name_server: name_server.address.to_string(),
            records: records.to_vec(),
            ..Zone::default()
        }));
        let served = zone.clone();
        let url = serve_http(move |request| served.lock().unwrap().serve(&request));
        Self { url, zone, name_server }
    }

    fn settings(&self, token: &str) -> Value {
        json!({"domain": "b.test", "cloudflareUrl": self.url, "cloudflareToken": token, "waitSeconds": 10})
    }

    fn records(&self) -> Vec<Value> {
        self.zone.lock().unwrap().records.clone()
    }
}

fn record(kind: &str, name: &str, content: &str, is_proxied: bool) -> Value {
    json!({"id": content.replace(':', "-"), "type": kind, "name": name, "content": content, "ttl": 1, "proxied": is_proxied})
}

#[test]
fn a_name_has_moved_when_its_name_server_says_so_and_other_records_stay() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let before = [
        record("TXT", "www.b.test", "192.0.2.7", false),
        record("A", "mail.b.test", "192.0.2.8", false),
        record("A", "www.b.test", "192.0.2.9", false),
        record("AAAA", "www.b.test", "2001:db8::9", false),
    ];
    let (world, cloudflare) = (World::with_public_nodes(), Cloudflare::start(&before));
    world.call("ingress.setDns", cloudflare.settings(TOKEN)).unwrap();
    world.call("ingress.setAddress", json!({"address": "www.b.test"})).unwrap();
    assert_eq!(world.whereabouts(), "moving ", "ING-11");

    cloudflare.name_server.set("192.0.2.1");
    world.advance(3000);
    assert_eq!(world.whereabouts(), "active edge-1");
    let after = cloudflare.records();
    assert_eq!(after[..2], before[..2]);
    assert!(after[2]["content"] == "192.0.2.1" && after[2]["ttl"] == 60, "{after:?}");
    assert_eq!(cloudflare.zone.lock().unwrap().changes, ["PATCH", "DELETE"]);

    cloudflare.name_server.set("192.0.2.9");
    let again = world.call("ingress.setAddress", json!({"address": "www.b.test"})).unwrap();
    assert_eq!(again["addresses"][0]["state"], "moving");
    assert_eq!(world.whereabouts(), "moving edge-1");
}

#[test]
fn a_proxied_name_stays_proxied_and_the_api_confirms_its_move() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let cloudflare = Cloudflare::start(&[record("A", "b.test", "192.0.2.9", true)]);
    let world = World::with_public_nodes();
    world.alter_node("edge-1", |node| {
        node.labels.insert("public-address".into(), "192.0.2.1,2001:db8::1".into());
    });
    world.call("ingress.setDns", cloudflare.settings(TOKEN)).unwrap();
    world.call("ingress.setAddress", json!({"address": "b.test"})).unwrap();

    assert_eq!(world.whereabouts(), "active edge-1");
    let after = cloudflare.records();
    assert!(after.len() == 2 && after.iter().all(|record| record["proxied"] == true), "{after:?}");
}

#[test]
fn a_wildcard_is_proved_and_no_message_has_the_token() {
    let Some(pebble) = Pebble::start() else { return };
    let _entered = pebble.runtime.enter();
    let others = [record("TXT", "_acme-challenge.b.test", "another", false)];
    let (world, cloudflare) =
        (World::with_ingress(pebble.settings.clone()), Cloudflare::start(&others));
    let set = |token| world.call("ingress.setDns", cloudflare.settings(token));
    for bad in ["", "Bearer wrong-token", "wrong-token\nx: y"] {
        assert!(!format!("{:?}", set(bad).unwrap_err()).contains("wrong-token"));
    }
    assert!(!set("wrong-token").unwrap().to_string().contains("wrong-token"));

    world.apply("web", &json!({"routes": [{"host": "*.b.test"}]})).unwrap();
    world.pass_until(|| world.route("web").to_string().contains("DNS:Edit"));
    assert!(!world.route("web").to_string().contains("wrong-token"));

    set(TOKEN).unwrap();
    world.pass_until(|| world.table().certificates.len() == 1 && !world.has_txt_records());
    assert_eq!(cloudflare.zone.lock().unwrap().changes, ["POST", "DELETE"]);
    assert_eq!(cloudflare.records(), others);
}
