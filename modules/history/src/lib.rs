//! The history module: what happened to workloads, instances and nodes.
//!
//! Logs and usage stay on the nodes. This module decides who may see which instance, asks the nodes, and merges their
//! responses. It stores nothing.

pub mod api;
mod autoscale;
mod logs;
pub mod time;
mod timeline;
mod traffic;
pub mod usage;

pub mod nodes {
    //! Asks a node about its history.

    pub use palisade_instances::node_history::{REMOVED, ask, ask_all, is_removed};
}

use std::sync::Arc;

use palisade_contract::{Catalog, Method, Module, Reconciler};

/// The module.
#[derive(Debug, Default)]
pub struct HistoryModule;

impl Module for HistoryModule {
    fn name(&self) -> &'static str {
        "history"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "workloads"]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![timeline::ACTION, usage::ACTION],
            resource_types: vec!["timeline", "usage"],
        }
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(autoscale::Autoscaler::default())]
    }

    fn methods(&self) -> Vec<Method> {
        [logs::method(), timeline::method()]
            .into_iter()
            .chain(usage::methods())
            .chain(traffic::methods())
            .collect()
    }
}
