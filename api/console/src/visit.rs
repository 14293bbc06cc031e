//! One user's request for one page, and the methods that it calls.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use palisade_api::{
    BASE, problem,
    site::{Api, http_method},
};
use palisade_client::segment;
use palisade_contract::{
    Code, Context, Error, Nothing, Principal, Result, Verb, app_access, scope,
};
use palisade_iam::api::WHOAMI;
use palisade_state::{View, port::timeout};
use serde_json::{Map, Value, json};

use crate::{Console, consent, format::Fields as _, respond::Response, search, session::Session};

/// How long a page waits for a quorum before it shows local data.
const QUORUM_WAIT: Duration = Duration::from_secs(1);
/// Rows of a table.
pub(crate) const PAGE_SIZE: usize = 50;

/// A URL below the console's root.
#[derive(Clone, Debug, Default)]
pub(crate) struct Location {
    /// Percent-encoded.
    pub(crate) path: String,
    segments: Vec<String>,
    query: BTreeMap<String, String>,
}

impl Location {
    pub(crate) fn new(path: &str, query: Option<&str>) -> Self {
        let decode = |text: &str| {
            let pair = format!("={}", text.replace('+', "%2B").replace('&', "%26"));
            form_urlencoded::parse(pair.as_bytes()).map(|(_, text)| text).collect::<String>()
        };
        let query = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        Self {
            path: path.to_owned(),
            segments: path.split('/').filter(|text| !text.is_empty()).map(decode).collect(),
            query: query.into_owned().collect(),
        }
    }

    pub(crate) fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    /// A query parameter, or the empty string.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    pub(crate) fn params(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The way from here to the console's root.
    pub(crate) fn root(&self) -> String {
        format!("./{}", "../".repeat(self.path.matches('/').count()))
    }

    /// This URL with some parameters changed. An empty value removes one.
    pub(crate) fn with(&self, changes: &[(&str, &str)]) -> String {
        let kept = self.params().filter(|(name, _)| changes.iter().all(|(other, _)| other != name));
        url(&self.segments(), &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }

    /// The page to open after signing in. It is rebuilt from its parts, so that it cannot lead out of the console.
    pub(crate) fn next(&self) -> String {
        let (path, query) = self.param("next").split_once('?').unwrap_or((self.param("next"), ""));
        Self::new(path.trim_start_matches("./"), Some(query)).with(&[])
    }

    /// The way from here to the sign-in page, which then returns here.
    pub(crate) fn sign_in(&self) -> String {
        format!("{}{}", self.root(), url(&["sign-in"], &[("next", &self.with(&[]))]))
    }
}

/// A URL relative to the console's root, without empty parameters. A record's empty `tenant` is written as the cluster's,
/// because a bare name could come to mean a tenant's record.
pub(crate) fn url(path: &[&str], query: &[(&str, &str)]) -> String {
    let mut url = path.iter().map(|text| segment(text)).collect::<Vec<_>>().join("/");
    if url.is_empty() {
        url.push_str("./");
    }
    let is_record = match path {
        ["apps" | "instances" | "schedules" | "workloads", _, ..] => true,
        ["apply" | "up"] => query.iter().any(|(_, value)| !value.is_empty()),
        _ => false,
    };
    let query = query.iter().map(|&(name, value)| {
        (name, if is_record && name == "tenant" { scope::label(value) } else { value })
    });
    let mut pairs = form_urlencoded::Serializer::new(String::new());
    let pairs = pairs.extend_pairs(query.filter(|(_, value)| !value.is_empty())).finish();
    if pairs.is_empty() { url } else { format!("{url}?{pairs}") }
}

/// The problem document of a call that failed.
#[derive(Clone, Debug)]
pub(crate) struct Problem(pub(crate) Value);

pub(crate) type Fetched<T = Value> = Result<T, Problem>;

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        problem::log(&error, "console", "");
        let document = problem::document(&error, problem::status_of(error.code), "", "");
        Self(serde_json::from_slice(&document).unwrap_or_default())
    }
}

