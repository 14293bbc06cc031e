//! Hetzner Cloud, below `/v1`. `/v1/guests` is an addition through which `palisade dev --cloud` installs agents.

use std::collections::{BTreeMap, BTreeSet};

use palisade_provider::http::{Response, text};
use serde_json::{Value, json};

use crate::{Api, Incoming, TOKEN};

const LIMIT: u64 = 3600;
const DATE: &str = "2026-01-01T00:00:00+00:00";
const LOCATIONS: [&str; 2] = ["fsn1", "hel1"];

/// The product UUID of the machine with this number.
#[must_use]
pub fn uuid(number: u64) -> String {
    format!("9a11ade0-0000-4000-8000-{number:012x}")
}

/// An error response.
#[must_use]
pub fn error(status: u16, code: &str, message: &str) -> Response {
    Response::new(status, json!({"error": {"code": code, "message": message, "details": {}}}))
}

fn missing() -> Response {
    error(404, "not_found", "not found")
}

fn invalid(field: &str) -> Response {
    let mut response = error(422, "invalid_input", "invalid input");
    response.body["error"]["details"] =
        json!({"fields": [{"name": field, "messages": ["is invalid"]}]});
    response
}

/// A project.
#[derive(Default)]
pub struct Hcloud {
    /// Servers by ID, as the API shows them.
    pub servers: BTreeMap<u64, Value>,
    /// Floating IPs by ID, as the API shows them.
    pub floating_ips: BTreeMap<u64, Value>,
    /// The user data of each server.
    pub user_data: BTreeMap<u64, String>,
    /// What was sent to `/guests/{id}`.
    pub guests: BTreeMap<u64, Value>,
    /// Server types: name, cores, memory in GiB, and hourly price with VAT.
    pub types: Vec<(String, u64, u64, f64)>,
    /// Types that cannot be created, although they are listed as available.
    pub sold_out: BTreeSet<String>,
    /// Types that were listed once, and can never be created again.
    pub retired: BTreeSet<String>,
    /// How long an action takes.
    pub action_ms: u64,
    /// The error code with which the next creation's action fails.
    pub fail_next_create: Option<String>,
    /// Whether label selectors are ignored, as by some proxies.
    pub ignores_selectors: bool,
    /// When the request bucket is full again.
    pub bucket_full_at_ms: u64,
    actions: Vec<Value>,
    /// When each running action ends, and its index.
    running: Vec<(u64, usize)>,
    ssh_keys: Vec<Value>,
    last_id: u64,
}

fn page(name: &str, all: Vec<Value>, request: &Incoming) -> Response {
    let size = request.field("per_page").parse().unwrap_or(25_usize).clamp(1, 50);
    let page = request.field("page").parse().unwrap_or(1_usize).max(1);
    let last = all.len().div_ceil(size).max(1);
    let pagination = json!({
        "page": page, "per_page": size, "previous_page": (page > 1).then(|| page - 1),
        "next_page": (page < last).then(|| page + 1), "last_page": last, "total_entries": all.len(),
    });
    let items: Vec<Value> =
        all.into_iter().skip((page - 1).saturating_mul(size)).take(size).collect();
    Response::new(200, json!({name: items, "meta": {"pagination": pagination}}))
}

fn server_type(id: usize, (name, cores, memory, price): &(String, u64, u64, f64)) -> Value {
    let hourly = json!({"net": format!("{:.4}", price / 1.19), "gross": format!("{price:.4}")});
    json!({
        "id": id + 1, "name": name, "cores": cores, "memory": memory, "disk": 40, "architecture": "x86",
        "deprecation": null,
        "prices": LOCATIONS.map(|at| json!({"location": at, "price_hourly": hourly})),
        "locations": LOCATIONS.map(|at| json!({"id": 1, "name": at, "available": true, "recommended": true, "deprecation": null})),
    })
}

impl Hcloud {
    /// A project with the types `small`, `medium` and `large`, whose actions take this long.
    #[must_use]
    pub fn new(action_ms: u64) -> Self {
        let types = [("small", 2, 4, 0.01), ("medium", 4, 8, 0.02), ("large", 8, 16, 0.05)];
        let types =
            types.map(|(name, cores, memory, price)| (name.to_owned(), cores, memory, price));
        Self { types: types.to_vec(), action_ms, ..Self::default() }
    }

