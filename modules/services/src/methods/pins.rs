//! `pins.set`, `pins.remove` and `pins.list`.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Problems, Result, Verb, Watched,
    id::{NAME_RULE, is_name},
    method::Records,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{READ, WRITE, cluster, node_in};
use crate::{
    api,
    choose::Refusal,
    reader::Reader,
    records::{PINS, Pin, scoped},
    wake,
};

/// A node's choice among the providers of a name.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PinRecord {
    /// `<node id>/<provision>`.
    pub id: String,
    /// The name of the consumers' node.
    pub node: String,
    /// What they require.
    pub provision: String,
    /// The name of the provider's node, or `workload/<name>`.
    pub from: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetPin {
    /// The consumers' node.
    node: String,
    /// What they require.
    provision: String,
    /// The provider's node, or `workload/<name>`.
    from: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct OnePin {
    /// The consumers' node.
    node: String,
    /// What they require.
    provision: String,
}

impl Check for SetPin {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_name(&self.provision) {
            problems.add(format!("{at}/provision"), format!("must be {NAME_RULE}"));
        }
    }
}

impl Check for OnePin {}

pub(crate) fn all() -> Vec<Method> {
    vec![
        api::LIST_PINS
            .listing(READ, list)
            .summary("Lists pins.")
            .watched(Watched::Records)
            .on(cluster("pin", "node")),
        Method::mutation("pins", "set", WRITE, set)
            .summary("Chooses the provider that a node's consumers use.")
            .rest(Verb::Put, "/pins/{node}/{provision}")
            .on(cluster("pin", "node")),
        Method::mutation("pins", "remove", WRITE, remove)
            .summary("Removes a pin.")
            .rest(Verb::Delete, "/pins/{node}/{provision}")
            .on(cluster("pin", "node")),
    ]
}

fn record(id: String, Pin { node_name, provision, from, .. }: Pin) -> PinRecord {
    PinRecord { id, node: node_name, provision, from }
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, PinRecord>> {
    Ok(Box::new(
        PINS.behind(view, after).map(|row| Ok(row.map(|(id, pin)| record(id, pin.value))?)),
    ))
}

fn changed(tx: &mut Tx, kind: &str, id: String, pin: Pin) -> Result<PinRecord> {
    wake::node(tx, &pin.node)?;
    let record = record(id, pin);
    tx.publish(kind, "", format!("pin/{}", record.id), &json!(record));
    Ok(record)
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetPin) -> Result<PinRecord> {
    let (node, provision) = (node_in(&cx.context, tx, &input.node)?, input.provision);
    let (from, from_node) = match input.from.starts_with("workload/") {
        true => (input.from, None),
        false => node_in(&cx.context, tx, &input.from).map(|from| (from.name, Some(from.id)))?,
    };
    let id = scoped(node.id.as_str(), &provision);
    let pin =
        Pin { node: node.id.clone(), node_name: node.name.clone(), provision, from, from_node };
    let reader = Reader::new(&cx.context, tx.view(), &node);
    if let Err(refusal) = reader.choose("", &pin.provision, Some(&pin))? {
        let Pin { from, provision, .. } = &pin;
        let detail = match refusal {
            Refusal::NoProvider(_) => format!("{from} does not provide {provision}"),
            Refusal::SeveralProviders(_) => format!("{from} has several providers of {provision}"),
        };
        let hint = match reader.choose("", provision, None)? {
            Ok(only) => format!("its only provider is {only}"),
            Err(refusal) => refusal.into_text(),
        };
        return Err(Error::new(Code::InvalidState, detail).hint(hint));
    }
    tx.put(&PINS, &id, &pin)?;
    changed(tx, "pin.set", id, pin)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: OnePin) -> Result<PinRecord> {
    let id = scoped(node_in(&cx.context, tx, &input.node)?.id.as_str(), &input.provision);
    let pin = tx.get(&PINS, &id)?.ok_or_else(|| {
        Error::not_found("pin", &scoped(&input.node, &input.provision))
            .hint("`palisade service pins` lists the pins")
    })?;
    tx.delete(&PINS, &id)?;
    changed(tx, "pin.removed", id, pin)
}