impl Problem {
    pub(crate) fn status(&self) -> StatusCode {
        let status = u16::try_from(self.0.number("/status")).unwrap_or_default();
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

/// Whether this replica has caught up with a leader. After that, local reads are current.
pub(crate) async fn has_quorum(api: &Api) -> bool {
    let Context { rt, store, .. } = api.envelope().context();
    matches!(timeout(&**rt, QUORUM_WAIT, store.linearizable()).await, Some(Ok(_)))
}

#[derive(Clone)]
pub(crate) struct Visit {
    pub(crate) console: Arc<Console>,
    pub(crate) api: Api,
    pub(crate) session: Session,
    pub(crate) at: Location,
    pub(crate) principal: Principal,
    pub(crate) has_quorum: bool,
    /// The state on which the user was authenticated.
    pub(crate) view: View,
    /// The names of the user's roles.
    pub(crate) roles: Vec<String>,
    /// The tenants to choose from, for a user who has roles only in tenants.
    pub(crate) tenants: Vec<String>,
    /// The tenant of calls that name none. Empty for all.
    pub(crate) tenant: String,
    /// The default tenant of the context of `palisade ui`, or empty.
    pub(crate) default_tenant: String,
    /// The kinds of harm that the user has allowed for this request.
    pub(crate) consent: Option<HeaderValue>,
}

impl Visit {
    pub(crate) async fn begin(
        console: Arc<Console>,
        api: Api,
        session: Session,
        at: Location,
        default_tenant: String,
    ) -> Result<Self> {
        let has_quorum = has_quorum(&api).await;
        let context = api.envelope().context();
        let view = context.store.view();
        let principal = session.presented().holder(context, &view)?;
        let tenant = at.param("tenant").to_owned();
        let mut visit = Self {
            console,
            api,
            session,
            at,
            principal,
            has_quorum,
            view,
            roles: vec![],
            tenants: vec![],
            tenant,
            default_tenant,
            consent: None,
        };
        // If this fails, so do the calls of the page, which shows why.
        let identity = visit.query(WHOAMI, &Nothing {}).await;
        let (roles, holds) = identity.map(|me| (me.roles, me.holds)).unwrap_or_default();
        visit.roles = roles;
        let held = holds.iter().map(|grant| grant.tenant.as_str());
        if !visit.principal.tenant.is_empty() {
            visit.tenants = vec![visit.principal.tenant.clone()];
        } else if held.clone().all(|tenant| !tenant.is_empty()) {
            visit.tenants = held.map(str::to_owned).collect();
            visit.tenants.sort();
            visit.tenants.dedup();
        }
        // With a cluster-wide role, the other pages cover all tenants.
        let is_editor =
            visit.tenants.is_empty() && matches!(visit.at.segments()[..], ["apply" | "up"]);
        if visit.tenant.is_empty() && (is_editor || visit.tenants.contains(&visit.default_tenant)) {
            visit.tenant.clone_from(&visit.default_tenant);
        }
        if let (true, Some(first)) = (visit.tenant.is_empty(), visit.tenants.first()) {
            let access = visit.context().ports.access.get()?;
            let own = access.default_tenant(&visit.view, &visit.principal)?;
            visit.tenant = if visit.tenants.contains(&own) { own } else { first.clone() };
        }
        Ok(visit)
    }

    pub(crate) fn context(&self) -> &Context {
        self.api.envelope().context()
    }

    /// A link to a page, which stays in the tenant that the user has chosen.
    pub(crate) fn link(&self, path: &[&str], query: &[(&str, &str)]) -> String {
        let chosen = (self.tenants.len() > 1).then_some(("tenant", self.tenant.as_str()));
        url(path, &query.iter().copied().chain(chosen).collect::<Vec<_>>())
    }

    /// The input without empty fields, and with the page's tenant if it names none.
    pub(crate) fn input(&self, method: &str, input: Value) -> Map<String, Value> {
        let Value::Object(mut fields) = input else { return Map::new() };
        // The empty tenant of a record is the cluster. Left out, the name could also mean a tenant's.
        let is_named = ["workload", "instance", "volume"].iter().any(|it| fields.contains_key(*it));
        if let Some(tenant) = fields.get_mut("tenant").filter(|it| is_named && **it == "")
            && self.tenant.is_empty()
        {
            *tenant = scope::CLUSTER.into();
        }
        fields.retain(|_, value| !value.is_null() && *value != "");
        let route = self.api.envelope().find(method);
        if !self.tenant.is_empty() && route.is_ok_and(|route| route.fields.contains_key("tenant")) {
            fields.entry("tenant").or_insert_with(|| self.tenant.clone().into());
        }
        fields
    }

    /// Whether the method exists and the user may call it with this input. The method checks again.
    pub(crate) fn may(&self, method: &str, input: &Value) -> bool {
        let route = self.api.envelope().routes().find(|route| route.id == method);
        let Some(route) = route else { return false };

        let mut input = Value::Object(self.input(method, input.clone()));
        if input["tenant"] == scope::CLUSTER {
            input["tenant"] = "".into();
        }
        app_access::authorize(
            self.context(),
            &self.view,
            &self.principal,
            &route.method,
            &mut input,
        )
        .is_ok()
    }

    pub(crate) fn may_list(&self, method: &str) -> bool {
        self.may(method, &json!({}))
    }

    /// The REST request of a method. `options` is a query string such as `dryRun=true`.
    pub(crate) fn request(
        &self,
        method: &str,
        input: Value,
        options: &str,
    ) -> Result<Request<Bytes>> {
        let binding = &self.api.envelope().find(method)?.binding;
        let mut fields = self.input(method, input);
        let mut path = binding.path.clone();
        for name in binding.parameters() {
            let value = fields.remove(name).unwrap_or_default();
            path = path.replace(&format!("{{{name}}}"), &segment(&value.cell("")));
        }
        let mut query = form_urlencoded::Serializer::for_suffix(options.to_owned(), 0);
        let body = if matches!(binding.verb, Verb::Get | Verb::Delete) {
            query.extend_pairs(fields.iter().map(|(name, value)| (name, value.cell(""))));
            Bytes::new()
        } else {
            Value::Object(fields).to_string().into()
        };
        let request = Request::builder().method(http_method(binding.verb));
        let request = request.uri(format!("{BASE}{path}?{}", query.finish())).body(body);
        request.map_err(|error| Error::new(Code::InvalidInput, format!("invalid input: {error}")))
    }

    /// `UI-1`
    pub(crate) async fn send(&self, mut request: Request<Bytes>) -> Response {
        if let Some(kinds) = self.consent.clone().filter(|_| request.method() != Method::GET) {
            request.headers_mut().insert(consent::HEADER, kinds);
        }
        self.api.call(self.session.presented(), request).await
    }

    pub(crate) async fn call(&self, method: &str, input: Value, options: &str) -> Fetched {
        self.fetch(self.request(method, input, options)?).await
    }

    /// Sends a request, and reads its JSON response.
    pub(crate) async fn fetch(&self, request: Request<Bytes>) -> Fetched {
        let (head, body) = self.send(request).await.into_parts();
        let bytes = body.collect().await.map_err(Error::internal)?.to_bytes();
        let value = serde_json::from_slice(&bytes).map_err(Error::internal)?;
        if head.status.is_success() { Ok(value) } else { Err(Problem(value)) }
    }

    /// Calls a query.
    pub(crate) async fn get(&self, method: &str, input: Value) -> Fetched {
        self.call(method, input, "consistency=local").await
    }

    /// Calls a query for an optional part of a page, unless it does not exist or is not allowed.
    pub(crate) async fn get_if_allowed(&self, method: &str, input: Value) -> Option<Fetched> {
        if self.may(method, &input) { Some(self.get(method, input).await) } else { None }
    }

    /// The page of a list that the URL's `cursor` and `q` select. `names` are the fields that a row shows as its name,
    /// separated by commas. A search looks in them, and the first one orders the list unless the input has a `sort`.
    pub(crate) async fn list(&self, method: &str, mut input: Value, names: &str) -> Fetched {
        input["filter"] = search::filter(self.at.param("q").trim(), names).into();
        if input["sort"].is_null() {
            input["sort"] = names.split(',').next().into();
        }
        input["cursor"] = self.at.param("cursor").into();
        if input["limit"].is_null() {
            input["limit"] = PAGE_SIZE.into();
        }
        self.get(method, input).await
    }
}
