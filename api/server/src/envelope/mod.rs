//! The request pipeline: the steps that every call passes through, regardless of its transport.
//!
//! Authenticate → find the method → parse → find the tenant → authorize → validate → idempotency → handler → commit
//! with the audit record → respond.
//!
//! # Invariants
//! - `ENV-1` A handler runs only for a principal that may perform the method's action on the resource in the input.
//!   Anyone may call the methods whose action is [`PUBLIC`].
//! - `ENV-2` Every mutation by an authenticated caller leaves one audit record if its input is valid or its permission
//!   is denied, unless it is rate-limited (`RATE-3`). The record commits with the writes of an applied mutation, and on
//!   its own for a rejected one or for an action, whose effect is not a transaction. A destructive action leaves one
//!   more (`ACT-3`).
//! - `ENV-3` Queries never write.
//! - `ENV-4` A write gets a response within [`WRITE_BUDGET`] of time spent in the pipeline. The initial read, the
//!   commit and the audit record of a rejection share that budget.
//! - `ENV-5` A writer is authenticated and authorized on a linearizable view, so a lagging replica never accepts a
//!   write with a permission that was revoked before the request.

mod action;
mod admit;
mod approval;
mod page;
mod past;
mod public;
mod record;
mod route;
mod settings;
mod tenant;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, Error, Handler, MethodContext, MethodKind, Principal, Registry, Resource,
    Result, When,
    harms::{Consent, HarmKind},
    id,
    method::{ByteStream, PUBLIC},
    ports::Credential,
    secrets::without_credentials,
};
use palisade_state::{
    StoreError, Tx, View,
    command::{AuditDraft, Idempotency},
    commit::Committed,
    past::Kept,
    port::timeout,
};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{
    Limits, json,
    metrics::Metrics,
    presented::Presented,
    problem,
    propose::{Once, WRITE_BUDGET, WRITE_BUDGET_MS, commit_once},
    rate::Rates,
};

pub use page::Page;
pub(crate) use page::{LIMIT_DEFAULT, LIMIT_MAX};
pub(crate) use route::routes as routes_of;
pub use route::{FieldKind, Route};

/// The maximum length of an audit record's resource. A rejected name can be as long as the whole request.
const RECORDED_CHARS_MAX: usize = 512;

const NO_QUORUM: StoreError = StoreError::NoQuorum { waited_ms: WRITE_BUDGET_MS };

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Contains every write acknowledged before.
    #[default]
    Linearizable,
    /// This replica's current state, without waiting.
    Local,
    /// At least this revision.
    AtRevision(u64),
}

/// The caller of a method.
#[derive(Clone, Debug)]
pub enum Caller {
    /// A caller that presents this credential.
    Credential(Credential),
    /// Code in this process, with its own principal. It is authorized like any other caller.
    Internal(Principal),
}

/// The options of a call, in addition to its input.
#[derive(Clone, Debug, Default)]
pub struct CallOptions {
    /// The id for logs, audit records and the problem document. Generated if empty.
    pub request_id: String,
    /// The caller's `Idempotency-Key`.
    pub idempotency_key: Option<String>,
    /// Whether to only report what would be done.
    pub dry_run: bool,
    /// The revision that `If-Match` names.
    pub if_match: Option<u64>,
    /// The consistency level of a read.
    pub consistency: Consistency,
    /// Which page of a list to return.
    pub page: Page,
    /// The point in time to read. `None` reads the present.
    pub at: Option<When>,
}

/// The body of a response.
pub enum Reply {
    /// A JSON document.
    Json(Value),
    /// A stream of bytes.
    Stream(ByteStream),
}

/// A response.
pub struct Answer {
    /// The body.
    pub reply: Reply,
    /// The revision that it reflects.
    pub revision: u64,
    /// The record's own revision, when it has one.
    pub etag: Option<u64>,
    /// Whether it is the replayed response of an earlier call with the same key.
    pub replayed: bool,
    /// Whether the call is pending approval and has not run. The body is then the approval's record (`QUO-6`).
    pub held: bool,
}

impl Answer {
    /// A response with no entity tag that is neither replayed nor held.
    fn new(reply: Reply, revision: u64) -> Self {
        Self { reply, revision, etag: None, replayed: false, held: false }
    }
}

/// An authenticated caller, and the view that it was authenticated on.
#[derive(Clone)]
pub struct Authenticated {
    /// The caller.
    pub principal: Principal,
    /// The view that the call reads.
    pub view: View,
    /// The time taken to get the view, which counts against a write's budget.
    pub spent: Duration,
}

