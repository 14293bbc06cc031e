//! Writes the labels that the control plane sends into the volumes' descriptions, expires snapshots and empties the trash.

use std::{sync::Arc, time::Duration};

use palisade_node_config::section::{Section, VolumeLabels};
use tokio::time::{sleep, timeout};

use crate::{
    driver::id_is_sound,
    port::Rt,
    sections::Feed,
    storage::Disks,
    system::{blocking, space::Level},
};

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A shortage of space is left to pools, images and logs for so many checks.
const SHORT_CHECKS: u32 = 5;
const JUMP_MS: u64 = 3_600_000;

pub(crate) fn start(rt: &Rt, disks: &Arc<Disks>, sections: Feed) {
    rt.spawn("label volumes", Box::pin(label(disks.clone(), sections)));
    rt.spawn("empty the trash", Box::pin(empty_trash(rt.clone(), disks.clone())));
}

async fn label(disks: Arc<Disks>, mut feed: Feed) {
    loop {
        // A label stays in the spec until it is reported, so one that could not be written is tried again.
        let sections = timeout(CHECK_EVERY, feed.next()).await.unwrap_or_else(|_| feed.current());
        let labels = VolumeLabels::read(&sections.host_config)
            .map(Option::unwrap_or_default)
            .inspect_err(|error| tracing::error!(%error, "cannot read the labels of volumes"));
        for (id, label) in labels.into_iter().flatten().filter(|(id, _)| id_is_sound(id)) {
            let (disks, volume) = (disks.clone(), id.clone());
            let written = blocking(move || disks.change(&id, |disk| disk.label = label)).await;
            if let Err(error) = written.flatten() {
                tracing::warn!(volume, %error, "cannot write the description of a volume");
            }
        }
    }
}

async fn empty_trash(rt: Rt, disks: Arc<Disks>) {
    let (mut steady, mut short_checks) = ((rt.now(), rt.wall_ms()), 0);
    loop {
        sleep(CHECK_EVERY).await;
        let (disks, wall_ms) = (disks.clone(), rt.wall_ms());
        let mut steady_ms = u64::try_from((rt.now() - steady.0).as_millis()).unwrap_or(0);
        if wall_ms.abs_diff(steady.1 + steady_ms) > JUMP_MS {
            (steady, steady_ms) = ((rt.now(), wall_ms), 0);
        }
        let emptied = blocking(move || {
            let mut is_short = false;
            let outcome = disks.empty_trash((wall_ms, steady_ms), |level| {
                let is_short_now = disks.is_space_short(level)?;
                is_short |= is_short_now;
                // Workspaces go before snapshots. Other volumes wait until all else has had its turn.
                Ok(is_short_now && (level == Level::Low || short_checks >= SHORT_CHECKS))
            });

            let is_low = || Ok(disks.space_for_snapshots()?.is_below(Level::Low));
            if let Err(error) = disks.expire_snapshots((wall_ms, steady_ms), is_low) {
                tracing::warn!(%error, "cannot delete a snapshot");
            }
            (is_short, outcome)
        });
        let (is_short, outcome) = emptied.await.unwrap_or_else(|error| (false, Err(error)));
        short_checks = if is_short { SHORT_CHECKS.min(short_checks + 1) } else { 0 };
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot purge a deleted volume");
        }
    }
}
