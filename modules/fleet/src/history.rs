//! Deletes the operations whose jobs have left the history.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_jobs::Jobs;
use palisade_state::{Table, Tx};
use serde::{Serialize, de::DeserializeOwned};

use crate::records::{MEMBERS, OPERATIONS, PAGES, RESULTS};

pub const KIND: &str = "fleet.history";
pub(crate) const KEY: &str = "all";

/// The most rows that one transaction deletes.
const ROWS_MAX: usize = 1000;
const PERIOD: Duration = Duration::from_hours(6);

pub(crate) struct History;

impl Reconciler for History {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (jobs, view) = (cx.context.service::<Jobs>()?, cx.view());
            let all = OPERATIONS.all(&view)?;
            for (id, _) in &all {
                if jobs.get(&view, id)?.is_none() {
                    cx.commit(|tx| purge(tx, id)).await?;
                    return Ok(Run::Again);
                }
            }
            Ok(if all.is_empty() { Run::Done } else { Run::After(PERIOD) })
        })
    }
}

/// Deletes a part of an operation. Its own row goes last.
fn purge(tx: &mut Tx, id: &String) -> Result<()> {
    let prefix = format!("{id}/");
    if clear(tx, &MEMBERS, &prefix)? && clear(tx, &RESULTS, &prefix)? && clear(tx, &PAGES, &prefix)?
    {
        tx.delete(&OPERATIONS, id)?;
    }
    Ok(())
}

/// Deletes rows with a prefix. Returns whether none is left.
fn clear<V: Serialize + DeserializeOwned>(
    tx: &mut Tx,
    table: &Table<String, V>,
    prefix: &str,
) -> Result<bool> {
    let view = tx.view().clone();
    for (position, found) in table.behind(&view, prefix).enumerate() {
        let (key, _) = found?;
        if !key.starts_with(prefix) {
            break;
        }
        if position == ROWS_MAX {
            return Ok(false);
        }
        tx.delete(table, &key)?;
    }
    Ok(true)
}