    /// Adds a running server, as another tool would, and returns its ID.
    pub fn add(&mut self, name: &str, labels: &Value) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        let server = json!({
            "id": id, "name": name, "status": "running", "created": DATE, "labels": labels, "locked": false,
            "rescue_enabled": false, "protection": {"delete": false, "rebuild": false}, "volumes": [],
            "load_balancers": [], "private_net": [], "primary_disk_size": 40, "image": null, "iso": null,
            "location": {"id": 1, "name": "fsn1"},
            "server_type": self.types.first().map(|kind| server_type(0, kind)),
            "public_net": {
                "ipv4": {"id": id, "ip": format!("127.1.{}.{}", id / 250, id % 250 + 1), "blocked": false, "dns_ptr": ""},
                "ipv6": null, "floating_ips": [], "firewalls": [],
            },
        });
        self.servers.insert(id, server);
        id
    }

    /// Adds an unassigned floating IP, which for IPv6 is a /64, and returns its ID.
    pub fn add_floating_ip(&mut self, ip: &str) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        let kind = if ip.contains(':') { "ipv6" } else { "ipv4" };
        self.floating_ips.insert(id, json!({"id": id, "ip": ip, "type": kind, "server": null}));
        id
    }

    fn assign_floating_ip(&mut self, id: u64, request: &Incoming) -> Response {
        let server = request.json["server"].as_u64().unwrap_or(0);
        if !self.floating_ips.contains_key(&id) || !self.servers.contains_key(&server) {
            return missing();
        }
        if self.running.iter().any(|(_, index)| self.actions[*index]["resources"][1]["id"] == id) {
            return error(423, "locked", "floating IP is locked");
        }

        let index = self.actions.len();
        self.start_action("assign_floating_ip", server, request.now_ms);
        self.actions[index]["resources"] =
            json!([{"id": server, "type": "server"}, {"id": id, "type": "floating_ip"}]);
        Response::new(201, json!({"action": self.actions[index]}))
    }

    fn start_action(&mut self, command: &str, server: u64, now_ms: u64) -> Value {
        let action = json!({
            "id": self.actions.len() + 1, "command": command, "status": "running", "progress": 0, "started": DATE,
            "finished": null, "resources": [{"id": server, "type": "server"}], "error": null,
        });
        self.running.push((now_ms + self.action_ms, self.actions.len()));
        self.actions.push(action.clone());
        action
    }

    fn end_action(&mut self, index: usize) {
        let action = &mut self.actions[index];
        let id = action["resources"][0]["id"].as_u64().unwrap_or(0);
        (action["status"], action["progress"]) = (json!("success"), json!(100));
        let mut status = match text(action, "/command") {
            "delete_server" => return drop(self.servers.remove(&id)),
            "assign_floating_ip" => {
                let floating = action["resources"][1]["id"].as_u64().unwrap_or(0);
                if let Some(floating) = self.floating_ips.get_mut(&floating) {
                    floating["server"] = json!(id);
                }
                return;
            }
            "shutdown" | "poweroff" => "off",
            _ => "running",
        };
        if action["command"] == "create_server"
            && let Some(code) = self.fail_next_create.take()
        {
            action["error"] = json!({"code": code, "message": "action failed"});
            (action["status"], status) = (json!("error"), "off");
        }
        if let Some(server) = self.servers.get_mut(&id) {
            (server["status"], server["locked"]) = (json!(status), json!(false));
        }
    }

    fn create(&mut self, request: &Incoming) -> Response {
        let (body, name) = (&request.json, text(&request.json, "/name"));
        let Some(index) = self.types.iter().position(|kind| body["server_type"] == *kind.0) else {
            return invalid("server_type");
        };
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c)) {
            return invalid("name");
        }
        if !["debian-12", "ubuntu-24.04"].contains(&text(body, "/image")) {
            return invalid("image");
        }
        if body["location"].as_str().is_some_and(|location| !LOCATIONS.contains(&location)) {
            return invalid("location");
        }
        if self.retired.contains(&self.types[index].0) {
            return error(422, "invalid_server_type", "the server type is deprecated");
        }
        if self.servers.values().any(|server| server["name"] == name) {
            return error(409, "uniqueness_error", "server name is already used");
        }
        if self.sold_out.contains(&self.types[index].0) {
            return error(412, "resource_unavailable", "the server type is unavailable");
        }
        let id = self.add(name, body.get("labels").unwrap_or(&json!({})));
        self.user_data.insert(id, text(body, "/user_data").to_owned());
        let action = self.start_action("create_server", id, request.now_ms);
        let server = self.servers.entry(id).or_default();
        (server["status"], server["locked"]) = (json!("initializing"), json!(true));
        server["server_type"] = server_type(index, &self.types[index]);
        server["location"]["name"] = body["location"].as_str().unwrap_or("fsn1").into();
        Response::new(
            201,
            json!({"server": server, "action": action, "next_actions": [], "root_password": null}),
        )
    }

    fn list(&self, request: &Incoming) -> Response {
        let (name, selector) = (request.field("name"), request.field("label_selector"));
        let is_selected = |server: &Value| match selector.split_once('=') {
            _ if selector.is_empty() || self.ignores_selectors => true,
            Some((label, value)) => server["labels"][label] == value,
            None => server["labels"].get(selector).is_some(),
        };
        let all = self.servers.values().filter(|server| name.is_empty() || server["name"] == name);
        page("servers", all.filter(|server| is_selected(server)).cloned().collect(), request)
    }

    fn on_server(&mut self, id: u64, rest: &[&str], request: &Incoming) -> Response {
        let Some(server) = self.servers.get_mut(&id) else { return missing() };
        let commands = ["poweron", "poweroff", "shutdown", "reset", "rebuild", "enable_rescue"];
        let (status, command) = match (request.method.as_str(), rest) {
            ("GET", []) => return Response::new(200, json!({"server": server})),
            ("GET", ["actions"]) => {
                let own = self.actions.iter().filter(|action| action["resources"][0]["id"] == id);
                return page("actions", own.cloned().collect(), request);
            }
            _ if server["locked"] == true => return error(423, "locked", "server is locked"),
            ("DELETE", []) if server["protection"]["delete"] == true => {
                return error(423, "protected", "server is protected");
            }
            ("DELETE", []) => {
                server["status"] = json!("deleting");
                (200, "delete_server")
            }
            ("POST", ["actions", command]) if commands.contains(command) => (201, *command),
            _ => return missing(),
        };
        server["locked"] = json!(true);
        let action = self.start_action(command, id, request.now_ms);
        Response::new(status, json!({"action": action, "root_password": null}))
    }

    fn route(&mut self, request: &Incoming) -> Response {
        let number = |text: &str| text.parse::<u64>().unwrap_or(0);
        match (request.method.as_str(), &request.segments()[..]) {
            ("GET", ["v1", "servers"]) => self.list(request),
            ("POST", ["v1", "servers"]) => self.create(request),
            (_, ["v1", "servers", id, rest @ ..]) => self.on_server(number(id), rest, request),
            ("GET", ["v1", "actions", id]) => {
                let found = self.actions.iter().find(|action| action["id"] == number(id));
                found.map_or_else(missing, |action| Response::new(200, json!({"action": action})))
            }
            ("GET", ["v1", "server_types"]) => {
                let all = self.types.iter().enumerate().map(|(id, kind)| server_type(id, kind));
                page("server_types", all.collect(), request)
            }
            ("GET", ["v1", "floating_ips"]) => {
                page("floating_ips", self.floating_ips.values().cloned().collect(), request)
            }
            ("POST", ["v1", "floating_ips", id, "actions", "assign"]) => {
                self.assign_floating_ip(number(id), request)
            }
            ("GET", ["v1", "pricing"]) => {
                Response::new(200, json!({"pricing": {"currency": "EUR"}}))
            }
            ("GET", ["v1", "datacenters"]) => error(410, "deprecated_api_endpoint", "removed"),
            ("GET", ["v1", "ssh_keys"]) => page("ssh_keys", self.ssh_keys.clone(), request),
            ("POST", ["v1", "ssh_keys"]) => {
                let mut key = request.json.clone();
                if self.ssh_keys.iter().any(|known| known["public_key"] == key["public_key"]) {
                    return error(
                        409,
                        "uniqueness_error",
                        "SSH key with the same fingerprint already exists",
                    );
                }
                key = json!({"id": self.ssh_keys.len() + 1, "name": key["name"], "public_key": key["public_key"]});
                self.ssh_keys.push(key.clone());
                Response::new(201, json!({"ssh_key": key}))
            }
            (method, ["v1", "guests", id]) if self.servers.contains_key(&number(id)) => {
                if method == "PUT" {
                    self.guests.insert(number(id), request.json.clone());
                }
                Response::new(200, json!({"uuid": uuid(number(id))}))
            }
            _ => missing(),
        }
    }
}

