//! `serving`: a restore that cannot get an image fails while the app still serves.

use std::time::Duration;

use serde_json::json;

use super::{APP, Fleet, Owner, image, serves};
use crate::nodes::lock;

/// Without faults, a restore has failed or has begun to stop the app within this time.
const LIMIT: Duration = Duration::from_secs(30);

impl Owner {
    /// Returns to a snapshot whose image neither the registry nor a node has. It must run after the faults, because an app
    /// that does not serve may get its data back without the image.
    pub(super) async fn restore_without_image(&mut self) {
        let found = self.targets.iter().rfind(|target| target.release != self.release);
        let Some(target) = found.cloned() else { return };
        let fleet = self.session.fleet.clone();
        *lock(&fleet.missing_image) = Some(image(&target.release));

        let job = self.begin_restore(&target, json!({ "app": APP, "snapshot": target.id })).await;
        let has_ended = |fleet: &Fleet| {
            job.as_ref().is_none_or(|job| fleet.checks().tasks.outcome(job).is_some())
        };
        self.session.wait(LIMIT, |fleet| has_ended(fleet) || !serves(fleet, &self.release)).await;
        fleet.eyes.verify("serving", serves(&fleet, &self.release), || {
            format!("the restore of {} has stopped the app, although its image is gone", target.id)
        });
        fleet.eyes.verify("serving", has_ended(&fleet) || !serves(&fleet, &self.release), || {
            format!("the restore of {} still waits for an image that is gone", target.id)
        });

        *lock(&fleet.missing_image) = None;
        self.end_restore(&target, job).await;
    }
}
