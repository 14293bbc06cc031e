//! Writes the labels that the control plane sends into the volumes' descriptions, and empties the trash.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use palisade_plan::disks::{LABELS_KEY, Label};
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use crate::{
    driver::{content::Disks, id_is_sound},
    edge::blocking,
    port::Rt,
    sections::Feed,
};

const CHECK_EVERY: Duration = Duration::from_secs(10);

pub(crate) fn start(rt: &Rt, disks: &Arc<Disks>, sections: Feed) {
    rt.spawn("label volumes", Box::pin(label(disks.clone(), sections)));
    rt.spawn("empty the trash", Box::pin(empty_trash(rt.clone(), disks.clone())));
}

async fn label(disks: Arc<Disks>, mut feed: Feed) {
    loop {
        // A label stays in the spec until it is reported, so one that could not be written is tried again.
        let sections = timeout(CHECK_EVERY, feed.next()).await.unwrap_or_else(|_| feed.current());
        let Some(labels) = sections.host_config.get(LABELS_KEY) else { continue };
        let labels = BTreeMap::<String, Label>::deserialize(labels)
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
    loop {
        sleep(CHECK_EVERY).await;
        let (disks, wall_ms) = (disks.clone(), rt.wall_ms());
        let emptied = blocking(move || disks.empty_trash(wall_ms, || disks.is_space_short())).await;
        if let Err(error) = emptied.flatten() {
            tracing::warn!(%error, "cannot purge a deleted volume");
        }
    }
}
