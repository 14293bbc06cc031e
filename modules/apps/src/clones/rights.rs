//! The rights of cloning. Creating a clone, refreshing it and lifting one of its limits all need them, because each decides
//! who can reach a copy of the source's data.

use std::collections::BTreeSet;

use palisade_contract::{Code, MethodContext, Resource, Result};
use palisade_state::View;
use palisade_volumes::snapshots::EXPORT;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Cloned;
use crate::{access, methods::DEPLOY, project::secrets_in, records::AppRow, snapshots::Snapshot};

/// The volumes and secrets that a clone was made from. It keeps their names, because it can outlast them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sources {
    volumes: BTreeSet<String>,
    secrets: BTreeSet<String>,
}

impl Sources {
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.secrets.is_empty()
    }

    pub fn add(&mut self, snapshot: &Snapshot) {
        self.volumes.extend(snapshot.parts.iter().map(|part| part.name.clone()));
        self.secrets.extend(secrets_in(json!(snapshot.document)));
    }

    /// Refuses a caller who may not read all of them.
    pub fn authorize(&self, cx: &MethodContext, view: &View, tenant: &str) -> Result<()> {
        for name in &self.volumes {
            let volume = Resource::of_tenant("volume", name, tenant);
            cx.context.ports.access.get()?.authorize(view, &cx.principal, EXPORT, &volume)?;
        }
        self.secrets.iter().try_for_each(|name| access::authorize_secret(cx, view, tenant, name))
    }
}

/// Refuses a caller who may not deploy the source of a clone. The source need not exist any more.
pub(crate) fn authorize_app(
    cx: &MethodContext,
    view: &View,
    tenant: &str,
    source: &str,
) -> Result<()> {
    let app = Resource::of_tenant("app", source, tenant);
    cx.context.ports.access.get()?.authorize(view, &cx.principal, DEPLOY, &app)
}

/// `CLONE-2`: refuses a deploy that lifts a limit of a clone, unless its caller could have created that clone.
pub(crate) fn check_lifting(
    cx: &MethodContext,
    view: &View,
    row: &AppRow,
    asked: &Cloned,
) -> Result<()> {
    let Some(cloned) = &row.cloned else { return Ok(()) };
    if asked.permits.is_subset(&cloned.permits) {
        return Ok(());
    }

    let mut sources = cloned.sources.clone();
    if sources.is_empty() {
        // A clone of 0.6.0 has no such record. A caller who may export its own volumes can read the same data.
        sources.volumes.extend(row.volumes(&cx.context, view)?.into_iter().map(|own| own.name));
    }
    authorize_app(cx, view, &row.tenant, row.original_name())
        .and_then(|()| sources.authorize(cx, view, &row.tenant))
        .map_err(|error| match error.code {
            Code::AccessDenied => error.hint(format!(
                "only someone who may clone app {} can lift a limit of its clone",
                row.original_name()
            )),
            _ => error,
        })
}
