//! Authentication and role-based access control: API tokens, client certificates, principals and
//! roles.
//!
//! # Invariants
//! - `IAM-1` Every invalid credential gets the same response. Only the holder of a suspended one learns why it is refused.
//! - `IAM-2` The cluster stores only the SHA-256 hash of a token's secret.
//! - `IAM-3` While a cluster-admin has a valid token, no call can revoke, remove, disable or unbind
//!   the last one.
//! - `IAM-4` and `IAM-5` are in `rights.rs`, `IAM-6` is in `uses.rs`, `IAM-8` is in
//!   `decoded.rs`, `IAM-9` to `IAM-11` are in `sessions.rs`, `IAM-12` is in `signin_scope.rs`, and `IAM-14` and
//!   `IAM-15` are in `suspension/mod.rs`.

mod access;
mod admin_access;
pub mod api;
mod bindings;
mod caller_lookup;
mod can_i;
mod catalogue;
mod cli;
mod custom_roles;
mod decoded;
mod findings;
mod methods;
mod principals;
mod records;
mod restored;
mod rights;
mod roles;
pub mod sessions;
mod signin_scope;
mod suspension;
mod teardown;
mod uses;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Code, Context, Error, Finding, Method, Migration, Module, Principal, Resource, Result,
    Sweep,
    app_access::AppRoles,
    cli::CliGroup,
    ports::{Access, Credential},
    scope::owner_in,
};
use palisade_state::{Declared, Tx, View};

pub use bindings::refuse_empty_tenant;
pub use can_i::{Answer, CanI, OnWhat};
pub use methods::Whoami;
pub use principals::PrincipalRecord;
pub(crate) use records::PRINCIPALS;
pub use restored::{revocations, suspensions};
pub use rights::Held;
pub use roles::{ROLES, Role, may};

/// The first cluster-admin token, whose secret `palisade init` printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// Its id: the part of its text between `pal_` and the secret.
    pub token_id: String,
    /// SHA-256 of the secret's 32 bytes, in lower-case hexadecimal.
    pub secret_sha256: String,
}

/// The module `iam`.
pub struct Iam {
    bootstrap: Option<Bootstrap>,
    port: Arc<Port>,
    catalogue: catalogue::Catalogue,
}

/// The implementation of `ports.access`.
#[derive(Default)]
struct Port {
    uses: Arc<uses::Uses>,
    tokens: decoded::Decoded<records::TokenRow>,
}

impl Iam {
    /// Creates the module. Without a bootstrap token, it creates no first token.
    #[must_use]
    pub fn new(bootstrap: impl Into<Option<Bootstrap>>) -> Self {
        Self {
            bootstrap: bootstrap.into(),
            port: Arc::default(),
            catalogue: catalogue::Catalogue::default(),
        }
    }

    /// Registers all methods, so that it can answer permission queries.
    pub fn bind(&self, registry: &palisade_contract::Registry) {
        self.catalogue.bind(registry);
    }

    /// The port that it fills at its start.
    #[must_use]
    pub fn access(&self) -> Arc<dyn Access> {
        self.port.clone()
    }
}

impl Module for Iam {
    fn name(&self) -> &'static str {
        "iam"
    }

    fn on_registered(&self, registry: &palisade_contract::Registry) {
        self.bind(registry);
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            records::API_TOKENS.declared(),
            records::TOKEN_USES.declared(),
            PRINCIPALS.declared(),
            records::CUSTOM_ROLES.declared(),
            records::ROLE_BINDINGS.declared(),
            sessions::GRANTS.declared(),
            sessions::SIGNINS.declared(),
            signin_scope::HOMES.declared(),
        ]
    }

    fn migrations(&self) -> Vec<Migration> {
        let Some(bootstrap) = self.bootstrap.clone() else { return vec![] };
        vec![Migration {
            name: "iam/0001_bootstrap",
            run: Arc::new(move |tx: &mut Tx| first_token(tx, &bootstrap)),
        }]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::role(), cli::binding(), cli::api_token(), cli::principal()]
    }

    fn owner(&self, _: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        match kind {
            "role-binding" => owner_in(view, &records::ROLE_BINDINGS, id, |row| row.tenant),
            "principal" => owner_in(view, &records::PRINCIPALS, id, |row| row.tenant),
            _ => Ok(None),
        }
    }

    fn methods(&self) -> Vec<Method> {
        let mut methods = methods::methods(&self.port.uses);
        methods.extend(principals::methods());
        methods.extend(bindings::methods());
        methods.extend(custom_roles::methods(&self.catalogue));
        methods.push(can_i::method(self.catalogue.clone()));
        methods.push(suspension::keep::method());
        methods
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:api-tokens:read",
                "compute:api-tokens:write",
                "compute:auth:read",
                "compute:principals:read",
                "compute:principals:write",
                "compute:role-bindings:read",
                "compute:role-bindings:write",
                "compute:roles:read",
                "compute:roles:write",
            ],
            resource_types: vec!["api-token", "principal", "role", "role-binding"],
        }
    }

    fn self_check(&self, _cx: &Context, view: &View) -> Result<Vec<Finding>> {
        findings::all(&self.catalogue, view)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        teardown::in_use(view)
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        teardown::removed(tx, tenant)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match cx.ports.access.get() {
                // Already started. If another module filled the port, the process was assembled wrongly.
                Ok(filled) if same(filled, &self.port) => Ok(()),
                _ => {
                    cx.ports.access.fill(self.port.clone())?;
                    let (cx, uses) = (cx.clone(), self.port.uses.clone());
                    let rt = cx.rt.clone();
                    rt.spawn("last uses of tokens", Box::pin(async move { uses.keep(&cx).await }));
                    Ok(())
                }
            }
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        self.port.uses.end();
        Box::pin(std::future::ready(Ok(())))
    }
}