impl Api for Hcloud {
    fn advance(&mut self, now_ms: u64) {
        let due: Vec<_> = self.running.extract_if(.., |(at_ms, _)| *at_ms <= now_ms).collect();
        for (_, index) in due {
            self.end_action(index);
        }
    }

    fn handle(&mut self, request: &Incoming) -> Response {
        if request.authorization != format!("Bearer {TOKEN}") {
            return error(401, "unauthorized", "unable to authenticate");
        }
        let used = self.bucket_full_at_ms.saturating_sub(request.now_ms).div_ceil(1000);
        let mut response = if used < LIMIT {
            self.bucket_full_at_ms = self.bucket_full_at_ms.max(request.now_ms) + 1000;
            self.route(request)
        } else {
            let message =
                format!("Limit of '3600' requests per hour for token '{}' reached.", &TOKEN[..12]);
            error(429, "rate_limit_exceeded", &message)
        };
        let (left, reset) = (LIMIT.saturating_sub(used + 1), self.bucket_full_at_ms / 1000);
        for (name, value) in [("limit", LIMIT), ("remaining", left), ("reset", reset)] {
            response.headers.insert(format!("ratelimit-{name}"), value.to_string());
        }
        response
    }

    fn rented(&self) -> usize {
        self.servers.len()
    }
}
