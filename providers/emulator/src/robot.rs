//! Hetzner Robot. The user is `#ws+test`.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_provider::http::{Response, text};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Api, Incoming, TOKEN};

/// The webservice user.
pub const USER: &str = "#ws+test";
const DELIVERY_MS: u64 = 200_000;
const RESETS: [&str; 4] = ["sw", "hw", "power", "power_long"];

/// An error response.
#[must_use]
pub fn error(status: u16, code: &str) -> Response {
    Response::new(status, json!({"error": {"status": status, "code": code, "message": code}}))
}

fn missing(field: &str) -> Response {
    let mut response = error(400, "INVALID_INPUT");
    response.body["error"]["missing"] = json!([field]);
    response
}

/// Every server's location can be reserved, so a cancellation must say whether to do that.
fn on_cancellation(server: &mut Value, request: &Incoming) -> Response {
    if request.method == "POST" {
        if server["cancelled"] == true {
            return error(409, "CONFLICT");
        }
        if request.field("cancellation_date").is_empty() {
            return missing("cancellation_date");
        }
        if !["true", "false"].contains(&request.field("reserve_location")) {
            return missing("reserve_location");
        }
        server["cancelled"] = json!(true);
    }
    let terms = json!({
        "earliest_cancellation_date": "2026-01-31", "cancelled": server["cancelled"], "reservation_possible": true,
        "reserved": request.field("reserve_location") == "true",
    });
    wrapped(200, "cancellation", &terms)
}

fn wrapped(status: u16, name: &str, value: &Value) -> Response {
    Response::new(status, json!({name: value}))
}

/// Robot reports an empty list as an error.
fn list<'a>(name: &str, all: impl IntoIterator<Item = &'a Value>, code: &str) -> Response {
    let all: Vec<Value> = all.into_iter().map(|one| json!({name: one})).collect();
    if all.is_empty() { error(404, code) } else { Response::new(200, all.into()) }
}

/// An account.
#[derive(Default)]
pub struct Robot {
    /// Servers by number, as the API shows them.
    pub servers: BTreeMap<u64, Value>,
    /// The fingerprint that is reported for the rescue system's host key; empty for none.
    pub rescue_fingerprint: String,
    /// The type of each reset so far.
    pub resets: Vec<String>,
    /// Failed logins. After three, the address is blocked.
    pub failed_logins: u32,
    /// The servers whose rescue system is activated.
    pub rescue: BTreeMap<u64, Value>,
    off: BTreeMap<u64, bool>,
    keys: Vec<Value>,
    /// Orders, and when each is delivered.
    orders: Vec<(u64, Value)>,
}

impl Robot {
    /// An account with so many `AX41` servers that are free to claim.
    #[must_use]
    pub fn new(free: usize) -> Self {
        let mut robot = Self::default();
        for _ in 0..free {
            robot.add("palisade-free");
        }
        robot
    }

    /// Adds a server, and returns its number.
    pub fn add(&mut self, name: &str) -> u64 {
        let number = self.servers.len() as u64 + 1;
        let server = json!({
            "server_number": number, "server_name": name, "server_ip": format!("127.0.0.{number}"),
            "server_ipv6_net": "", "product": "AX41", "dc": "FSN1-DC1", "traffic": "unlimited", "status": "ready",
            "cancelled": false, "paid_until": "2026-01-31", "ip": [format!("127.0.0.{number}")], "subnet": null,
        });
        self.servers.insert(number, server);
        number
    }

    /// The public keys that may log in to the servers that were ordered.
    #[must_use]
    pub fn ordered_keys(&self) -> Vec<String> {
        let keys = self.orders.iter().filter_map(|order| order.1["authorized_key"].as_array());
        keys.flatten().map(|key| text(key, "/key/data").to_owned()).collect()
    }

    fn authorized(&self, request: &Incoming) -> Vec<Value> {
        let given = request.fields.iter().filter(|(name, _)| name.starts_with("authorized_key"));
        let known = given
            .filter_map(|(_, print)| self.keys.iter().find(|key| key["fingerprint"] == **print));
        known.map(|key| json!({"key": key})).collect()
    }

    fn on_rescue(&mut self, number: u64, request: &Incoming) -> Response {
        let print = Some(&self.rescue_fingerprint).filter(|print| !print.is_empty());
        let host_key: Vec<Value> =
            print.iter().map(|print| json!({"key": {"fingerprint": print}})).collect();
        let mut shown = json!({
            "server_number": number, "os": ["linux"], "active": false, "password": null, "authorized_key": [],
            "host_key": host_key,
        });
        match request.method.as_str() {
            "POST" if self.rescue.contains_key(&number) => {
                return error(409, "BOOT_ALREADY_ENABLED");
            }
            "POST" if request.field("os") != "linux" => return error(400, "INVALID_INPUT"),
            "POST" => {
                (shown["os"], shown["active"]) = (json!("linux"), json!(true));
                shown["authorized_key"] = self.authorized(request).into();
                self.rescue.insert(number, shown.clone());
            }
            "DELETE" => drop(self.rescue.remove(&number)),
            _ => {}
        }
        wrapped(200, "rescue", self.rescue.get(&number).unwrap_or(&shown))
    }