/// The request pipeline for all methods.
pub struct Envelope {
    context: Context,
    routes: BTreeMap<String, Arc<Route>>,
    metrics: Metrics,
    rates: Arc<Rates>,
    /// The tables that support point-in-time reads.
    kept: Vec<Kept>,
}

impl Envelope {
    /// Creates the pipeline for the methods of all modules.
    ///
    /// # Errors
    /// `INVALID_CONFIG` when two methods have one id.
    pub fn new(
        registry: &Registry,
        context: Context,
        metrics: Metrics,
        limits: &Limits,
    ) -> Result<Self> {
        let mut routes = BTreeMap::new();
        for route in route::routes(registry) {
            let id = route.id.clone();
            if routes.insert(id.clone(), Arc::new(route)).is_some() {
                return Err(Error::new(
                    Code::InvalidConfig,
                    format!("method {id} is registered twice"),
                ));
            }
        }
        let rates = Rates::new(context.rt.clone(), limits, metrics.clone());
        Ok(Self { context, routes, metrics, rates, kept: registry.kept() })
    }

    /// The rate limiter.
    pub(crate) fn rates(&self) -> &Arc<Rates> {
        &self.rates
    }

    /// The ports.
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The API's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// All methods by id.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    /// A method by id.
    ///
    /// # Errors
    /// `NOT_FOUND`, with the closest id as a hint.
    pub fn find(&self, method: &str) -> Result<&Arc<Route>> {
        self.routes.get(method).ok_or_else(|| {
            let error = Error::not_found("method", method);
            match palisade_contract::input::nearest(method, self.routes.keys().map(String::as_str))
            {
                Some(near) => error.hint(format!("did you mean {near}?")),
                None => error,
            }
        })
    }

    /// Calls a method from within the process, through the same steps as over REST.
    ///
    /// # Errors
    /// The error of the step that failed.
    pub async fn call(
        &self,
        method: &str,
        input: Value,
        caller: Caller,
        options: CallOptions,
    ) -> Result<Answer> {
        let who = self.authenticate(caller, options.consistency).await?;
        let route = self.find(method)?.clone();
        self.run(&route, input, who, options).await
    }

    /// The first step: authenticates the caller on a view of the requested consistency.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or the view is unavailable.
    pub async fn authenticate(
        &self,
        caller: Caller,
        consistency: Consistency,
    ) -> Result<Authenticated> {
        let (view, spent) = self.view(consistency).await?;
        let principal = match caller {
            Caller::Internal(principal) => principal,
            Caller::Credential(credential) => {
                Presented::from(credential).holder(&self.context, &view)?
            }
        };
        Ok(Authenticated { principal, view, spent })
    }

    /// A view of the requested consistency, and the time taken to get it.
    pub(crate) async fn view(&self, consistency: Consistency) -> Result<(View, Duration)> {
        let Context { store, rt, .. } = &self.context;
        let begun = rt.now();
        let view = match consistency {
            Consistency::Local => store.view(),
            Consistency::Linearizable => {
                let read = timeout(&**rt, WRITE_BUDGET, store.linearizable()).await;
                read.unwrap_or(Err(NO_QUORUM))?
            }
            Consistency::AtRevision(revision) => store.at_revision(revision).await?,
        };
        Ok((view, rt.now().saturating_sub(begun)))
    }

    /// Runs the steps after the method was found.
    ///
    /// # Errors
    /// The error of the step that failed.
    pub async fn run(
        &self,
        route: &Route,
        input: Value,
        who: Authenticated,
        options: CallOptions,
    ) -> Result<Answer> {
        self.run_allowing(&[], route, input, who, options).await
    }

