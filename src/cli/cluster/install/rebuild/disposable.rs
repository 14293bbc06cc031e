//! Clones and previews. They have no backups, so a rebuild succeeds without them.

use palisade_cli::output::Outcome;
use palisade_client::{BASE, Call, Client, segment};
use palisade_contract::scope;
use serde::Deserialize;
use serde_json::Value;

use super::{decode, list, responses::Named, scoped};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DisposableApp {
    tenant: String,
    name: String,
    copy_of: Option<String>,
    clone: Option<Value>,
    preview: Option<Value>,
    members: Vec<Named>,
    volumes: Vec<Named>,
}

impl DisposableApp {
    pub async fn all(client: &Client) -> Outcome<Vec<Self>> {
        let mut found = Vec::new();
        for listed in list::<Self>(client, "apps").await? {
            if listed.clone.is_none() && listed.preview.is_none() {
                continue;
            }
            // A list has no members and volumes.
            let call = Call::get(format!("{BASE}/apps/{}", segment(&listed.name)))
                .query("tenant", scope::label(&listed.tenant));
            match client.call(call).await {
                // It has just expired.
                Err(error) if error.is("NOT_FOUND") => {}
                response => found.push(decode(&response?.body)?),
            }
        }
        Ok(found)
    }

    pub(crate) fn has_volume(&self, tenant: &str, name: &str) -> bool {
        self.tenant == tenant && self.volumes.iter().any(|volume| volume.name == name)
    }

    pub(crate) fn has_workload(&self, tenant: &str, name: &str) -> bool {
        self.tenant == tenant && self.members.iter().any(|member| member.name == name)
    }

    /// Why it is not back, and what to do.
    pub(crate) fn explanation(&self) -> String {
        let Self { tenant, name, .. } = self;
        let kind = if self.clone.is_some() { "clone" } else { "preview" };
        let scope = format!("--tenant {}", scope::label(tenant));
        let removal = format!("remove it with `palisade down --app {name} --volumes {scope}`");
        let advice = match self.copy_of.as_ref().filter(|_| self.clone.is_some()) {
            Some(source) => format!(
                "fill it again with `palisade app clone {source} {name} --refresh {scope}`, or {removal}"
            ),
            None => format!("{removal}, and create it again"),
        };
        format!("app {}: a {kind} has no backups; {advice}", scoped(tenant, name))
    }
}
