//! Says whether the routes need a node, because no other ingress node would serve them.

use palisade_contract::{Code, Context, Error, NodeId, Result, node::Node};
use palisade_inventory::{Departures, LabelGuard, NodeQuestions};
use palisade_state::{Tx, View};

use crate::{
    members::{is_chosen, selected, selects},
    records::{ROUTES, SETTINGS, SettingsRow},
};

pub(crate) struct LastNode;

/// It reads the node that remains through the transaction, so two calls cannot each leave the routes to the other's.
fn is_last(cx: &Context, tx: &mut Tx, node: &Node, going: &[NodeId]) -> Result<bool> {
    // These are the settings before the change, which may itself have begun a move.
    let settings = SettingsRow::read(tx.view())?;
    tx.guard_table(&SETTINGS);
    if !selects(&settings, node) || tx.view().count(ROUTES.name()) == 0 {
        return Ok(false);
    }
    let mut others = selected(cx, tx.view(), &settings)?;
    others
        .retain(|other| other.id != node.id && other.is_in_service() && !going.contains(&other.id));

    // During a move the chosen nodes cannot serve yet, and the leaving ones will not stay. So one of each is needed.
    let chosen = |node: &Node| is_chosen(&settings, node);
    let leaving = |node: &Node| settings.leaving.contains(node.id.as_str());
    Ok((chosen(node) && !any_stays(cx, tx, &others, &chosen)?)
        || (leaving(node) && !any_stays(cx, tx, &others, &leaving)?))
}

fn any_stays(
    cx: &Context,
    tx: &mut Tx,
    nodes: &[Node],
    can_serve: &dyn Fn(&Node) -> bool,
) -> Result<bool> {
    let departures = cx.optional_service::<dyn Departures>();
    for node in nodes.iter().filter(|node| can_serve(node)) {
        let now = cx.ports.nodes.get()?.find_in(tx, node.id.as_str())?;
        let is_going = match &departures {
            Some(departures) => departures.is_going(tx, &node.id)?,
            None => false,
        };
        if !is_going && now.is_some_and(|now| now.is_in_service() && can_serve(&now)) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl LabelGuard for LastNode {
    fn needs(
        &self,
        cx: &Context,
        view: &View,
        id: &NodeId,
        going: &[NodeId],
    ) -> Result<Option<String>> {
        self.needs_in(cx, &mut Tx::new(view.clone()), id, going)
    }

    fn needs_in(
        &self,
        cx: &Context,
        tx: &mut Tx,
        id: &NodeId,
        going: &[NodeId],
    ) -> Result<Option<String>> {
        let node = cx.ports.nodes.get()?.find(tx.view(), id.as_str())?;
        let Some(node) = node.filter(Node::is_in_service) else { return Ok(None) };
        let why = if SettingsRow::read(tx.view())?.leaving.is_empty() {
            "is the last ingress node; without it no route would be served"
        } else {
            "is the last ingress node on its side of an unfinished move; see `palisade ingress nodes`"
        };
        Ok(is_last(cx, tx, &node, going)?.then(|| why.to_owned()))
    }

    fn handover(&self, cx: &Context, view: &View, id: &NodeId) -> Result<Option<String>> {
        crate::addresses::status::awaited(cx, view, id.as_str())
    }

    fn prepare(&self, cx: &Context, tx: &mut Tx, before: &Node, after: &Node) -> Result<()> {
        crate::moving::relabel(cx, tx, before, after)
    }

    fn admit(&self, cx: &Context, view: &View, before: &Node, after: &Node) -> Result<()> {
        self.admit_in(cx, &mut Tx::new(view.clone()), before, after)
    }

    fn admit_in(&self, cx: &Context, tx: &mut Tx, before: &Node, after: &Node) -> Result<()> {
        if selects(&SettingsRow::read(tx.view())?, after) || !is_last(cx, tx, before, &[])? {
            return Ok(());
        }
        let detail = format!(
            "node {} is the last ingress node; with these labels no route would be served",
            before.name
        );
        Err(Error::new(Code::InvalidState, detail).hint(
            "first label another node, choose nodes with `palisade ingress enable --node NAME`, or run \
             `palisade ingress disable`",
        ))
    }
}