    /// As [`Self::run`], for a caller who allows some kinds of harm. It returns a trait object, or the caller's crate
    /// would compile the pipeline again.
    pub fn run_allowing<'a>(
        &'a self,
        allowed: &'a [HarmKind],
        route: &'a Route,
        input: Value,
        who: Authenticated,
        options: CallOptions,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(self.run_from(None, allowed, route, input, who, options))
    }

    /// As [`Self::run`], for a caller whose address may be known.
    pub(crate) async fn run_from(
        &self,
        address: Option<std::net::IpAddr>,
        allowed: &[HarmKind],
        route: &Route,
        input: Value,
        who: Authenticated,
        mut options: CallOptions,
    ) -> Result<Answer> {
        if options.request_id.is_empty() {
            options.request_id = id::mint(&*self.context.rt, "req");
        }
        let (request_id, name) = (options.request_id.clone(), route.id.as_str());
        let actor = who.principal.name.clone();
        let ended = if route.method.action == PUBLIC {
            Box::pin(self.run_public(route, input, who, options)).await
        } else {
            self.steps(address, allowed, route, input, who, options).await
        };
        let code = match &ended {
            Ok(_) => "OK",
            Err(error) => {
                problem::log(error, name, &request_id);
                error.code.as_str()
            }
        };
        self.metrics.count(name, code);
        tracing::debug!(request_id, actor, method = name, code, "call");
        ended
    }

    async fn steps(
        &self,
        address: Option<std::net::IpAddr>,
        allowed: &[HarmKind],
        route: &Route,
        input: Value,
        who: Authenticated,
        options: CallOptions,
    ) -> Result<Answer> {
        let method = &route.method;
        let admit::Admitted { call, input, unsearched, by_leave_of, is_filtered } =
            self.admit(route, input, who, options).await?;
        if method.audited && matches!(method.kind, MethodKind::Query | MethodKind::Stream) {
            Box::pin(self.record_before(&call, "ok")).await?;
        }
        let mut cx = call.method_context(&self.context);
        let consent = Consent::allowing(allowed);
        cx.context = cx.context.called_from(address).with_consent(consent);
        if is_filtered {
            return page::own_records(route, &cx, &call.view, &input, &call.options.page);
        }
        match &method.handler {
            Handler::Read(run) => {
                let (view, page) = (&call.view, &call.options.page);
                let value = run(cx.clone(), view.clone(), input.clone()).await?;
                if method.list {
                    return page::list(route, &cx, view, input, page, |_| Ok(value));
                }
                page::record(value, view, page)
            }
            Handler::Query(run) => {
                let (view, page) = (&self.view_of(&call).await?, &call.options.page);
                if method.list {
                    return page::list(route, &cx, view, input, page, |input| {
                        run(&cx, view, input)
                    });
                }
                let value =
                    run(&cx, view, input).map_err(|error| past::told(&call, view, error))?;
                page::record(value, view, page)
            }
            Handler::Stream(run) => {
                let revision = call.view.revision();
                let stream = run(cx, call.view, input).await?;
                Ok(Answer::new(Reply::Stream(stream), revision))
            }
            Handler::Action(run) => Box::pin(self.act(&call, cx, input, &**run)).await,
            Handler::Mutation(run) => {
                let build = |tx: &mut Tx| {
                    // TEN-9: check again inside the transaction, in case the tenant is being suspended concurrently.
                    self.context.ports.tenant_writable(tx, &by_leave_of)?;
                    approval::make_or_hold(&cx, tx, (route, &input, &call.resource), &**run)
                };
                if call.options.dry_run {
                    return dry_run(&self.context, &call.view, build);
                }
                let ended = self.mutate(&call, unsearched.as_ref().unwrap_or(&input), build).await;
                if let Err(refused) = &ended {
                    Box::pin(self.audit_refusal(&call, refused)).await;
                }
                ended
            }
        }
    }

    /// The input from which the request's hash is computed, with secrets replaced by keyed digests (`SEC-1`).
    fn blinded<'a>(&self, call: &Call<'_>, input: &'a Value) -> Result<Cow<'a, Value>> {
        let mut input = Cow::Borrowed(input);
        for field in call.route.method.secret {
            if let Some(value) = input.to_mut().get_mut(*field).filter(|value| !value.is_null()) {
                let secrets = self.context.ports.secrets.filled().ok_or_else(|| {
                    Error::new(
                        Code::Unsupported,
                        "this process does not accept secrets; use a replica",
                    )
                })?;
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                *value = secrets.blind(&call.view, &text)?.into();
            }
        }
        Ok(input)
    }

    async fn mutate(
        &self,
        call: &Call<'_>,
        input: &Value,
        build: impl Fn(&mut Tx) -> Result<Value> + Send + Sync,
    ) -> Result<Answer> {
        let key = call.options.idempotency_key.as_deref();
        let input = &self.blinded(call, input)?;
        let once = Once {
            may_be_known: key.is_some(),
            key: match key {
                Some(key) => call.key(key, input),
                None => call.key(&id::mint(&*self.context.rt, "once"), input),
            },
        };
        let mut built = None;
        let committed = commit_once(&self.context, call.view.clone(), once, call.deadline, |tx| {
            let value = built.insert(build(tx)?);
            tx.respond(json::bytes(value)?);
            let mut draft = call.audit(if approval::is_held(value) { "held" } else { "ok" });
            if let Some(job) = started_job(value).filter(|_| call.resource.id.is_empty()) {
                draft.resource.push_str(&job);
            }
            if draft.tenant.is_empty() {
                // A caller with no tenant can change a tenant's resource by id, without naming the tenant.
                tx.tenant_told().clone_into(&mut draft.tenant);
            }
            tx.audit(draft);
            Ok(())
        })
        .await?;
        answered(committed, built)
    }
}

