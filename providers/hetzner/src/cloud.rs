//! Hetzner Cloud. A server carries its key in a label, and the API keeps its name unique.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use palisade_provider::{
    Call, Class, Client, Config, CreateRequest, Definition, Error, Field, FieldKind, Install, Kind,
    Machine, Offer, OfferQuery, Power, Provider, ProviderContext, Result, State, async_trait,
    bootstrap::{self, Shell},
    capability::{ADOPT, BOOTSTRAP, FLOATING_IP, LIST, POWER, POWER_STATE, REINSTALL, RESCUE},
    http::{Request, Response, encode, items, text},
    ssh,
};
use serde_json::{Value, json};

const KEY_LABEL: &str = "palisade-key";
const USER_DATA_BYTES_MAX: usize = 32 * 1024;
const PAGES_MAX: u64 = 1000;
/// The note that holds the error code of a failed creation while its server is deleted.
const FAILED: &str = "failedAction";

/// The adapter `hetzner-cloud`.
#[derive(Debug, Default)]
pub struct HetznerCloud;

impl Provider for HetznerCloud {
    fn definition(&self) -> Definition {
        Definition {
            id: "hetzner-cloud",
            version: "1.0.0",
            provides: &[Kind::Vps],
            config: vec![
                Field::new("token", FieldKind::Secret, "an API token with write access"),
                Field::new("location", FieldKind::Text, "the default location").or("fsn1"),
                Field::new("endpoint", FieldKind::Url, "the API's URL")
                    .or("https://api.hetzner.cloud/v1"),
            ],
            capabilities: &[
                LIST,
                ADOPT,
                POWER,
                POWER_STATE,
                REINSTALL,
                RESCUE,
                BOOTSTRAP,
                FLOATING_IP,
            ],
            requests_per_hour: 1800,
        }
    }

    fn connect(&self, config: Config, cx: ProviderContext) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(Cloud::new(config, cx)))
    }
}

pub(crate) struct Cloud {
    config: Config,
    cx: ProviderContext,
    currency: OnceLock<String>,
    /// The IDs of registered public keys.
    ssh_keys: Mutex<BTreeMap<String, Value>>,
}

/// Decides by the error code: one status has several meanings. `None` for a code that is not known.
fn class_of(code: &str) -> Option<Class> {
    Some(match code {
        "unauthorized" | "token_readonly" => Class::Unauthenticated,
        "not_found" => Class::NotFound,
        "rate_limit_exceeded" => Class::RateLimited,
        "resource_unavailable" | "placement_error" => Class::SoldOut,
        "resource_limit_exceeded" => Class::LimitExceeded,
        "uniqueness_error" => Class::Conflict,
        "locked" | "conflict" => Class::Locked,
        "protected" | "resource_locked" | "server_not_stopped" => Class::InvalidState,
        "invalid_input" | "invalid_server_type" | "json_error" | "forbidden" => {
            Class::InvalidConfig
        }
        "unsupported_error" | "deprecated_api_endpoint" => Class::Unsupported,
        "service_error" | "server_error" | "unknown_error" | "maintenance" => Class::ProviderError,
        _ => return None,
    })
}

fn error_of(response: &Response) -> Error {
    let (body, code) = (&response.body, text(&response.body, "/error/code"));
    if code == "rate_limit_exceeded" || response.status == 429 {
        // The message quotes the token. `RateLimit-Reset` is when the bucket is full again, up to an hour away, but it
        // gains one request each second.
        return Class::RateLimited.error("Hetzner's request limit is reached").after(2);
    }
    let fields = items(body, "/error/details/fields").unwrap_or_default().iter();
    let fields = fields.map(|f| format!("; {}: {}", text(f, "/name"), text(f, "/messages/0")));
    let (message, fields) = (text(body, "/error/message"), fields.collect::<String>());
    let is_refusal = matches!(response.status, 400 | 422) && !code.is_empty();
    let otherwise = if is_refusal { Class::InvalidConfig } else { Class::ProviderError };
    let class = class_of(code).unwrap_or(otherwise);
    class.error(format!("Hetzner returned {} {code}: {message}{fields}", response.status))
}

fn key_of(server: &Value) -> &str {
    server["labels"][KEY_LABEL].as_str().unwrap_or_default()
}

/// Whether an `ip` field of the API contains an address. For IPv6 that field is a /64.
fn covers(field: &str, ip: IpAddr) -> bool {
    match (field.trim_end_matches("/64").parse::<IpAddr>(), ip) {
        (Ok(IpAddr::V6(network)), IpAddr::V6(ip)) => network.octets()[..8] == ip.octets()[..8],
        (listed, _) => listed == Ok(ip),
    }
}

