//! Connects the cluster network to the node's spec, to the router and to the session.

use std::{collections::BTreeSet, pin::pin, sync::Arc};

use futures::future::select;
use palisade_proto::agent::NodeSpec;

use super::Inner;
use crate::{driver::Problem, router::State};

impl Inner {
    pub(super) fn follow_network(&self, spec: &NodeSpec, present: &BTreeSet<String>) {
        let problem = self.network.follow(spec, present).err().map(|error| {
            let why = format!(
                "the agent cannot read the plan of its network and keeps the previous one ({error}); check that it \
                 runs the same release as the replicas"
            );
            Problem::new("PLAN_INVALID", why)
        });
        self.report("network", problem);
    }

    pub(super) async fn report_firewall(self: Arc<Self>) {
        self.network.watch_firewall(|problem| self.report("firewall", problem)).await;
    }

    /// Keeps the router's plan and the node's network report current.
    pub(super) async fn relay_network(self: Arc<Self>) {
        let (mut passes, mut states) = (self.network.changes(), self.router.state.subscribe());
        loop {
            // A router that is running keeps its plan until the stored spec has been read.
            if self.router.plan.borrow().is_some() {
                self.publish();
            }
            let State { status, problem, .. } = states.borrow().clone();
            if let Some(status) = &status {
                self.network.follow_tunnel(&status.tunnel);
            }
            let router = status.as_deref().map(Ok).or(problem.as_deref().map(Err));
            if let Some(report) = self.network.report(router) {
                self.router.network.send_if_modified(|old| old.replace(report) != *old);
            }
            select(pin!(passes.changed()), pin!(states.changed())).await;
        }
    }
}