/// What follows the resource `KIND/*` in the audit record of a call whose response is a job. Jobs are soon deleted, so
/// this has the job's subject too.
fn started_job(response: &Value) -> Option<String> {
    let id = response["id"].as_str().filter(|id| id.starts_with("jb_"))?;
    let subject = without_credentials(response["subject"].as_str()?);
    let subject: String = subject.chars().take(RECORDED_CHARS_MAX).collect();
    Some(format!(" job/{id} {subject}").trim_end().to_owned())
}

/// One call in the pipeline.
struct Call<'a> {
    route: &'a Route,
    principal: Principal,
    resource: Resource,
    view: View,
    options: CallOptions,
    /// The deadline for its writes.
    deadline: Duration,
}

impl Call<'_> {
    /// Whether the call is audited, even if it is rejected.
    fn is_recorded(&self) -> bool {
        let method = &self.route.method;
        let writes = matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive);
        if writes { !self.options.dry_run } else { method.audited }
    }

    fn method_context(&self, context: &Context) -> MethodContext {
        MethodContext {
            context: context.clone(),
            principal: self.principal.clone(),
            request_id: self.options.request_id.clone(),
            dry_run: self.options.dry_run,
            if_match: self.options.if_match.map(Into::into),
        }
    }

    /// The idempotency record for the caller's key.
    fn key(&self, key: &str, input: &Value) -> Idempotency {
        Idempotency {
            scope: [&self.principal.name, " ", &self.route.id].concat(),
            key: key.to_owned(),
            request_hash: request_hash(&self.route.id, input),
        }
    }

    /// Builds the audit record. It belongs to the resource's tenant, except that a rejected call by a caller bound to
    /// another tenant belongs to the caller's.
    fn audit(&self, outcome: &str) -> AuditDraft {
        let (bound, owner) = (&self.principal.tenant, &self.resource.tenant);
        let is_strange = !bound.is_empty() && !owner.is_empty() && bound != owner;
        let of = if is_strange { format!(" of tenant {owner}") } else { String::new() };
        // SEC-14: nothing can be removed from the chain later.
        let mut resource = without_credentials(&format!("{}{of}", self.resource)).into_owned();
        if let Some((end, _)) = resource.char_indices().nth(RECORDED_CHARS_MAX) {
            resource.truncate(end);
        }
        AuditDraft {
            actor: self.principal.name.clone(),
            method: self.route.id.clone(),
            resource,
            tenant: without_credentials(if bound.is_empty() { owner } else { bound }).into_owned(),
            outcome: outcome.to_owned(),
            request_id: self.options.request_id.clone(),
        }
    }
}

/// The hash that ties an idempotency key to its request.
fn request_hash(method: &str, input: &Value) -> Vec<u8> {
    let mut hasher = Sha256::new();
    hasher.update(method.as_bytes());
    hasher.update(b"\n");
    hasher.update(json::canonical(input).as_bytes());
    hasher.finalize().to_vec()
}

fn dry_run(cx: &Context, view: &View, build: impl Fn(&mut Tx) -> Result<Value>) -> Result<Answer> {
    let mut tx = Tx::new(view.clone());
    let value = build(&mut tx)?;
    cx.check_tables(&tx)?;
    tx.build()?;
    let revision = view.revision();
    Ok(Answer::new(Reply::Json(value), revision))
}

/// The response of a committed mutation: `built`, or the stored one if the call was replayed. A `revision` of 0 in it
/// is replaced by the commit's revision, which the handler cannot know.
fn answered(committed: Committed, built: Option<Value>) -> Result<Answer> {
    let Committed { revision, response, replayed } = committed;
    let kept = match built {
        Some(built) if !replayed => built,
        _ => serde_json::from_slice(&response).map_err(Error::internal)?,
    };
    let (mut value, held) = approval::answer(kept);
    if let Some(own) = value.get_mut("revision")
        && own.as_u64() == Some(0)
    {
        *own = revision.into();
    }
    let etag = page::etag_of(&value);
    Ok(Answer { reply: Reply::Json(value), revision, etag, replayed, held })
}