impl Cloud {
    pub(crate) fn new(config: Config, cx: ProviderContext) -> Self {
        Self { config, cx, currency: OnceLock::new(), ssh_keys: Mutex::default() }
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        body: Value,
        call: &Call,
    ) -> Result<Value> {
        let token = self.config.secret("token", &self.cx)?;
        let request = Request::new(method, self.config.url(path)).json(&body);
        let request = request.header("authorization", format!("Bearer {token}"));
        let response = self.cx.send(request, call).await?;
        let number = |name: &str| response.headers.get(name)?.parse::<u64>().ok();
        if let (Some(limit), Some(left)) =
            (number("ratelimit-limit"), number("ratelimit-remaining"))
            && left < limit / 10
        {
            // The limit is shared with every other tool in the project.
            self.cx.budget.pause_until(call.now_ms + 10_000);
        }
        if response.is_success() { Ok(response.body) } else { Err(error_of(&response)) }
    }

    /// All pages of a list.
    async fn all(&self, name: &str, filter: &str, call: &Call) -> Result<Vec<Value>> {
        let (mut all, mut page) = (vec![], 1);
        while page <= PAGES_MAX {
            let path = format!("/{name}?{filter}per_page=50&page={page}");
            let body = self.send("GET", &path, Value::Null, call).await?;
            all.extend_from_slice(items(&body, &format!("/{name}"))?);
            match body["meta"]["pagination"]["next_page"].as_u64() {
                None => return Ok(all),
                Some(next) if next > page => page = next,
                Some(_) => break,
            }
        }
        Err(Error::malformed("next_page"))
    }

    /// Offers outside the account's location have it in their ID.
    fn offer_id(&self, name: &str, location: &str) -> String {
        let is_own = location == self.config.text("location");
        if is_own { name.to_owned() } else { format!("{name}@{location}") }
    }

    fn machine(&self, server: &Value) -> Result<Machine> {
        let id = server["id"].as_u64().ok_or_else(|| Error::malformed("server ID"))?;
        let region = text(server, "/location/name");
        let v4 = Some(text(server, "/public_net/ipv4/ip").to_owned()).filter(|ip| !ip.is_empty());
        let v6 = crate::first_host(text(server, "/public_net/ipv6/ip"));
        Ok(Machine {
            id: id.to_string(),
            key: key_of(server).to_owned(),
            name: text(server, "/name").to_owned(),
            state: match text(server, "/status") {
                "initializing" | "starting" | "rebuilding" | "migrating" => State::Pending,
                "running" | "stopping" => State::Running,
                "off" => State::Stopped,
                "deleting" => State::Deleting,
                _ => State::Unknown,
            },
            offer: self.offer_id(text(server, "/server_type/name"), region),
            region: region.to_owned(),
            addresses: v4.into_iter().chain(v6).collect(),
        })
    }

