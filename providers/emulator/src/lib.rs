//! Emulators of the providers' APIs, with fault injection. Tests call them in process; [`serve`] puts one on a socket.

mod clock;
pub mod hcloud;
mod host;
pub mod proxmox;
pub mod redfish;
pub mod robot;
mod serve;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use palisade_provider::{
    Class, Result,
    http::{Http, Request, Response},
};
use serde_json::Value;

pub use crate::{
    clock::VirtualClock,
    host::{FakeHost, Host, private_key},
    serve::serve,
};

/// The credential that every emulator accepts.
pub const TOKEN: &str = "EmulatorToken7f3a9c1d5e8b2046";

/// A parsed request.
pub struct Incoming {
    /// The method.
    pub method: String,
    /// The decoded segments of the path.
    pub path: Vec<String>,
    /// The fields of the query and of a form body.
    pub fields: Vec<(String, String)>,
    /// A JSON body.
    pub json: Value,
    /// The `Authorization` header.
    pub authorization: String,
    /// The emulator's time.
    pub now_ms: u64,
}

impl Incoming {
    fn parse(request: &Request, now_ms: u64) -> Self {
        let pairs =
            |text: &str| form_urlencoded::parse(text.as_bytes()).into_owned().collect::<Vec<_>>();
        let (path, query) = target(request).split_once('?').unwrap_or((target(request), ""));
        let json: Value = serde_json::from_str(&request.body).unwrap_or_default();
        let form = if json.is_null() { pairs(&request.body) } else { vec![] };
        let decoded = |part: &str| pairs(&format!("a={part}")).remove(0).1;
        Self {
            method: request.method.clone(),
            path: path.split('/').filter(|part| !part.is_empty()).map(decoded).collect(),
            fields: [pairs(query), form].concat(),
            json,
            authorization: request.headers.get("authorization").cloned().unwrap_or_default(),
            now_ms,
        }
    }

    /// A field, or an empty string.
    #[must_use]
    pub fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|field| field.0 == name).map_or("", |field| &field.1)
    }

    fn segments(&self) -> Vec<&str> {
        self.path.iter().map(String::as_str).collect()
    }
}

/// The path and query of a request.
fn target(request: &Request) -> &str {
    let rest = request.url.split_once("://").map_or(&*request.url, |(_, rest)| rest);
    rest.find('/').map_or("/", |at| &rest[at..])
}

/// The state and behaviour of one API.
pub trait Api: Send + 'static {
    /// Completes whatever is due by this time.
    fn advance(&mut self, now_ms: u64);

    /// Responds to a request.
    fn handle(&mut self, request: &Incoming) -> Response;

    /// How many machines are rented.
    fn rented(&self) -> usize;
}

/// What happens to a request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// It gets this response, and has no effect.
    Respond(Response),
    /// It takes effect, and the connection breaks.
    LoseResponse,
    /// It never arrives, and the caller waits forever.
    HangBefore,
    /// It takes effect, and the caller waits forever.
    HangAfter,
    /// It arrives at [`Emulator::deliver_delayed`], and the caller waits forever.
    Delay,
}

#[derive(Default)]
struct Wire {
    log: Vec<String>,
    /// The start of `METHOD /path`, how many such requests pass first, and the fault.
    faults: Vec<(String, usize, Fault)>,
    delayed: Vec<Request>,
}

/// An API behind a network that can fail.
pub struct Emulator<A> {
    api: Mutex<A>,
    wire: Mutex<Wire>,
    now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl<A: Api> Emulator<A> {
    /// An emulator that reads the time, in milliseconds, from `now_ms`.
    pub fn new(api: A, now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { api: Mutex::new(api), wire: Mutex::default(), now_ms: Box::new(now_ms) })
    }

    /// The API's state as of now, to inspect or change.
    pub fn api(&self) -> MutexGuard<'_, A> {
        let mut api = self.api.lock().unwrap_or_else(PoisonError::into_inner);
        api.advance((self.now_ms)());
        api
    }

    fn wire(&self) -> MutexGuard<'_, Wire> {
        self.wire.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a fault to one request that starts with `pattern`, such as `POST /v1/servers`, after `skip` have passed.
    pub fn inject(&self, pattern: &str, skip: usize, fault: Fault) {
        self.wire().faults.push((pattern.to_owned(), skip, fault));
    }

    /// Whether an injected fault has not happened yet.
    pub fn has_faults(&self) -> bool {
        !self.wire().faults.is_empty()
    }

    /// How many requests so far started with `pattern`.
    pub fn count(&self, pattern: &str) -> usize {
        self.wire().log.iter().filter(|line| line.starts_with(pattern)).count()
    }

    /// Lets delayed requests arrive.
    pub fn deliver_delayed(&self) {
        let delayed = std::mem::take(&mut self.wire().delayed);
        for request in &delayed {
            self.handle(request);
        }
    }

    fn handle(&self, request: &Request) -> Response {
        self.api().handle(&Incoming::parse(request, (self.now_ms)()))
    }

    fn fault_for(&self, request: &Request) -> Option<Fault> {
        let (line, mut wire) = (format!("{} {}", request.method, target(request)), self.wire());
        let at = wire.faults.iter().position(|fault| line.starts_with(&fault.0));
        wire.log.push(line);
        let at = at?;
        if wire.faults[at].1 == 0 {
            return Some(wire.faults.remove(at).2);
        }
        wire.faults[at].1 -= 1;
        None
    }
}

#[async_trait]
impl<A: Api> Http for Emulator<A> {
    async fn send(&self, request: Request) -> Result<Response> {
        match self.fault_for(&request) {
            None => return Ok(self.handle(&request)),
            Some(Fault::Respond(response)) => return Ok(response),
            Some(Fault::LoseResponse) => {
                self.handle(&request);
                return Err(Class::ProviderError.error("connection reset by peer"));
            }
            Some(Fault::HangBefore) => {}
            Some(Fault::HangAfter) => drop(self.handle(&request)),
            Some(Fault::Delay) => self.wire().delayed.push(request),
        }
        std::future::pending().await
    }
}
