//! Autoscaling: rents nodes for pending instances, and returns those that are underused or broken.

mod grow;
mod shrink;

use std::time::Duration;

use palisade_contract::{Context, ReconcileContext, Result, Run};
use palisade_state::Tx;
use serde_json::json;

use crate::{
    fleet::{Fleet, NodeLoad},
    records::{self, MachineRow, POOLS, PoolRow, Removal},
};

const EVERY_SECONDS: u64 = 10;
/// How long a flavor is avoided after it was sold out, and after any other failure.
const SOLD_OUT_MS: u64 = 300_000;
const FAILED_MS: u64 = 900_000;

/// A pool during one decision.
struct Scene {
    pool: PoolRow,
    machines: Vec<MachineRow>,
    /// Every node of the pool, rented or not.
    nodes: Vec<NodeLoad>,
    now_ms: u64,
    /// What was done.
    actions: Vec<String>,
}

impl Scene {
    fn node_of(&self, machine: &MachineRow) -> Option<&NodeLoad> {
        self.nodes.iter().find(|node| Some(&node.id) == machine.node.as_ref())
    }

    /// Machines that are nodes, or will be.
    fn active(&self) -> impl Iterator<Item = &MachineRow> {
        self.machines.iter().filter(|row| row.removal.is_none() && !row.failed && !row.lost)
    }

    fn remove(&mut self, tx: &mut Tx, index: usize, how: Removal, why: &str) -> Result<()> {
        let row = &mut self.machines[index];
        self.actions.push(format!("returning {}: {why}", row.name));
        row.removal = Some(how);
        row.save_and_wake(tx)
    }

    /// Deletes machines that did not become nodes, and avoids their flavor for a while.
    fn remove_failed(&mut self, tx: &mut Tx) -> Result<()> {
        let now_ms = self.now_ms;
        self.pool.paused.retain(|(_, until_ms, _)| *until_ms > now_ms);
        for index in 0..self.machines.len() {
            let row = &self.machines[index];
            if !(row.autoscaled && row.failed && row.removal.is_none()) {
                continue;
            }
            let (flavor, why) =
                (row.flavor.name.clone(), format!("{}: {}", row.reason, row.message));
            let pause_ms = if row.reason == "SOLD_OUT" { SOLD_OUT_MS } else { FAILED_MS };
            self.pool.paused.retain(|paused| paused.0 != flavor);
            self.pool.paused.push((flavor, now_ms + pause_ms, why.clone()));
            self.remove(tx, index, Removal::Delete, &why)?;
        }
        Ok(())
    }
}

fn decide(cx: &Context, tx: &mut Tx, before: &PoolRow) -> Result<()> {
    let (name, clock) = (&before.spec.name, tx.view().clock());
    let mut scene = Scene {
        pool: before.clone(),
        machines: records::machines_of(tx, name)?,
        nodes: cx.service::<dyn Fleet>()?.nodes(cx, tx.view(), name)?,
        now_ms: clock.now_ms,
        actions: vec![],
    };
    scene.remove_failed(tx)?;
    let is_short = grow::grow(cx, tx, &mut scene)?;
    shrink::shrink(cx, tx, &mut scene, is_short)?;
    let Scene { mut pool, mut actions, .. } = scene;
    if !actions.is_empty() {
        let more = actions.len().saturating_sub(5);
        actions.truncate(5);
        actions.extend((more > 0).then(|| format!("and {more} more")));
        (pool.decision, pool.decided_wall_ms) = (actions.join("; "), clock.wall_ms);
        let data = json!({"decision": pool.decision});
        tx.publish(
            "provider.pool.scaled",
            &pool.spec.tenant,
            format!("provider-pool/{name}"),
            &data,
        );
    }
    if pool != *before {
        tx.put(&POOLS, name, &pool)?;
    }
    Ok(())
}

pub(crate) async fn run(cx: &ReconcileContext, name: &str) -> Result<Run> {
    let mut run = Run::Done;
    cx.commit(|tx| {
        let found = tx.get(&POOLS, &name.to_owned())?;
        let Some(pool) = found.filter(|pool| pool.spec.autoscale) else { return Ok(()) };
        run =
            Run::After(Duration::from_secs(pool.spec.scale_down_after_seconds.min(EVERY_SECONDS)));
        // The teardown of a tenant deletes its machines.
        if cx.context.ports.tenant_open(tx, &pool.spec.tenant).is_err() {
            return Ok(());
        }
        decide(&cx.context, tx, &pool)
    })
    .await?;
    Ok(run)
}