    /// The server with this ID, regardless of its owner.
    async fn server(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        match self.send("GET", &format!("/servers/{}", encode(id)), Value::Null, call).await {
            Ok(body) => self.machine(&body["server"]).map(Some),
            Err(error) if error.class == Class::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn owned(&self, id: &str, call: &Call) -> Result<Machine> {
        match self.server(id, call).await? {
            Some(machine) if machine.key == call.key.as_str() => Ok(machine),
            Some(_) => Err(Class::AccessDenied.error(format!("server {id} is not this machine"))),
            None => Err(Class::NotFound.error(format!("there is no server {id}"))),
        }
    }

    async fn act(&self, id: &str, action: &str, body: Value, call: &Call) -> Result<()> {
        self.send("POST", &format!("/servers/{id}/actions/{action}"), body, call).await.map(drop)
    }

    fn known_keys(&self) -> MutexGuard<'_, BTreeMap<String, Value>> {
        self.ssh_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a public key. A server without one gets an expired root password, which blocks SSH commands.
    async fn ssh_key_id(&self, key: &str, call: &Call) -> Result<Value> {
        let key = ssh::without_comment(key);
        let known = self.known_keys().get(&key).cloned();
        if let Some(id) = known {
            return Ok(id);
        }
        let body = json!({"name": crate::key_name(&key), "public_key": key});
        let id = match self.send("POST", "/ssh_keys", body, call).await {
            Ok(body) => body["ssh_key"]["id"].clone(),
            Err(error) if error.class == Class::Conflict => {
                let all = self.all("ssh_keys", "", call).await?;
                let same = |one: &&Value| ssh::without_comment(text(one, "/public_key")) == key;
                all.iter().find(same).ok_or(error)?["id"].clone()
            }
            Err(error) => return Err(error),
        };
        self.known_keys().insert(key, id.clone());
        Ok(id)
    }

    async fn post_server(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        let user_data = request.cloud_init(&call.key);
        if user_data.len() > USER_DATA_BYTES_MAX {
            return Err(Class::InvalidConfig.error("Hetzner accepts at most 32 KiB of user data"));
        }
        let mut keys = vec![];
        for key in &request.ssh_keys {
            keys.push(self.ssh_key_id(key, call).await?);
        }
        let own = (request.offer.as_str(), self.config.text("location"));
        let (server_type, location) = request.offer.split_once('@').unwrap_or(own);
        let body = json!({
            "name": request.name, "server_type": server_type, "location": location, "image": request.image,
            "ssh_keys": keys, "user_data": user_data, "labels": {KEY_LABEL: call.key.as_str()},
        });
        let error = match self.send("POST", "/servers", body, call).await {
            Ok(body) => return self.machine(&body["server"]),
            Err(error) => error,
        };
        // Someone may have deleted a key.
        self.known_keys().clear();
        if matches!(error.class, Class::Unauthenticated | Class::RateLimited) {
            return Err(error);
        }
        // The request may have taken effect, or a concurrent one may have won.
        if let Some(machine) = self.find(call).await? {
            return Ok(machine);
        }
        if error.class != Class::Conflict {
            return Err(error);
        }
        let holders =
            self.all("servers", &format!("name={}&", encode(&request.name)), call).await?;
        match holders.iter().find(|server| server["name"] == request.name.as_str()) {
            Some(server) if server["status"] != "deleting" => Err(Class::Conflict.error(format!(
                "the name {} belongs to server {}, which is not this machine; choose another name",
                request.name, server["id"]
            ))),
            _ => Err(Class::Locked.error("a server with this name is being deleted").after(10)),
        }
    }

    /// Follows the actions that create and start a server. If one failed, the server is deleted so that the next call
    /// starts again.
    async fn follow(&self, machine: Machine, call: &Call) -> Result<Machine> {
        let waiting = |what: String| Err(Class::InProgress.error(what).after(2));
        match machine.state {
            State::Running => return Ok(machine),
            State::Deleting => return waiting("deleting a server that failed to start".to_owned()),
            _ => {}
        }
        let path = format!("/servers/{}", machine.id);
        let body = self.send("GET", &format!("{path}/actions"), Value::Null, call).await?;
        let is_creation =
            |a: &&Value| matches!(text(a, "/command"), "create_server" | "start_server");
        let actions: Vec<&Value> = items(&body, "/actions")?.iter().filter(is_creation).collect();
        if let Some(action) = actions.iter().find(|action| action["status"] == "running") {
            return waiting(format!("{} is at {}%", text(action, "/command"), action["progress"]));
        }
        let Some(failed) = actions.iter().find(|action| action["status"] == "error") else {
            return Ok(machine);
        };
        call.journal.put(FAILED, text(failed, "/error/code")).await?;
        self.send("DELETE", &path, Value::Null, call).await?;
        waiting(format!("the server failed to start: {}", text(failed, "/error/message")))
    }
}

#[async_trait]
impl Client for Cloud {
    async fn list_offers(&self, query: &OfferQuery, call: &Call) -> Result<Vec<Offer>> {
        let currency = match self.currency.get() {
            Some(currency) => currency,
            None => {
                let body = self.send("GET", "/pricing", Value::Null, call).await?;
                self.currency.get_or_init(|| text(&body, "/pricing/currency").to_owned())
            }
        };
        let region = query.region.as_deref().unwrap_or(self.config.text("location"));
        let offer = |kind: &Value| {
            let here = kind["locations"].as_array()?.iter().find(|at| at["name"] == region)?;
            let price = kind["prices"].as_array()?.iter().find(|at| at["location"] == region);
            let bytes =
                |field: &str| (kind[field].as_f64().unwrap_or(0.0) * 1_073_741_824.0) as u64;
            (kind["deprecation"].is_null() && here["deprecation"].is_null()).then(|| Offer {
                id: self.offer_id(text(kind, "/name"), region),
                region: region.to_owned(),
                vcpu: kind["cores"].as_u64().unwrap_or(0),
                memory_bytes: bytes("memory"),
                disk_bytes: bytes("disk"),
                price_per_hour: price.and_then(|at| text(at, "/price_hourly/gross").parse().ok()),
                currency: currency.clone(),
                available: here["available"] == true,
                ..Offer::default()
            })
        };
        let kinds = self.all("server_types", "", call).await?;
        Ok(kinds.iter().filter_map(offer).filter(|offer| query.matches(offer)).collect())
    }

    async fn create(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        if let Some(machine) = self.find(call).await? {
            return self.follow(machine, call).await;
        }
        if let Some(code) = call.journal.get(FAILED) {
            call.journal.put(FAILED, "").await?;
            let is_kept = |class: &Class| matches!(class, Class::SoldOut | Class::InvalidConfig);
            let class = class_of(&code).filter(is_kept).unwrap_or(Class::ProviderError);
            let message = format!("the server failed to start ({code}) and was deleted");
            return Err(class.error(message).after(300));
        }
        let machine = self.post_server(request, call).await?;
        self.follow(machine, call).await
    }

    async fn get(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        Ok(self.server(id, call).await?.filter(|machine| machine.key == call.key.as_str()))
    }

    async fn delete(&self, id: &str, call: &Call) -> Result<()> {
        if self.owned(id, call).await?.state != State::Deleting {
            self.send("DELETE", &format!("/servers/{id}"), Value::Null, call).await?;
            if self.server(id, call).await?.is_none() {
                return Ok(());
            }
        }
        Err(Class::InProgress.error("the server is being deleted").after(2))
    }

    async fn list(&self, call: &Call) -> Result<Vec<Machine>> {
        let servers = self.all("servers", &format!("label_selector={KEY_LABEL}&"), call).await?;
        servers.iter().filter(|one| !key_of(one).is_empty()).map(|one| self.machine(one)).collect()
    }

    async fn find(&self, call: &Call) -> Result<Option<Machine>> {
        let filter = format!("label_selector={KEY_LABEL}%3D{}&", call.key);
        let servers = self.all("servers", &filter, call).await?;
        // A proxy may drop the selector, and then every server is returned.
        let found = servers.iter().find(|server| key_of(server) == call.key.as_str());
        found.map(|server| self.machine(server)).transpose()
    }

    async fn inspect(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        self.server(id, call).await
    }

    async fn power(&self, id: &str, action: Power, call: &Call) -> Result<()> {
        let action = match (action, self.owned(id, call).await?.state) {
            (Power::On, State::Running) | (Power::GracefulOff | Power::Off, State::Stopped) => {
                return Ok(());
            }
            (Power::On, _) => "poweron",
            (Power::GracefulOff, _) => "shutdown",
            (Power::Off, _) => "poweroff",
            (Power::Reset, _) => "reset",
            (Power::Nmi, _) => return Err(Error::unsupported("send an NMI")),
        };
        self.act(id, action, Value::Null, call).await
    }

    async fn reinstall(&self, id: &str, request: &CreateRequest, call: &Call) -> Result<()> {
        self.owned(id, call).await?;
        let body = json!({"image": request.image, "user_data": request.cloud_init(&call.key)});
        self.act(id, "rebuild", body, call).await
    }

    async fn rescue(&self, id: &str, call: &Call) -> Result<()> {
        self.owned(id, call).await?;
        // The reset is refused as `locked` until the first action ends.
        if !call.is_recent("rescueEnabled", 600) {
            let key = self.ssh_key_id(&ssh::public_key(&self.cx.ssh_identity()?)?, call).await?;
            self.act(id, "enable_rescue", json!({"type": "linux64", "ssh_keys": [key]}), call)
                .await?;
            call.stamp("rescueEnabled").await?;
        }
        self.act(id, "reset", Value::Null, call).await?;
        call.journal.put("rescueEnabled", "").await
    }

    async fn assign_floating_ip(&self, ip: IpAddr, machine: &[IpAddr], call: &Call) -> Result<()> {
        let listed = self.all("floating_ips", "", call).await?;
        let Some(floating) = listed.iter().find(|floating| covers(text(floating, "/ip"), ip))
        else {
            return Err(Class::NotFound.error(format!("the project has no floating IP {ip}")));
        };

        let servers = self.all("servers", "", call).await?;
        let found = servers.iter().find(|server| {
            let (v4, v6) =
                (text(server, "/public_net/ipv4/ip"), text(server, "/public_net/ipv6/ip"));
            machine.iter().any(|own| covers(v4, *own) || covers(v6, *own))
        });
        let Some(server) = found else {
            return Err(Class::NotFound.error("no server of the project has the node's public IP"));
        };

        let id = floating["id"].as_u64().ok_or_else(|| Error::malformed("floating IP ID"))?;
        let server = server["id"].as_u64().ok_or_else(|| Error::malformed("server ID"))?;
        if floating["server"] == server {
            return Ok(());
        }
        let path = format!("/floating_ips/{id}/actions/assign");
        self.send("POST", &path, json!({"server": server}), call).await?;
        Err(Class::InProgress.error("Hetzner has not assigned the floating IP yet").after(1))
    }

    async fn identify(&self, machine: &Machine, call: &Call) -> Result<String> {
        bootstrap::identify_by_key(&self.cx, machine, call).await
    }

    async fn bootstrap(&self, machine: &Machine, install: &Install, call: &Call) -> Result<()> {
        Shell::pinned(&self.cx, machine, call)?.install(install, call).await
    }

    async fn installed(&self, machine: &Machine, call: &Call) -> Result<()> {
        Shell::pinned(&self.cx, machine, call)?.finished().await
    }
}
