//! Hetzner Robot. A server carries its key in its name.
//!
//! Robot keeps nothing unique, so a server is reserved in the journal before it is renamed. An order is marked with an
//! SSH key that is named after the machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use futures::lock::Mutex;
use palisade_provider::{
    Call, Class, Client, Config, CreateRequest, Definition, Error, Field, FieldKind, Install, Kind,
    Machine, Offer, OfferQuery, Power, Provider, ProviderContext, Result, State, async_trait,
    capability::{ADOPT, BOOTSTRAP, LIST, POWER, RESCUE},
    http::{Request, Response, encode, items, text},
    ssh,
};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The name that offers a server to Palisade. Its disks will be erased, so an unnamed server does not count.
const FREE: &str = "palisade-free";
/// The name of a server that was given back with the cluster's data. For a tenant's, `-by-TENANT` follows.
const USED: &str = "palisade-used";
const PREFIX: &str = "palisade-";
/// The note that holds when an order was sent.
const ORDERED: &str = "ordered";
/// The note that holds when the ordered server was marked. It is not marked again if someone renames it.
const RECEIVED: &str = "received";
/// The note that holds when a reset or power button was last pressed.
const PRESSED: &str = "pressed";

/// The adapter `hetzner-robot`.
#[derive(Debug, Default)]
pub struct HetznerRobot;

impl Provider for HetznerRobot {
    fn definition(&self) -> Definition {
        let flag = |name, help| Field::new(name, FieldKind::Flag, help).or(false);
        Definition {
            id: "hetzner-robot",
            version: "1.0.0",
            provides: &[Kind::Metal],
            config: vec![
                Field::new("user", FieldKind::Text, "the webservice user"),
                Field::new("password", FieldKind::Secret, "its password"),
                Field::new("location", FieldKind::Text, "where servers are ordered").or("FSN1"),
                flag("allowOrders", "whether new servers may be ordered"),
                flag("trustFirstHostKey", "whether to continue if Robot reports no host key"),
                Field::new("endpoint", FieldKind::Url, "the API's URL")
                    .or("https://robot-ws.your-server.de"),
            ],
            capabilities: &[LIST, ADOPT, POWER, RESCUE, BOOTSTRAP],
            requests_per_hour: 120,
        }
    }

    fn connect(&self, config: Config, cx: ProviderContext) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(Robot { config, cx, rejected: Mutex::new(vec![]) }))
    }
}

pub(crate) struct Robot {
    pub config: Config,
    pub cx: ProviderContext,
    /// The hash of credentials that were rejected. Three failures block the address, so requests take turns.
    rejected: Mutex<Vec<u8>>,
}

fn error_of(response: &Response) -> Error {
    let (body, code) = (&response.body, text(&response.body, "/error/code"));
    let class = match (response.status, code) {
        (401, _) => Class::Unauthenticated,
        // The limit is a 403, sometimes without a body.
        (429, _) | (403, "RATE_LIMIT_EXCEEDED" | "") => {
            let interval = body["error"]["interval"].as_u64().unwrap_or(3600);
            let error = Class::RateLimited.error("Robot's request limit is reached");
            return error.after((interval / 6).clamp(1, 600));
        }
        (404, "SERVER_NOT_FOUND" | "NOT_FOUND") => Class::NotFound,
        (404, "RESET_NOT_AVAILABLE" | "BOOT_NOT_AVAILABLE") => Class::Unsupported,
        (400 | 403, _) => Class::InvalidConfig,
        (409, _) => Class::Locked,
        (412, _) => Class::SoldOut,
        _ => Class::ProviderError,
    };
    let fields = ["missing", "invalid"].into_iter().filter(|f| body["error"][*f].is_array());
    let fields: String = fields.map(|f| format!("; {f}: {}", body["error"][f])).collect();
    let message = text(body, "/error/message");
    class.error(format!("Robot returned {} {code}: {message}{fields}", response.status))
}

