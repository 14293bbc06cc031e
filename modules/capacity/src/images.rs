//! A `placement` extension that prefers the nodes that already have an instance's image.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Extension, Module, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy,
    module::{Periodic, StatusHandler},
    node::NodeStatus,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::images::{CONDITION, REPORTED_MAX};
use palisade_scheduler::placement::rules::{Candidate, EXTENSION, PlacementExtension, Rules};
use palisade_state::{Declared, Index, Table, Tx, View};
use serde::{Deserialize, Serialize};

/// A node without the image counts as 10 % fuller.
const EXTRA_LOAD_PPM: u32 = 100_000;
/// If more nodes have an image, none is preferred. That also bounds the cost of a decision.
const HOLDERS_MAX: usize = 256;
const SWEEP_EVERY: Duration = Duration::from_hours(6);
const SWEEP_MAX: usize = 1000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Held {
    name: String,
    images: BTreeSet<u32>,
}

/// By node id.
const IMAGES: Table<String, Held> = Table::new(
    "capacity_images",
    &[Index { name: "image", keys: |row: &Held| row.images.iter().map(u32::to_string).collect() }],
);

/// The module.
#[derive(Debug, Default)]
pub struct ImageLocality;

/// The names of the nodes that have the image of one request.
#[derive(Default)]
struct Holders(BTreeSet<String>);

impl PlacementExtension for Holders {
    fn extra_load(&self, node: Candidate<'_>) -> u32 {
        if self.0.is_empty() || self.0.contains(node.name) { 0 } else { EXTRA_LOAD_PPM }
    }

    fn for_request(
        &self,
        view: &View,
        rules: &Rules,
    ) -> Result<Option<Arc<dyn PlacementExtension>>> {
        if rules.image == 0 {
            return Ok(None);
        }
        let key = rules.image.to_string();
        let rows = IMAGES.by_index_behind(view, "image", &key, "").take(HOLDERS_MAX + 1);
        let names = rows.map(|row| Ok(row?.1.value.name)).collect::<Result<BTreeSet<_>>>()?;
        // A common image is soon on every node, and a preference for some would only unbalance them.
        Ok((names.len() <= HOLDERS_MAX)
            .then(|| Arc::new(Self(names)) as Arc<dyn PlacementExtension>))
    }
}

fn record(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let reported = status.conditions.iter().find(|one| one.code == CONDITION);
    let images = reported.and_then(|one| serde_json::from_str::<Vec<u32>>(&one.message).ok());
    let images: BTreeSet<u32> = images.into_iter().flatten().take(REPORTED_MAX).collect();
    let known = IMAGES.get(tx.view(), &node.key())?.map(|row| row.value.images);
    if known.unwrap_or_default() == images {
        return Ok(());
    }
    let name = cx.ports.nodes.get()?.find(tx.view(), node.as_str())?.map(|node| node.name);
    Ok(match name.filter(|_| !images.is_empty()) {
        Some(name) => tx.put(&IMAGES, &node.key(), &Held { name, images }),
        None => tx.delete(&IMAGES, &node.key()),
    }?)
}

/// Forgets the images of nodes that were removed.
struct Sweep;

impl Reconciler for Sweep {
    fn name(&self) -> &'static str {
        "capacity.images"
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: "sweep".to_owned(), every: SWEEP_EVERY }]
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (view, nodes, mut gone) = (cx.view(), cx.context.ports.nodes.get()?, Vec::new());
            for (id, _) in IMAGES.all(&view)? {
                let node = nodes.find(&view, &id)?;
                gone.extend(node.is_none_or(|node| !node.is_member()).then_some(id));
            }
            for batch in gone.chunks(SWEEP_MAX) {
                cx.commit(|tx| batch.iter().try_for_each(|id| Ok(tx.delete(&IMAGES, id)?))).await?;
            }
            Ok(Run::Done)
        })
    }
}

impl Module for ImageLocality {
    fn name(&self) -> &'static str {
        "image-locality"
    }

    fn requires(&self) -> &[&'static str] {
        &["capacity"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![IMAGES.declared()]
    }

    fn extensions(&self) -> Vec<Extension> {
        let code = Arc::new(Holders::default());
        vec![Extension::new::<dyn PlacementExtension>(EXTENSION, "image-locality", "builtin", code)]
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "image-locality", handle: Arc::new(record) }]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Sweep)]
    }
}
