//! Chooses the node of a new VM, and the template to clone for it.

use palisade_provider::{Key, Offer, http::text};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::api::Pve;

/// A way to create a VM.
pub(crate) struct Placement<'a> {
    pub node: &'a str,
    /// The template's entry among the cluster's resources.
    pub template: &'a Value,
}

impl Placement<'_> {
    /// Whether the template is on another node, which works only with shared storage.
    pub(crate) fn is_remote(&self) -> bool {
        self.template["node"] != self.node
    }
}

fn number(value: &Value, name: &str) -> u64 {
    value[name].as_u64().unwrap_or(0)
}

/// A rank in a weighted rendezvous hash: the lowest wins, as often as its share of all weights. Creates that run at the
/// same time see the same free memory, so they would all choose the emptiest node.
fn rank(key: &Key, node: &str, weight: u64) -> f64 {
    let digest = Sha256::digest(format!("{key}/{node}"));
    let hash = digest.iter().take(4).fold(0.0, |hash, byte| hash * 256.0 + f64::from(*byte));
    -((hash + 0.5) / 2_f64.powi(32)).ln() / weight.max(1) as f64
}

impl Pve {
    /// Whether the account may create VMs on a node now.
    pub(crate) fn may_use(&self, node: &Value) -> bool {
        let pinned = self.config.text("node");
        node["status"] == "online" && (pinned.is_empty() || node["node"] == pinned)
    }

    /// A node's free memory, if a VM of this size fits. Our VMs that do not run yet count as if they did.
    pub(crate) fn room(&self, node: &Value, guests: &[Value], size: &Offer) -> Option<u64> {
        let waiting = guests.iter().filter(|guest| {
            guest["node"] == node["node"]
                && guest["status"] != "running"
                && guest["template"] != 1
                && self.vmids.contains(&number(guest, "vmid"))
        });
        // A clone gets its size together with its tag.
        let bytes = |guest: &Value| match text(guest, "/tags") {
            "" => size.memory_bytes,
            _ => number(guest, "maxmem"),
        };
        let used = waiting.map(bytes).fold(number(node, "mem"), u64::saturating_add);
        let free = number(node, "maxmem").saturating_sub(used);
        (number(node, "maxcpu") >= size.vcpu && free >= size.memory_bytes).then_some(free)
    }

    /// The placements to try, best first. The account's own `node` is used even if it is full.
    pub(crate) fn placements<'a>(
        &self,
        (nodes, guests): (&'a [Value], &[Value]),
        templates: &[&'a Value],
        size: &Offer,
        key: &Key,
    ) -> Vec<Placement<'a>> {
        let is_pinned = !self.config.text("node").is_empty();
        let is_online = |template: &&&Value| {
            nodes.iter().any(|node| node["node"] == template["node"] && node["status"] == "online")
        };
        let place = |node: &'a Value| {
            let free = self.room(node, guests, size).or(is_pinned.then_some(0))?;
            let own = templates.iter().find(|template| template["node"] == node["node"]);
            let template = *own.or_else(|| templates.iter().find(is_online))?;
            let node = text(node, "/node");
            Some((rank(key, node, free), Placement { node, template }))
        };
        let mut ranked: Vec<_> =
            nodes.iter().filter(|node| self.may_use(node)).filter_map(place).collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0));
        ranked.into_iter().map(|(_, placement)| placement).collect()
    }
}