fn machine(server: &Value) -> Result<Machine> {
    let number =
        server["server_number"].as_u64().ok_or_else(|| Error::malformed("server_number"))?;
    let name = text(server, "/server_name");
    let v4 = server["server_ip"].as_str().map(str::to_owned);
    Ok(Machine {
        id: number.to_string(),
        key: name.strip_prefix(PREFIX).filter(|_| !is_spare(name)).unwrap_or_default().to_owned(),
        name: name.to_owned(),
        state: match text(server, "/status") {
            _ if server["cancelled"] == true => State::Deleted,
            "ready" => State::Running,
            "in process" | "in progress" => State::Pending,
            _ => State::Unknown,
        },
        offer: text(server, "/product").to_owned(),
        region: text(server, "/dc").split('-').next().unwrap_or_default().to_owned(),
        addresses: v4
            .into_iter()
            .chain(crate::first_host(text(server, "/server_ipv6_net")))
            .collect(),
    })
}

fn is_ours(machine: &Machine, call: &Call) -> bool {
    machine.key == call.key.as_str() && machine.state != State::Deleted
}

/// Whether a server with this name is offered to Palisade, and is no machine.
fn is_spare(name: &str) -> bool {
    name == FREE || name.starts_with(USED)
}

/// The name under which the call's owner gives a server back.
fn used_name(call: &Call) -> String {
    match call.owner.as_deref() {
        None => FREE.to_owned(),
        Some("") => USED.to_owned(),
        Some(tenant) => format!("{USED}-by-{tenant}"),
    }
}

/// Whether the call's owner may claim it. An installation overwrites too little to hide an earlier owner's data.
fn is_free(machine: &Machine, call: &Call) -> bool {
    (machine.name == FREE || machine.name == used_name(call)) && machine.state == State::Running
}

fn used_by_another(server: &Machine) -> String {
    format!(
        "server {} holds the data of an earlier owner; run `blkdiscard --zeroout` on each of its disks in the rescue \
         system, and name it {FREE} in Robot",
        server.id
    )
}