fn same(filled: &Arc<dyn Access>, own: &Arc<Port>) -> bool {
    std::ptr::addr_eq(Arc::as_ptr(filled), Arc::as_ptr(own))
}

impl Access for Port {
    fn authenticate(&self, view: &View, credential: &Credential) -> Result<Principal> {
        access::authenticate(view, &self.tokens, &self.uses, credential)
    }

    fn authorize(
        &self,
        view: &View,
        principal: &Principal,
        action: &str,
        resource: &Resource,
    ) -> Result<()> {
        access::authorize(view, principal, action, resource)
    }

    fn roles(&self, view: &View, principal: &Principal, tenant: &str) -> Result<Vec<String>> {
        let held = rights::Rights::of(view, principal)?.held().into_iter();
        Ok(held
            .filter(|held| held.tenant.is_empty() || held.tenant == tenant)
            .map(|held| held.role)
            .collect())
    }

    fn app_roles(&self, view: &View, principal: &Principal, tenant: &str) -> Result<AppRoles> {
        Ok(rights::Rights::of(view, principal)?.apps(tenant))
    }

    fn default_tenant(&self, view: &View, principal: &Principal) -> Result<String> {
        signin_scope::default_tenant(view, principal)
    }

    fn owner(&self, view: &View, principal: &Principal) -> Result<String> {
        let token = match principal.name.strip_prefix(caller_lookup::TOKEN) {
            Some(id) => self.tokens.get(&records::API_TOKENS, view, id)?,
            None => None,
        };
        let owner = token.as_ref().map(|row| row.owner.as_ref().unwrap_or(&row.created_by));
        Ok(owner.unwrap_or(&principal.name).clone())
    }

    fn token_name(&self, view: &View, principal: &str, tenant: &str) -> Result<Option<String>> {
        caller_lookup::token_name(view, principal, tenant)
    }

    fn standing(&self, tx: &mut Tx, name: &str) -> Result<Principal> {
        caller_lookup::standing(tx, name)
    }

    fn is_newer_than(&self, tx: &mut Tx, name: &str, revision: u64) -> Result<bool> {
        caller_lookup::is_newer_than(tx, name, revision)
    }

    fn able(&self, view: &View, action: &str, resource: &Resource) -> Result<Vec<String>> {
        caller_lookup::able(view, action, resource)
    }

    fn makers(&self, tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
        caller_lookup::makers(tx, name)
    }
}

fn first_token(tx: &mut Tx, bootstrap: &Bootstrap) -> Result<()> {
    let Bootstrap { token_id, secret_sha256 } = bootstrap;
    if !records::is_token_id(token_id) || !records::is_sha256_hex(secret_sha256) {
        return Err(Error::new(
            Code::InvalidConfig,
            "the bootstrap token is malformed: cannot read its ID or the SHA-256 of its secret",
        )
        .hint("check bootstrap.json in the replica's data directory; `palisade init` writes it"));
    }
    if tx.get(&records::API_TOKENS, token_id)?.is_some() {
        return Ok(());
    }
    put_admin(tx, bootstrap, "bootstrap", "init")
}

/// Writes a cluster-admin token for an operator who has the cluster's own files. `restore` uses it to give access to
/// someone with only a backup and its key.
///
/// # Errors
/// The transaction cannot hold it.
pub fn put_admin(tx: &mut Tx, token: &Bootstrap, name: &str, by: &str) -> Result<()> {
    let Bootstrap { token_id, secret_sha256 } = token;
    let row = records::TokenRow {
        id: token_id.clone(),
        secret_sha256: secret_sha256.clone(),
        name: name.to_owned(),
        roles: vec![Role::ClusterAdmin.word().to_owned()],
        tenant: String::new(),
        principal: String::new(),
        created_by: by.to_owned(),
        makers: BTreeSet::new(),
        created_at_ms: tx.view().clock().wall_ms,
        ttl_ms: None,
        expires_ms: None,
        revoked: None,
        owner: None,
        suspended: None,
    };
    Ok(tx.put(&records::API_TOKENS, token_id, &row)?)
}
