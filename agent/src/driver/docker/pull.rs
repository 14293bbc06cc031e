//! Pulls images. All instances that need the same image with the same credentials share one pull.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bollard::{auth::DockerCredentials, errors::Error, query_parameters::CreateImageOptions};
use futures::{
    FutureExt, StreamExt,
    channel::oneshot,
    future::{Shared, select},
};
use hyper::header::HeaderValue;
use palisade_proto::agent::InstanceSpec;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    ENGINE_UNAVAILABLE, IMAGE_PULLING, Inner, PENDING_AFTER,
    api::{self, Image},
    connection::Connection,
    lock,
    reference::Reference,
};
use crate::driver::Problem;

/// A pull for which no instance has waited this long is cancelled.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

/// The code of a pull that the registry has answered with the status 429.
pub(super) const RATE_LIMITED: &str = "IMAGE_PULL_RATE_LIMITED";

/// What to pull.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) reference: Reference,
    /// The credentials, and the secret that they come from as `tenant/name`.
    pub(super) login: Option<(DockerCredentials, String)>,
    /// The spec has a pull secret, which need not have credentials for this registry.
    pub(super) has_secret: bool,
}

impl Request {
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.reference == other.reference
            && self.login == other.login
            && self.has_secret == other.has_secret
    }

    pub(super) fn secret(&self) -> Option<&str> {
        self.login.as_ref().map(|(_, secret)| secret.as_str())
    }
}

pub(super) struct Pull {
    request: Request,
    /// Bytes received and total bytes, by layer.
    layers: Mutex<BTreeMap<String, (i64, i64)>>,
    wanted_at: Mutex<Instant>,
    /// However the task ends, its sender goes away, which wakes all waiters.
    outcome: Shared<oneshot::Receiver<Result<Image, Problem>>>,
}

/// The pull that each instance waits for, until it has taken the outcome.
#[derive(Default)]
pub(super) struct Pulls(BTreeMap<String, Arc<Pull>>);

impl Pulls {
    pub(super) fn forget_abandoned(&mut self) {
        self.0.retain(|_, pull| !pull.is_abandoned());
    }

    /// Whether the instance waits for this pull, or an image of the repository may be arriving with credentials.
    pub(super) fn concern(&self, id: &str, request: &Request) -> bool {
        let repository = request.reference.repository();
        self.0.get(id).is_some_and(|pull| pull.request.is_same(request))
            || self.0.values().filter(|pull| pull.is_active()).any(|pull| {
                pull.request.login.is_some() && pull.request.reference.repository() == repository
            })
    }
}

impl Pull {
    fn is_active(&self) -> bool {
        self.outcome.clone().now_or_never().is_none()
    }

    fn is_abandoned(&self) -> bool {
        lock(&self.wanted_at).elapsed() > ABANDONED_AFTER
    }

    fn progress(&self) -> Problem {
        let sum = |(done, all), layer: &(i64, i64)| (done + (layer.0 >> 10), all + (layer.1 >> 10));
        let amount = match lock(&self.layers).values().fold((0, 0), sum) {
            (_, 0) => String::new(),
            (done, all) if all < 10 << 10 => format!(": {done} of {all} KiB"),
            (done, all) => format!(": {} of {} MiB", done >> 10, all >> 10),
        };
        Problem::new(IMAGE_PULLING, format!("pulling {}{amount}", self.request.reference.full()))
    }