    fn on_server(
        &mut self,
        area: &str,
        number: u64,
        rest: &[&str],
        request: &Incoming,
    ) -> Response {
        let Some(server) = self.servers.get_mut(&number) else {
            return error(404, "SERVER_NOT_FOUND");
        };
        match (request.method.as_str(), area, rest) {
            (method, "server", []) => {
                if method == "POST" {
                    server["server_name"] = request.field("server_name").into();
                }
                wrapped(200, "server", server)
            }
            (_, "server", ["cancellation"]) => on_cancellation(server, request),
            ("GET", "reset", []) => {
                let status =
                    if self.off.get(&number) == Some(&true) { "shut off" } else { "running" };
                wrapped(200, "reset", &json!({"type": RESETS, "operating_status": status}))
            }
            ("POST", "reset", []) if !RESETS.contains(&request.field("type")) => {
                error(400, "INVALID_INPUT")
            }
            ("POST", "reset", []) => {
                let kind = request.field("type");
                *self.off.entry(number).or_default() ^= kind.starts_with("power");
                self.resets.push(kind.to_owned());
                wrapped(200, "reset", &json!({"server_number": number, "type": kind}))
            }
            (_, "boot", ["rescue"] | ["rescue", "last"]) => self.on_rescue(number, request),
            _ => error(404, "NOT_FOUND"),
        }
    }
}

impl Api for Robot {
    fn advance(&mut self, now_ms: u64) {
        for index in 0..self.orders.len() {
            if self.orders[index].0 <= now_ms && self.orders[index].1["status"] == "in process" {
                let number = self.add("");
                let order = &mut self.orders[index].1;
                (order["status"], order["server_number"]) = (json!("ready"), json!(number));
            }
        }
    }

    fn handle(&mut self, request: &Incoming) -> Response {
        let expected = format!("Basic {}", STANDARD.encode(format!("{USER}:{TOKEN}")));
        self.failed_logins += u32::from(request.authorization != expected);
        if request.authorization != expected || self.failed_logins >= 3 {
            return error(401, "UNAUTHORIZED");
        }
        match (request.method.as_str(), &request.segments()[..]) {
            ("GET", ["server"]) => list("server", self.servers.values(), "SERVER_NOT_FOUND"),
            ("GET", ["key"]) => list("key", &self.keys, "NOT_FOUND"),
            ("POST", ["key"]) => {
                let data = request.field("data");
                if self.keys.iter().any(|key| key["data"] == data) {
                    return error(409, "KEY_ALREADY_EXISTS");
                }
                let print: Vec<String> =
                    Sha256::digest(data).iter().take(16).map(|b| format!("{b:02x}")).collect();
                let key = json!({"name": request.field("name"), "data": data, "fingerprint": print.join(":")});
                self.keys.push(key.clone());
                wrapped(201, "key", &key)
            }
            ("GET", ["order", "server", "product"]) => {
                let price =
                    json!({"location": "FSN1", "price": {"net": "73.00", "gross": "73.00"}});
                list(
                    "product",
                    [&json!({"id": "EX44", "name": "EX44", "prices": [price]})],
                    "NOT_FOUND",
                )
            }
            ("GET", ["order", "server", "transaction"]) => {
                list("transaction", self.orders.iter().map(|order| &order.1), "NOT_FOUND")
            }
            ("POST", ["order", "server", "transaction"])
                if request.field("product_id") == "EX44"
                    && !self.authorized(request).is_empty() =>
            {
                let order = json!({
                    "id": format!("B{}", self.orders.len()), "status": "in process", "server_number": null,
                    "authorized_key": self.authorized(request), "host_key": [],
                });
                self.orders.push((request.now_ms + DELIVERY_MS, order.clone()));
                wrapped(201, "transaction", &order)
            }
            (_, ["order", ..]) => error(400, "INVALID_INPUT"),
            (_, [area, number, rest @ ..]) => {
                self.on_server(area, number.parse().unwrap_or(0), rest, request)
            }
            _ => error(404, "NOT_FOUND"),
        }
    }

    fn rented(&self) -> usize {
        let is_used = |server: &&Value| {
            let name = server["server_name"].as_str().unwrap_or_default();
            name != "palisade-free"
                && !name.starts_with("palisade-used")
                && server["cancelled"] == false
        };
        let ordered = self.orders.iter().filter(|order| order.1["status"] == "in process");
        self.servers.values().filter(is_used).count() + ordered.count()
    }
}
