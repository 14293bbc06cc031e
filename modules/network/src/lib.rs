//! The cluster network: addresses, names, traffic rules and WireGuard peers.
//!
//! Each node's reconciler keeps a *member* row for each instance that concerns the network. Members are indexed by
//! *topic*, and two members may talk if their topics are counterparts. A node's plan is built from the counterparts of
//! its own members, and a change wakes only the nodes of its counterparts.
//!
//! # Invariants
//! - `MESH-1` No two instances that may run have the same address, and no two nodes the same subnet.
//! - `MESH-2` An address is given out again only after each node that may know it has applied a plan without it.
//! - `MESH-3` A removed node is in no plan.
//! - `MESH-4` Only members of one tenant are counterparts. The ingress is the exception.

mod cli;
mod fault;
mod health;
mod hooks;
mod layout;
mod methods;
mod node;
mod plan;
mod port;
mod range;
mod reclaim;
mod records;
mod reports;
mod service;
mod status;
#[cfg(test)]
mod tests;
mod topics;

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Error, Finding, Method, Migration, Module, Reconciler, Result, StatusHandler,
    cli::CliGroup, feed::NetworkReports, node::Node, node_spec::NodeSpecPart,
};
use palisade_node_config::section::{self, Section};
use palisade_state::{Declared, View};
use palisade_workloads::network::Network;

/// The module.
#[derive(Debug, Default)]
pub struct NetworkModule {
    /// The cluster was created with its network on. This takes effect once, so a later `network disable` lasts.
    pub starts_enabled: bool,
}

impl Module for NetworkModule {
    fn name(&self) -> &'static str {
        "network"
    }

    fn requires(&self) -> &[&'static str] {
        &["workloads"]
    }

    fn tables(&self) -> Vec<Declared> {
        records::all()
    }

    fn migrations(&self) -> Vec<Migration> {
        if !self.starts_enabled {
            return Vec::new();
        }
        vec![Migration { name: "network/0001_enable", run: Arc::new(range::start_provisional) }]
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(node::Members),
            Arc::new(service::Services),
            Arc::new(topics::FanOut),
            Arc::new(reclaim::Reclaim),
            Arc::new(port::Port),
        ]
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let mut part = NodeSpecPart::default();
        if let Some((plan, _)) = plan::of(cx, view, &node.id)? {
            section::Network::write(&mut part.host_config, &plan).map_err(Error::internal)?;
        }
        Ok(part)
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "network", handle: Arc::new(reports::record_generation) }]
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        health::findings(cx, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        let provided = cx.provide::<dyn Network>(Arc::new(hooks::Hooks));
        let reports = || cx.provide::<dyn NetworkReports>(Arc::new(reports::Reports));
        Box::pin(ready(provided.and_then(|()| reports())))
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![methods::READ, methods::WRITE, methods::ADDRESSES_READ],
            resource_types: vec!["network", "address"],
        }
    }
}
