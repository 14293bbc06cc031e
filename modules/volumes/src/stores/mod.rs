//! Stores: the places that backups go to. Only cluster admins define them, because agents reach them as root.

pub(crate) mod checks;
pub(crate) mod cli;
pub(crate) mod fences;
pub(crate) mod jobs;
pub(crate) mod methods;
pub(crate) mod setting;
pub(crate) mod sources;

use palisade_contract::{Code, Context, Error, Result, SecretRef, node::Node};
use palisade_node_config::volumes::{Order, StoreAccess, Work};
use palisade_state::{Table, View};
use serde::{Deserialize, Serialize};

const DEFAULT: &str = "default";
/// The directory of the volumes that belong to no tenant. No tenant can have this name.
const CLUSTER_DIRECTORY: &str = "_cluster";
const PASSWORD: &str = "password";
/// A new password, until a node has tried it.
const CANDIDATE: &str = "new-password";
const SECRET_KEY: &str = "secret-key";
/// It encrypts the backups of the cluster's state. No node gets it.
const STATE_KEY: &str = "state-key";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StoreRow {
    pub name: String,
    url: String,
    access_key_id: String,
    region: String,
    /// Only this tenant's own nodes get its credentials. If it is empty, only the cluster's do.
    nodes_of: String,
    timeout_seconds: u64,
    /// The state's revision when its URL last changed. The backups that were known before may be elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url_revision: Option<u64>,
    /// The job that tries, or has refused, a new password.
    #[serde(skip_serializing_if = "Option::is_none")]
    password_job: Option<String>,
    /// The job that checks, or has checked, the present settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    check_job: Option<String>,
    /// That job could not delete the object that it wrote.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    refuses_deletes: bool,
}

impl StoreRow {
    /// Whether a node may get its credentials.
    pub(crate) fn is_open_to(&self, node: &Node) -> bool {
        self.nodes_of == node.tenant
    }

    pub fn is_directory(&self) -> bool {
        self.url.starts_with('/')
    }

    fn access(&self, tenant: &str, password: String, secret_key: Option<String>) -> StoreAccess {
        let mut env = vec![("RESTIC_PASSWORD", password)];
        if let Some(secret_key) = secret_key {
            env.push(("AWS_ACCESS_KEY_ID", self.access_key_id.clone()));
            env.push(("AWS_SECRET_ACCESS_KEY", secret_key));
            if !self.region.is_empty() {
                env.push(("AWS_DEFAULT_REGION", self.region.clone()));
            }
        }

        let mut access = StoreAccess::default();
        access.url.clone_from(&self.url);
        access.timeout_seconds = self.timeout_seconds;
        access.directory = directory(tenant).to_owned();
        access.env = env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        access
    }
}

/// By name.
pub(crate) const STORES: Table<String, StoreRow> = Table::new("volume_stores", &[]);

fn secret_name(store: &str, which: &str) -> String {
    format!("volume-store.{store}.{which}")
}

fn open_secret(cx: &Context, view: &View, store: &str, which: &str) -> Result<String> {
    let secret = SecretRef { secret: secret_name(store, which) };
    let content = cx.ports.secrets.get()?.open(view, "", &secret)?;
    Ok(String::from_utf8_lossy(content.reveal()).into_owned())
}

/// A tenant's directory in a store.
fn directory(tenant: &str) -> &str {
    if tenant.is_empty() { CLUSTER_DIRECTORY } else { tenant }
}

/// The inverse of [`directory`].
fn tenant_of(directory: &str) -> &str {
    if directory == CLUSTER_DIRECTORY { "" } else { directory }
}

/// The store that a secret belongs to.
pub(crate) fn of_secret(secret: &str) -> Option<&str> {
    secret.strip_prefix("volume-store.")?.split('.').next()
}

fn missing(name: Option<&str>) -> Error {
    let detail = name.map_or("there is no store for backups".to_owned(), |name| {
        format!("there is no store {name:?} for backups")
    });
    Error::new(Code::InvalidState, detail)
        .hint("a cluster admin creates one with `palisade volume-store set`")
}

/// Checks that a spec's store exists, or that it is clear which one is meant if it names none.
pub(crate) fn check(view: &View, name: Option<&str>) -> Result<()> {
    require(view, name)?;
    let all = STORES.all(view)?;
    let shared = all.iter().filter(|(_, row)| row.value.nodes_of.is_empty());
    let names: Vec<&str> = shared.map(|(name, _)| name.as_str()).collect();
    match name.is_none() && names.len() > 1 && !names.contains(&DEFAULT) {
        true => Err(ambiguous(&names.join(", "))),
        false => Ok(()),
    }
}

fn ambiguous(names: &str) -> Error {
    Error::new(Code::InvalidState, "there are several stores, and none is named default")
        .hint(format!("name one of {names} with --store, or in backup.store"))
}

pub(crate) fn require(view: &View, name: Option<&str>) -> Result<()> {
    let exists = match name {
        Some(name) => STORES.get(view, &name.to_owned())?.is_some(),
        None => view.count(STORES.name()) > 0,
    };
    if exists { Ok(()) } else { Err(missing(name)) }
}

/// The store of this name, or else the default one, if a node may use it.
pub(crate) fn choose(view: &View, name: Option<&str>, node: &Node) -> Result<StoreRow> {
    require(view, name)?;
    let mut usable: Vec<StoreRow> =
        STORES.all(view)?.into_iter().map(|(_, row)| row.value).collect();
    usable.retain(|store| store.is_open_to(node));
    let names = Vec::from_iter(usable.iter().map(|store| store.name.clone())).join(", ");
    let is_only = name.is_none() && usable.len() == 1;
    let found = usable.into_iter().find(|store| is_only || store.name == name.unwrap_or(DEFAULT));
    found.ok_or_else(|| match name.is_none() && !names.is_empty() {
        true => ambiguous(&names),
        false => Error::new(Code::InvalidState, format!("node {} may not use {}", node.name, name.map_or("any store".to_owned(), |name| format!("store {name}"))))
            .hint("a tenant's own nodes need a store with `--nodes-of TENANT`, and the cluster's nodes one without"),
    })
}

/// What an agent needs to reach a tenant's part of a store.
pub(crate) fn access(
    cx: &Context,
    view: &View,
    store: &StoreRow,
    Order { tenant, work, .. }: &Order,
) -> Result<StoreAccess> {
    let password = if matches!(work, Work::TryPassword { .. }) { CANDIDATE } else { PASSWORD };
    let secret = |which| open_secret(cx, view, &store.name, which);
    let secret_key = if store.access_key_id.is_empty() { None } else { Some(secret(SECRET_KEY)?) };
    Ok(store.access(tenant, secret(password)?, secret_key))
}
