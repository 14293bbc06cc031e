//! Forgets another cluster's credentials once the restore that needed them has ended, or has not begun for an hour.

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_state::View;
use palisade_volumes::snapshots::BackupSource;

use crate::records::{DEPLOYS, DeployRow};

/// The reconciler. Its keys are the ids of sources.
pub const KIND: &str = "apps.sources";
const UNUSED_MS: u64 = 3_600_000;
const CHECK_MS: u64 = 15_000;

fn reads(deploy: &DeployRow, source: &str) -> bool {
    let mut volumes = deploy.restore.iter().flat_map(|restore| &restore.volumes);
    volumes.any(|volume| volume.part.store() == Some(source))
}

fn is_needed(cx: &Context, view: &View, source: &str) -> Result<bool> {
    let mut deploys = DEPLOYS.all(view)?;
    deploys.retain(|(_, deploy)| reads(&deploy.value, source));
    if !deploys.is_empty() {
        return Ok(deploys.iter().any(|(_, deploy)| deploy.value.result.is_none()));
    }

    let opened = BackupSource::all(cx, view)?.into_iter().find(|(id, _)| id == source);
    Ok(opened.is_some_and(|(_, at_ms)| view.clock().wall_ms.abs_diff(at_ms) < UNUSED_MS))
}

pub(crate) struct Close;

impl Reconciler for Close {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    /// A source stays in the queue until it is closed.
    fn keys(&self, _: &View) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            if is_needed(&cx.context, &cx.view(), key)? {
                cx.go_on(CHECK_MS, |_| Ok(())).await?;
            } else {
                cx.finish(|tx| BackupSource::close(&cx.context, tx, key)).await?;
            }
            Ok(Run::Done)
        })
    }
}