impl Robot {
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
        call: &Call,
    ) -> Result<Value> {
        let password = self.config.secret("password", &self.cx)?;
        let basic = STANDARD.encode(format!("{}:{password}", self.config.text("user")));
        let digest = Sha256::digest(&basic).to_vec();
        let mut rejected = self.rejected.lock().await;
        if *rejected == digest {
            return Err(Class::Unauthenticated.error("Robot has rejected this user and password"));
        }
        let request = Request::new(method, self.config.url(path)).form(form);
        let response =
            self.cx.send(request.header("authorization", format!("Basic {basic}")), call);
        let response = response.await?;
        if response.status == 401 {
            *rejected = digest;
        }
        if response.is_success() { Ok(response.body) } else { Err(error_of(&response)) }
    }

    /// A list without the wrapper of each item. Robot returns 404 for an empty one.
    async fn all(&self, path: &str, wrapper: &str, call: &Call) -> Result<Vec<Value>> {
        match self.send("GET", path, &[], call).await {
            Ok(body) => Ok(items(&body, "")?.iter().map(|item| item[wrapper].clone()).collect()),
            Err(error) if error.class == Class::NotFound => Ok(vec![]),
            Err(error) => Err(error),
        }
    }

    async fn servers(&self, call: &Call) -> Result<Vec<Machine>> {
        self.all("/server", "server", call).await?.iter().map(machine).collect()
    }

    async fn server(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        match self.send("GET", &format!("/server/{}", encode(id)), &[], call).await {
            Ok(body) => machine(&body["server"]).map(Some),
            Err(error) if error.class == Class::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub async fn owned(&self, id: &str, call: &Call) -> Result<Machine> {
        match self.server(id, call).await? {
            Some(server) if is_ours(&server, call) => Ok(server),
            Some(server) if !is_spare(&server.name) && server.state != State::Deleted => {
                Err(Class::AccessDenied.error(format!("server {id} is not this machine")))
            }
            _ => Err(Class::NotFound.error(format!("server {id} has been given back"))),
        }
    }

    async fn rename(&self, id: &str, name: &str, call: &Call) -> Result<()> {
        self.send("POST", &format!("/server/{id}"), &[("server_name", name)], call).await.map(drop)
    }

    /// Puts the call's key on a server, and reads it back.
    async fn mark(&self, id: &str, call: &Call) -> Result<Machine> {
        self.rename(id, &format!("{PREFIX}{}", call.key), call).await?;
        let lost = || Class::Locked.error(format!("someone else renamed server {id}"));
        self.get(id, call).await?.ok_or_else(lost)
    }

    /// Registers a public key, and returns its fingerprint.
    pub async fn register(&self, name: &str, key: &str, call: &Call) -> Result<String> {
        let entry = match self.send("POST", "/key", &[("name", name), ("data", key)], call).await {
            Ok(body) => body["key"].clone(),
            Err(error) if error.class == Class::Locked => {
                let mut all = self.all("/key", "key", call).await?.into_iter();
                all.find(|one| ssh::without_comment(text(one, "/data")) == key).ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        entry["fingerprint"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| Error::malformed("fingerprint"))
    }

    /// The server that this machine's order delivered. `None`: there is no order, or no server any more.
    async fn delivered(&self, call: &Call) -> Result<Option<Machine>> {
        if call.journal.get(ORDERED).is_none() || call.journal.get(RECEIVED).is_some() {
            return Ok(None);
        }
        let name = format!("{PREFIX}{}", call.key);
        let is_marked = |order: &&Value| {
            let keys = items(order, "/authorized_key").unwrap_or_default();
            order["status"] != "cancelled" && keys.iter().any(|key| text(key, "/key/name") == name)
        };
        let waiting = |what: String| Err(Class::InProgress.error(what).after(120));
        let orders = self.all("/order/server/transaction", "transaction", call).await?;
        let Some(order) = orders.iter().find(is_marked) else {
            if call.is_recent(ORDERED, 900) {
                return waiting("waiting to see whether Robot received the order".to_owned());
            }
            return Ok(None);
        };
        let Some(number) = order["server_number"].as_u64() else {
            return waiting(format!("order {} is in process", text(order, "/id")));
        };
        match self.server(&number.to_string(), call).await? {
            Some(server) if server.state != State::Deleted => {
                let server = self.mark(&server.id, call).await?;
                call.stamp(RECEIVED).await.map(|()| Some(server))
            }
            _ => Ok(None),
        }
    }

    async fn order(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        // A marker that the order echoes. Nobody has a private key for a hash.
        let blob =
            [b"\0\0\0\x0bssh-ed25519\0\0\0\x20", &Sha256::digest(call.key.as_str())[..]].concat();
        let key = format!("ssh-ed25519 {}", STANDARD.encode(blob));
        let marker = self.register(&format!("{PREFIX}{}", call.key), &key, call).await?;
        let mut fingerprints = BTreeSet::from([marker]);
        for key in request.ssh_keys.iter().map(|key| ssh::without_comment(key)) {
            fingerprints.insert(self.register(&crate::key_name(&key), &key, call).await?);
        }
        let mut form = vec![
            ("product_id", request.offer.as_str()),
            ("location", self.config.text("location")),
            ("addon[]", "primary_ipv4"),
        ];
        form.extend(fingerprints.iter().map(|one| ("authorized_key[]", one.as_str())));
        call.journal.put(RECEIVED, "").await?;
        call.stamp(ORDERED).await?;
        match self.send("POST", "/order/server/transaction", &form, call).await {
            Ok(_) => Err(Class::InProgress.error("the server is ordered").after(120)),
            Err(error) if error.class == Class::ProviderError => Err(error),
            Err(refused) => call.journal.put(ORDERED, "").await.and(Err(refused)),
        }
    }

    /// Whether the request has an SSH key other than the account's, which a bootstrap delivers.
    fn has_user_keys(&self, request: &CreateRequest) -> Result<bool> {
        if request.ssh_keys.is_empty() || self.cx.ssh_key.is_none() {
            return Ok(!request.ssh_keys.is_empty());
        }
        let own = ssh::public_key(&self.cx.ssh_identity()?)?;
        Ok(request.ssh_keys.iter().any(|key| *key != own))
    }

    /// Presses a button, at most once a minute. It is noted first, because the request cannot be repeated safely.
    pub async fn press(&self, id: &str, button: &str, call: &Call) -> Result<()> {
        if call.is_recent(PRESSED, 60) {
            return Err(Class::InProgress.error("waiting for the last reset").after(20));
        }
        call.stamp(PRESSED).await?;
        self.send("POST", &format!("/reset/{id}"), &[("type", button)], call).await.map(drop)
    }
}

#[async_trait]
impl Client for Robot {
    async fn list_offers(&self, query: &OfferQuery, call: &Call) -> Result<Vec<Offer>> {
        let offer = |id: &str, region: &str, available| Offer {
            id: id.to_owned(),
            kind: Kind::Metal,
            region: region.to_owned(),
            currency: "EUR".to_owned(),
            available,
            ..Offer::default()
        };
        let mut offers: BTreeMap<String, Offer> = BTreeMap::new();
        if self.config.get("allowOrders") == true {
            let location = self.config.text("location");
            for product in self.all("/order/server/product", "product", call).await? {
                let prices = items(&product, "/prices")?;
                let Some(at) = prices.iter().find(|at| at["location"] == location) else {
                    continue;
                };
                let monthly =
                    text(at, "/price/gross").parse::<f64>().ok().map(|price| price / 730.0);
                let price_per_hour = text(at, "/price/hourly_gross").parse().ok().or(monthly);
                let id = text(&product, "/id");
                offers.insert(id.to_owned(), Offer { price_per_hour, ..offer(id, location, true) });
            }
        }
        for server in self.servers(call).await?.iter().filter(|one| one.name.starts_with(PREFIX)) {
            for id in [server.offer.clone(), format!("server:{}", server.id)] {
                let new = offer(&id, &server.region, false);
                offers.entry(id).or_insert(new).available |=
                    is_spare(&server.name) && server.state == State::Running;
            }
        }
        Ok(offers.into_values().filter(|offer| query.matches(offer)).collect())
    }

    async fn create(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        if request.user_data.is_some() {
            return Err(Error::unsupported("deliver user data"));
        }
        let mut servers = self.servers(call).await?;
        if let Some(server) = servers.iter().find(|server| is_ours(server, call)) {
            return Ok(server.clone());
        }
        if let Some(server) = self.delivered(call).await? {
            return Ok(server);
        }
        let number = request.offer.strip_prefix("server:");
        let may_order = number.is_none() && self.config.get("allowOrders") == true;
        // A claim only renames a server, so only an order can deliver keys.
        if self.has_user_keys(request)? {
            if may_order {
                return self.order(request, call).await;
            }
            return Err(Error::unsupported(
                "put SSH keys on a server that already exists; omit them, or order a product with allowOrders",
            ));
        }
        servers.retain(|one| number.map_or(one.offer == request.offer, |number| one.id == number));
        // An earlier rename may still arrive, so the server chosen then is tried first.
        let chosen = call.journal.get("server");
        servers.sort_by_key(|server| Some(&server.id) != chosen.as_ref());
        for server in servers.iter().filter(|server| is_free(server, call)) {
            if call.journal.reserve(&format!("server/{}", server.id)).await? {
                call.journal.put("server", &server.id).await?;
                call.journal.put(ORDERED, "").await?;
                return self.mark(&server.id, call).await;
            }
        }
        let used =
            servers.iter().find(|one| one.name.starts_with(USED) && one.name != used_name(call));
        match (number, used) {
            (Some(_), Some(used)) => Err(Class::Conflict.error(used_by_another(used))),
            (Some(number), None) => Err(Class::Conflict.error(format!(
                "server {number} is not free; to let Palisade erase and use it, name it {FREE} in Robot"
            ))),
            (None, _) if may_order => self.order(request, call).await,
            (None, Some(used)) => Err(Class::SoldOut.error(used_by_another(used))),
            (None, None) => Err(Class::SoldOut.error(format!(
                "no {} server is named {FREE}, and the account does not set allowOrders",
                request.offer
            ))),
        }
    }

    async fn get(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        Ok(self.server(id, call).await?.filter(|server| is_ours(server, call)))
    }

    /// Cancels a server that was ordered, and keeps one that was claimed for the same owner.
    async fn delete(&self, id: &str, call: &Call) -> Result<()> {
        self.owned(id, call).await?;
        if call.journal.get(ORDERED).is_none() {
            return self.rename(id, &used_name(call), call).await;
        }
        let path = format!("/server/{id}/cancellation");
        let terms = self.send("GET", &path, &[], call).await?;
        let date = terms["cancellation"]["earliest_cancellation_date"].as_str().unwrap_or("now");
        // Robot requires `reserve_location` if a reservation is possible, and always accepts `false`.
        let form = [("cancellation_date", date), ("reserve_location", "false")];
        self.send("POST", &path, &form, call).await.map(drop)
    }

    async fn list(&self, call: &Call) -> Result<Vec<Machine>> {
        let mut servers = self.servers(call).await?;
        servers.retain(|server| !server.key.is_empty() && server.state != State::Deleted);
        Ok(servers)
    }

    async fn find(&self, call: &Call) -> Result<Option<Machine>> {
        match self.servers(call).await?.into_iter().find(|server| is_ours(server, call)) {
            None => self.delivered(call).await,
            found => Ok(found),
        }
    }

    async fn inspect(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        let Some(server) = self.server(id, call).await? else { return Ok(None) };
        if is_spare(&server.name) {
            return Err(Class::Conflict.error(format!(
                "the name {} lets Palisade erase server {id}; rename it in Robot",
                server.name
            )));
        }

        // No other machine may claim it, whatever it is named later.
        if !call.journal.reserve(&format!("server/{}", server.id)).await? {
            return Err(Class::Conflict.error(format!("server {id} belongs to another machine")));
        }
        Ok(Some(server))
    }

    async fn power(&self, id: &str, action: Power, call: &Call) -> Result<()> {
        self.owned(id, call).await?;
        let reset = self.send("GET", &format!("/reset/{id}"), &[], call).await?;
        // The power button toggles, so it is pressed only when the state is known.
        let button = match (action, text(&reset, "/reset/operating_status")) {
            (Power::Nmi, _) => return Err(Error::unsupported("send an NMI")),
            (Power::Reset, _) => "hw",
            (Power::On, "running") | (Power::GracefulOff | Power::Off, "shut off") => return Ok(()),
            (Power::On, "shut off") | (Power::GracefulOff, "running") => "power",
            (Power::Off, "running") => "power_long",
            _ => return Err(Error::unsupported("tell whether this server is powered on")),
        };
        self.press(id, button, call).await
    }

    async fn rescue(&self, id: &str, call: &Call) -> Result<()> {
        self.rescue_shell(&self.owned(id, call).await?, call).await.map(drop)
    }

    async fn identify(&self, machine: &Machine, call: &Call) -> Result<String> {
        self.rescue_shell(machine, call).await?.identify(call).await
    }

    async fn bootstrap(&self, machine: &Machine, install: &Install, call: &Call) -> Result<()> {
        self.start_install(machine, install, call).await
    }

    async fn installed(&self, machine: &Machine, call: &Call) -> Result<()> {
        self.finish_install(machine, call).await
    }
}
