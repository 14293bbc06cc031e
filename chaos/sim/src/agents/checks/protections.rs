//! `ING-9`: the routes that routers get lose no protection without the operator's consent.
//!
//! The operator records its consent before each call, so the call's outcome and timing do not matter. It never asks for an
//! allow list twice. So once routers get the newest list, no earlier consent counts any more.

use std::collections::{BTreeMap, BTreeSet};

use palisade_state::View;
use serde_json::Value;

use super::super::{
    super::observer::Observer,
    rows::{self, text},
};

/// The tenant and the host of the routes that are checked.
pub(crate) const OWNER: &str = "east";
pub(crate) const HOST: &str = "east.test";
/// Their paths. The first serves the second if that has no route.
pub(crate) const ROOT: &str = "/";
pub(crate) const ADMIN: &str = "/admin";

const BACKENDS: &str = "ingress_backends";

/// A route as routers get it.
pub(crate) struct Served {
    /// `<tenant>/<workload>`.
    pub(crate) backend: String,
    pub(crate) path: String,
    /// Its allow list, in JSON.
    pub(crate) allow: String,
}

/// The routes of [`HOST`].
pub(crate) fn served(view: &View) -> Vec<Served> {
    let mut served = Vec::new();
    for (backend, row) in rows::all(view, BACKENDS) {
        for route in row["backend"]["routes"].as_array().into_iter().flatten() {
            if route["host"] == HOST {
                served.push(Served {
                    backend: backend.clone(),
                    path: text(route, "/path").to_owned(),
                    allow: route["rules"]["allow"].to_string(),
                });
            }
        }
    }
    served
}

/// What the operator has agreed to for one address. Allow lists are in JSON.
#[derive(Clone, Default)]
struct Consent {
    /// It must have one of these lists. Absent while it may be open.
    required: Option<BTreeSet<String>>,
    /// The list that was asked for last, until routers get it.
    awaited: Option<String>,
    /// All lists that were ever asked for.
    history: BTreeSet<String>,
}

#[derive(Clone, Default)]
pub(crate) struct Protections {
    by_path: BTreeMap<&'static str, Consent>,
    /// The state of the table at the last check.
    checked: (u64, usize),
}

impl Protections {
    /// The operator is about to apply a spec or a document with these routes.
    pub(crate) fn applying(&mut self, routes: &[Value]) {
        for path in [ROOT, ADMIN] {
            let route = routes.iter().find(|route| route["path"] == path);
            let consent = self.by_path.entry(path).or_default();
            consent.awaited = route.and_then(|route| route.get("allow")).map(Value::to_string);
            consent.history.extend(consent.awaited.clone());
            if consent.awaited.is_none() {
                consent.required = None;
            } else if let Some(required) = &mut consent.required {
                required.extend(consent.awaited.clone());
            }
        }
    }

    /// The operator is about to remove the routes.
    pub(crate) fn waive(&mut self) {
        self.applying(&[]);
    }

    /// The operator is about to roll back. That may bring an earlier list back, but opens nothing.
    pub(crate) fn rolling_back(&mut self) {
        for consent in self.by_path.values_mut() {
            consent.awaited = None;
            if let Some(required) = &mut consent.required {
                required.clone_from(&consent.history);
            }
        }
    }

    pub(super) fn observe(&mut self, eyes: &Observer, view: &View) {
        let newest = rows::newest(view, &[BACKENDS]);
        if !self.by_path.is_empty() && self.checked != newest {
            self.checked = newest;
            self.check(eyes, &served(view));
        }
    }

    pub(super) fn check(&mut self, eyes: &Observer, served: &[Served]) {
        for (&path, consent) in &mut self.by_path {
            let matched = if served.iter().any(|route| route.path == path) { path } else { ROOT };
            let routes: Vec<&Served> =
                served.iter().filter(|route| route.path == matched).collect();
            let has_arrived = !routes.is_empty()
                && routes.iter().all(|route| Some(&route.allow) == consent.awaited.as_ref());
            if has_arrived {
                consent.required = Some(BTreeSet::from_iter(consent.awaited.take()));
            }

            let Some(required) = &consent.required else { continue };
            for Served { backend, allow, .. } in routes {
                eyes.verify("ING-9", required.contains(allow), || {
                    let lists = Vec::from_iter(required.iter().map(String::as_str)).join(" or ");
                    format!(
                        "{backend} serves {HOST}{path} through {matched} with the allow list {allow}, and not {lists}"
                    )
                });
            }
        }
    }
}
