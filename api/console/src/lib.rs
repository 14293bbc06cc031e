//! The web console: server-rendered pages under `/ui`, and the loopback proxy of `palisade ui`.
//!
//! All links are relative and the cookie has no `Path`, so the console works under any prefix without a setting.
//!
//! # Invariants
//! - `UI-1` Pages read, and buttons write, only through REST methods, with the credential of the session. A
//!   sign-out is the one exception: it needs no permission, and changes only its own session.
//! - `UI-2` A change or a WebSocket needs the session's CSRF token, which only a page of the console can read.
//! - `UI-3` What comes from the cluster is escaped, and no page runs a script that is not one of the assets.
//! - `UI-4` is in the API server's `presented.rs`.

mod assets;
mod cache;
mod calls;
mod chart;
mod consent;
mod download;
mod format;
mod graph;
mod layout;
mod links;
mod live;
mod pages;
mod people;
mod power;
mod providers;
pub mod proxy;
mod respond;
mod search;
mod session;
mod socket;
#[cfg(test)]
mod tests;
mod typed;
mod unfold;
mod visit;
mod widgets;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, Request, header};
use palisade_api::site::{self, Api, Site};
use palisade_contract::{Code, Error, Registry, Result};
use serde_json::Value;

use crate::{
    pages::lists::List,
    respond::Response,
    session::Session,
    visit::{Location, Visit},
};

/// Parses the text of a spec file into its specs, or says what is wrong with it.
pub type SpecParser = fn(&str) -> Result<Vec<Value>, String>;

/// Parses the text of an app's files into its document and notes for the user, or says what is wrong with it. It also gets
/// the app's name, whether the app is on the cluster network, and the record of the deployed app, or null for a new one.
pub type AppParser = fn(&str, &str, bool, &Value) -> Result<(Value, Vec<String>), String>;

/// The console of one replica.
pub struct Console {
    lists: Vec<List>,
    parse_specs: SpecParser,
    parse_app: AppParser,
    cache: cache::Cache,
}

impl Console {
    /// A console for these modules.
    #[must_use]
    pub fn new(registry: &Registry, parse_specs: SpecParser, parse_app: AppParser) -> Arc<Self> {
        let (lists, cache) = (List::declared(registry), Default::default());
        Arc::new(Self { lists, parse_specs, parse_app, cache })
    }

    async fn route(self: Arc<Self>, api: Api, request: Request<Bytes>) -> Result<Response> {
        let below = request.uri().path().strip_prefix(site::PATH).unwrap_or_default();
        let Some(path) = below.strip_prefix('/') else { return Ok(respond::redirect("ui/")) };
        let at = Location::new(path, request.uri().query());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let is_post = request.method() == Method::POST;
        match at.segments().as_slice() {
            ["assets", version, name @ ..] if is_read => {
                return assets::serve(version, &name.join("/"));
            }
            ["sign-in"] if is_read => return Ok(providers::page(&api, &at, None).await),
            ["sign-in-with"] if is_read => return Ok(providers::begin(&api, &at).await),
            ["signed-in"] if is_read => return Ok(providers::finish(&api, &at, &request).await),
            ["sign-in"] if is_post => return session::sign_in(&api, &request).await,
            ["handoff"] if is_post => return session::hand_off(&api, &request).await,
            _ => {}
        }
        let accept = request.headers().get(header::ACCEPT);
        let is_live = is_read && accept.is_some_and(|accept| accept == live::MEDIA);
        let default = request.headers().get(proxy::TENANT_HEADER).and_then(|it| it.to_str().ok());
        let default = default.unwrap_or_default().to_owned();
        let visit = match Session::of(&api, request.headers()) {
            Ok(session) => Visit::begin(self, api, session, at.clone(), default).await,
            Err(error) => Err(error),
        };
        let visit = match visit {
            Err(error) if error.code == Code::Unauthenticated && is_live => {
                return Ok(live::signed_out());
            }
            Err(error) if error.code == Code::Unauthenticated && is_read => {
                return Ok(respond::redirect(&at.sign_in()));
            }
            visit => visit?,
        };
        if is_post {
            let consent = request.headers().get(consent::HEADER).cloned();
            return calls::post(&Visit { consent, ..visit }, &request).await;
        }
        if !is_read {
            return Err(Error::new(Code::Unsupported, "the console accepts only GET and POST"));
        }
        if socket::is_requested(request.headers()) {
            let handshake = socket::Handshake::check(&visit, &request)?;
            let response = match at.segments().as_slice() {
                ["read", method] => calls::read(&visit, method, &request).await?,
                _ => live::stream(visit.clone())?,
            };
            return Ok(handshake.carry(&visit, response));
        }
        match at.segments().as_slice() {
            ["read", method] => calls::read(&visit, method, &request).await,
            ["download"] => calls::download(&visit).await,
            ["fragment", name] => calls::fragment(&visit, name).await,
            _ if is_live => live::stream(visit),
            _ => {
                let page = pages::render(&visit).await;
                let menu = pages::menu::shown(&visit, page.section).await;
                let document = layout::document(&visit, &page, &menu);
                let mut response = respond::html(page.status, document);
                if page.has_terminal {
                    respond::allow_inline_styles(&mut response);
                }
                Ok(response)
            }
        }
    }
}

impl Site for Console {
    fn serve(self: Arc<Self>, api: Api, request: Request<Bytes>) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            let routed = self.route(api, request).await;
            respond::protect(routed.unwrap_or_else(|error| respond::problem(&error, &path)))
        })
    }
}
