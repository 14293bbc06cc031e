//! The REST methods.

mod bundles;
pub(crate) mod pins;
pub(crate) mod plans;
pub(crate) mod services;

use palisade_contract::{Context, Error, Method, Resource, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};
use serde_json::Value;

const READ: &str = "compute:bundles:read";
const WRITE: &str = "compute:bundles:write";

pub(crate) fn all() -> Vec<Method> {
    [services::all(), bundles::all(), pins::all(), plans::all()].concat()
}

/// A resource of the cluster whose id is in this field of the input.
fn cluster(kind: &'static str, field: &'static str) -> impl Fn(&Value) -> Resource + Copy {
    move |input| Resource::cluster(kind, input[field].as_str().unwrap_or_default())
}

fn existing(found: Option<Node>, name: &str) -> Result<Node> {
    let missing = || Error::not_found("node", name).hint("`palisade node ls` lists the nodes");
    found.filter(Node::is_member).ok_or_else(missing)
}

fn node(cx: &Context, view: &View, name: &str) -> Result<Node> {
    existing(cx.ports.nodes.get()?.find(view, name)?, name)
}

/// A node that cannot be removed before the transaction commits.
fn node_in(cx: &Context, tx: &mut Tx, name: &str) -> Result<Node> {
    existing(cx.ports.nodes.get()?.find_in(tx, name)?, name)
}
