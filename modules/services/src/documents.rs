//! The JSON files that consumers and receivers read.

use palisade_contract::node::Node;
use palisade_node_config::{Endpoint, File};
use serde::Serialize;
use serde_json::{Value, json};

use crate::records::Values;

const NOTE: &str = "Written by Palisade. Do not edit: your changes will be overwritten.";

/// What one consumer tells its provider.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Contribution {
    /// The workload or bundle.
    pub name: String,
    /// A bundle's node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    pub values: Values,
    pub endpoints: Vec<Endpoint>,
}

impl Contribution {
    /// A bundle's one endpoint is its node.
    pub(crate) fn of_bundle(name: &str, node: &Node, values: Values) -> Self {
        let (instance, address) = (name.to_owned(), node.facts.address.clone());
        let endpoints = vec![Endpoint { instance, address, ..Endpoint::default() }];
        Self { name: name.to_owned(), node: node.name.clone(), values, endpoints }
    }
}

fn file(document: &Value) -> File {
    File { content: format!("{document}\n"), mode: 0o644, ..File::default() }
}

/// The file of a requirement.
pub(crate) fn endpoints(service: &str, endpoints: &[Endpoint]) -> File {
    file(&json!({ "note": NOTE, "service": service, "endpoints": endpoints }))
}

/// The file of a receiver, which exists even if nothing contributes.
pub(crate) fn contributions(mut all: Vec<Contribution>) -> File {
    all.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    file(&json!({ "note": NOTE, "contributions": all }))
}
