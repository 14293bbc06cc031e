//! The uploads module: images and files that users send to the nodes without a registry.
//!
//! Agents store the bytes. This module records which nodes keep each upload, keeps two copies of it, and deletes it when
//! no spec names it. `docs/internals/uploads.md` describes the design.
//!
//! # Invariants
//! - `UPL-1` A node gets an upload only if it keeps a copy, or runs an instance of the upload's tenant that names it.
//! - `UPL-2` A copy counts only after its agent has confirmed it.

pub mod api;
mod builds;
mod collect;
mod copies;
mod inventory;
mod methods;
mod quota;
mod records;
mod sources;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, CommandKind, Context, Finding, Method, Module, Reconciler, Registry, Result, Severity,
    Sweep, node::Node, node_spec::NodeSpecPart, tenants, uploads::UploadSources, waking::Watching,
};
use palisade_state::{Declared, Tx, View};

use crate::{
    collect::SpecTables,
    methods::UploadState,
    records::{BY_NODE, UPLOADS},
};
pub use crate::{
    inventory::{Adoption, Inventory, UsedUpload},
    methods::check_name,
};

/// The module.
#[derive(Debug, Default)]
pub struct UploadsModule {
    spec_tables: SpecTables,
    watching: Watching,
}

impl Module for UploadsModule {
    fn name(&self) -> &'static str {
        "uploads"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "commands"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![UPLOADS.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::all(&self.spec_tables)
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(copies::Copies(self.spec_tables.clone())),
            Arc::new(collect::Collect(self.spec_tables.clone())),
        ]
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![copies::command_kind()]
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let kept = UPLOADS.by_index(view, BY_NODE, node.id.as_str())?;
        let mut part = NodeSpecPart::default();
        let mut spare = Vec::from_iter(kept.iter().filter(|(_, row)| row.value.is_spare));
        spare.sort_by_key(|(_, row)| row.stamp.created_rev);
        if !spare.is_empty() {
            let ids = spare.into_iter().map(|(id, _)| id.as_str()).collect();
            part.host_config.insert(palisade_node_config::uploads::SPARE_KEY.to_owned(), ids);
        }
        if !kept.is_empty() {
            let ids: Vec<String> = kept.into_iter().map(|(id, _)| id).collect();
            part.host_config.insert(palisade_node_config::uploads::KEY.to_owned(), ids.into());
        }
        Ok(part)
    }

    fn catalog(&self) -> Catalog {
        use methods::{READ, REMOVE, WRITE};
        Catalog { actions: vec![READ, WRITE, REMOVE], resource_types: vec!["upload"] }
    }

    fn on_registered(&self, registry: &Registry) {
        self.spec_tables.learn(registry);
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut lost = Vec::new();
        for (_, row) in UPLOADS.all(view)? {
            let is_lost = methods::state(cx, view, &row.value)? == UploadState::Unavailable;
            if is_lost && !row.value.is_spare && row.value.unused_since_ms.is_none() {
                lost.push(row.value);
            }
        }
        if !lost.is_empty() {
            // A rebuild does not restore those that only past specs name.
            let is_past = self.spec_tables.digests(view)?;
            lost.retain(|row| is_past.get(&row.digest) != Some(&true));
        }

        let names = Vec::from_iter(lost.into_iter().map(|row| row.name));
        Ok(Vec::from_iter(names.first().map(|name| {
            Finding {
                check: "uploads.unavailable".to_owned(),
                severity: Severity::Warning,
                message: format!("no connected node has {} uploads, such as {name}", names.len()),
                fix:
                    "bring their nodes back (see `palisade upload ls`), or run `palisade up` again"
                        .to_owned(),
                count: Some(names.len() as u64),
            }
        })))
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        let changes = copies::NodeChanges::new(cx, &self.spec_tables);
        self.watching.begin(cx, "watch the nodes of uploads", changes);
        Box::pin(async move {
            cx.provide(Arc::new(Inventory(self.spec_tables.clone())))?;
            cx.provide::<dyn UploadSources>(Arc::new(sources::Sources))
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        self.watching.end();
        Box::pin(ready(Ok(())))
    }

    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let (ids, left) = tenants::rows_of(tx.view(), &UPLOADS, |row| row.tenant == tenant)?;
        ids.iter().try_for_each(|id| records::save(tx, id, None))?;
        Ok(left)
    }
}
