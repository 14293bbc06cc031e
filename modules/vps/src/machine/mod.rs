//! Drives one machine: plan, call the provider, apply.

mod adopted;
mod apply;
mod call;
mod plan;

use std::time::Duration;

use palisade_contract::{Code, Context, Error, ReconcileContext, Result, Run};
use palisade_provider::{Offer, Power};
use palisade_state::{Tx, View};
use sha2::{Digest, Sha256};

use self::plan::MachineAction;
use crate::{
    clients::Clients,
    records::{MACHINES, MachineRow, Stage},
    spec::{Flavor, PoolSpec},
};

/// A call of the provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Looks up a server that the account already has.
    Adopt,
    Check,
    Power(Power),
    Identify,
    Install,
    AwaitInstall,
    Delete,
    /// Looks for a machine that an unfinished create may have made.
    Find,
}

/// How the keys of this cluster's machines begin.
pub(crate) fn key_prefix(view: &View) -> String {
    let lineage = view.formation().map(|formation| formation.lineage.to_string());
    format!("{:.8x}-", Sha256::digest(lineage.unwrap_or_default()))
}

/// A record that is not stored yet. Without a name, it is named after its pool.
pub(crate) fn new(
    cx: &Context,
    view: &View,
    pool: &PoolSpec,
    flavor: &Flavor,
    offer: &Offer,
) -> MachineRow {
    let id = palisade_contract::id::mint(&*cx.rt, "");
    let ulid = id.trim_start_matches('_');
    MachineRow {
        name: format!("{}-{}", pool.name, &ulid[ulid.len() - 6..]),
        tenant: pool.tenant.clone(),
        pool: pool.name.clone(),
        account: pool.account.clone(),
        key: format!("{}{ulid}", key_prefix(view)),
        flavor: flavor.clone(),
        offer: offer.clone(),
        created_wall_ms: view.clock().wall_ms,
        stage: pool.bootstrap.as_ref().map(|_| Stage::Claiming),
        ..MachineRow::default()
    }
}

pub(crate) fn insert(cx: &Context, tx: &mut Tx, row: &mut MachineRow) -> Result<()> {
    let is_node_name =
        row.stage.is_some() && cx.ports.nodes.get()?.find_in(tx, &row.name)?.is_some();
    let namesake = tx.get(&MACHINES, &row.id())?;
    if is_node_name || namesake.is_some() {
        let detail = format!("a machine or node named {} already exists", row.name);
        let hint = match namesake.filter(|other| other.failed && other.adoption.is_some()) {
            Some(failed) => format!(
                "its adoption has failed; first run `palisade machine rm {}`, which keeps the server",
                failed.arguments()
            ),
            None => "choose another name".to_owned(),
        };
        return Err(Error::new(Code::Conflict, detail).hint(hint));
    }
    row.publish(tx, "machine.requested");
    if row.stage.is_some() {
        row.publish(tx, "provider.bootstrap.started");
    }
    row.save_and_wake(tx)
}

/// The pause before the next poll, which grows with the time already spent.
fn poll_delay(row: &MachineRow, now_ms: u64) -> Duration {
    Duration::from_millis((now_ms.saturating_sub(row.since_ms) / 4).clamp(500, 30_000))
}

pub(crate) async fn run(clients: &Clients, cx: &ReconcileContext, id: &str) -> Result<Run> {
    let mut planned = MachineAction::Rest;
    cx.commit(|tx| {
        // Releases the connection of an attempt that was not committed.
        planned = MachineAction::Rest;
        planned = plan::plan(clients, &cx.context, tx, id)?;
        Ok(())
    })
    .await?;
    let job = match planned {
        MachineAction::Rest => return Ok(Run::Done),
        MachineAction::Wait(delay) => return Ok(Run::After(delay)),
        MachineAction::Call(job) => job,
    };
    let outcome = call::call(cx, &job).await;
    cx.commit(|tx| apply::apply(&cx.context, tx, &job, &outcome)).await?;
    Ok(Run::Again)
}