    /// Reads the engine's response to its end, since an error can come after the status 200.
    async fn download(&self, engine: &Connection, stall: Duration) -> Result<(), Problem> {
        let Request { reference, login, .. } = &self.request;
        let options = CreateImageOptions {
            from_image: Some(reference.repository()),
            tag: Some(reference.version.clone()),
            ..CreateImageOptions::default()
        };
        let mut docker = engine.docker.clone().with_timeout(stall * 2);
        let header = reference.auth_header(login.as_ref().map(|login| &login.0), engine.is_podman);
        if let Some(header) = header {
            let mut header = HeaderValue::try_from(header)
                .map_err(|error| Problem::new("SECRET_NOT_USABLE", error.to_string()))?;
            header.set_sensitive(true);
            docker = docker.with_request_modifier(move |mut request| {
                request.headers_mut().insert("x-registry-auth", header.clone());
                request
            });
        }
        let mut messages = pin!(docker.create_image(Some(options), None, None));
        let stalled = || {
            let (name, seconds) = (reference.full(), stall.as_secs());
            let why =
                format!("cannot pull {name}: no progress for {seconds} s; check the registry");
            Problem::new("IMAGE_PULL_STALLED", why)
        };
        let (mut deadline, mut last) = (Instant::now() + stall, BTreeMap::new());
        while let Some(message) =
            timeout_at(deadline, messages.next()).await.map_err(|_| stalled())?
        {
            let message = message.map_err(|error| failure(&self.request, &error))?;
            // The containerd image store repeats a layer's message while nothing arrives.
            let bytes = message.progress_detail.as_ref().and_then(|bytes| bytes.current);
            if last.insert((message.id.clone(), message.status.clone()), bytes) != Some(bytes) {
                deadline = Instant::now() + stall;
            } else if Instant::now() >= deadline {
                return Err(stalled());
            }
            let Some(layer) = message.id else { continue };
            let mut layers = lock(&self.layers);
            match (message.status.as_deref(), message.progress_detail) {
                (Some("Downloading"), Some(bytes)) => {
                    layers.insert(layer, (bytes.current.unwrap_or(0), bytes.total.unwrap_or(0)));
                }
                (Some("Download complete"), _) => {
                    layers.entry(layer).and_modify(|(done, all)| *done = *all);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Starts or joins a pull and waits a moment for it. `IMAGE_PULLING` means that the caller should come again.
    pub(super) async fn pull(
        self: &Arc<Self>,
        engine: &Arc<Connection>,
        spec: &InstanceSpec,
        request: &Request,
    ) -> Result<Image, Problem> {
        let id = &spec.id;
        let is_waiting = lock(&self.pulls).0.contains_key(id);
        let paused = lock(&self.pull_failures).pausing(request, spec, Instant::now());
        if let Some(problem) = paused.filter(|_| !is_waiting) {
            return Err(problem);
        }

        let pull = self.join(engine, id, request);
        *lock(&pull.wanted_at) = Instant::now();
        let outcome = timeout(PENDING_AFTER, pull.outcome.clone()).await;
        let outcome = outcome.map_err(|_| pull.progress())?;
        lock(&self.pulls).0.remove(id);
        let outcome = outcome.map_err(|_| pull.progress())?;

        let mut failures = lock(&self.pull_failures);
        match outcome {
            Ok(image) => {
                failures.forget(request);
                Ok(image)
            }
            Err(problem) if problem.code == ENGINE_UNAVAILABLE => Err(problem),
            Err(problem) => Err(failures.add(request, spec, problem, Instant::now())),
        }
    }

    fn join(self: &Arc<Self>, engine: &Arc<Connection>, id: &str, request: &Request) -> Arc<Pull> {
        let mut pulls = lock(&self.pulls);
        let is_it = |pull: &&Arc<Pull>| pull.request.is_same(request) && !pull.is_abandoned();
        let own = pulls.0.get(id).filter(is_it);
        let found = own.or_else(|| pulls.0.values().filter(is_it).find(|pull| pull.is_active()));
        let pull = found.cloned().unwrap_or_else(|| self.begin(engine.clone(), request.clone()));
        pulls.0.insert(id.to_owned(), pull.clone());
        pull
    }

    fn begin(self: &Arc<Self>, engine: Arc<Connection>, request: Request) -> Arc<Pull> {
        tracing::info!(image = request.reference.full(), "pulling");
        let (done, outcome) = oneshot::channel();
        let wanted_at = Mutex::new(Instant::now());
        let pull = Arc::new(Pull {
            request,
            layers: Mutex::default(),
            wanted_at,
            outcome: outcome.shared(),
        });
        let (inner, shared) = (self.clone(), pull.clone());
        self.spawn(async move {
            let work = pin!(async { _ = done.send(inner.fetch(&engine, &pull).await) });
            let abandoned = pin!(async {
                while !pull.is_abandoned() {
                    sleep(PENDING_AFTER).await;
                }
            });
            select(work, abandoned).await;
        });
        shared
    }

    async fn fetch(&self, engine: &Connection, pull: &Pull) -> Result<Image, Problem> {
        let name = pull.request.reference.full();
        let before = engine.image(&name).await?;
        pull.download(engine, Duration::from_secs(self.settings.pull_stall_seconds)).await?;
        let image = engine.image(&name).await?.ok_or_else(|| {
            Problem::new(
                "IMAGE_PULL_FAILED",
                format!("the engine does not have {name} after the pull"),
            )
        })?;
        let is_new = before.is_none_or(|before| before.id != image.id);
        self.ledger.lock().await.pulled(&image.id, &pull.request, is_new).await?;
        Ok(image)
    }
}

/// Whether the registry denies having an image that the engine has.
pub(super) async fn is_missing(engine: &Connection, request: Request, limit: Duration) -> bool {
    let (wanted_at, outcome) = (Mutex::new(Instant::now()), oneshot::channel().1.shared());
    let pull = Pull { request, layers: Mutex::default(), wanted_at, outcome };
    pull.download(engine, limit).await.is_err_and(|problem| problem.code == "IMAGE_NOT_FOUND")
}

fn failure(request: &Request, error: &Error) -> Problem {
    let (Error::DockerResponseServerError { message, .. }
    | Error::DockerStreamError { error: message }) = error
    else {
        return api::unavailable(error);
    };
    let lower = message.to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| lower.contains(word));
    let denials = ["unauthorized", "denied", "403 forbidden", "no basic auth", "invalid username"];
    let (code, hint) = if has(&["storing credentials in temporary auth file"]) {
        ("IMAGE_PULL_FAILED", "; put containers-auth.json first in Podman's credential-helpers")
    } else if has(&["toomanyrequests", "too many requests", "rate limit"]) {
        // With the containerd image store, the message has only the registry's own words.
        let hint = match request.login {
            Some(_) => {
                "; the registry limits the pulls of this account (429): wait, or use a mirror"
            }
            None => {
                "; the registry limits the pulls from this node's address (429): wait, use a mirror, or run `docker login` and `palisade up --with-registry-auth`"
            }
        };
        (RATE_LIMITED, hint)
    } else if has(&denials) {
        let hint = match request.login {
            Some(_) => {
                "; check the name and the credentials in task.container.pullSecret; `palisade up --with-registry-auth` renews a login that it has stored"
            }
            None if request.has_secret => {
                "; the pull secret has no password for this registry, as when Docker keeps it in a credential helper (`credsStore`); store USER:PASSWORD in the secret instead"
            }
            None => {
                "; check the name; for a private image, run `docker login` and `palisade up --with-registry-auth`, or set task.container.pullSecret"
            }
        };
        ("IMAGE_PULL_DENIED", hint)
    } else if has(&["manifest unknown", "not found", "name unknown"])
        && !has(&["content descriptor"])
    {
        ("IMAGE_NOT_FOUND", "; check the name and the tag")
    } else {
        ("IMAGE_PULL_FAILED", "")
    };
    let (name, message) = (request.reference.full(), api::shortened(message));
    Problem::new(code, format!("cannot pull {name}: {message}{hint}"))
}
