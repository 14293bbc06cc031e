//! What the app's owner does with `--backups`.

use serde_json::json;

use super::{APP, Fleet, Owner, RESTORE_STEPS, SERVICES, Target, text};

impl Owner {
    pub(super) async fn work_with_backups(&mut self) {
        self.back_up(None).await;
        while !self.session.is_over() {
            match self.session.random.below(10) {
                0 => self.deploy().await,
                1 => self.back_up(None).await,
                2 => self.cut_off_a_backup().await,
                3 => {
                    let step = RESTORE_STEPS[self.session.random.index(RESTORE_STEPS.len())];
                    self.restore(Some(step)).await;
                }
                4..=6 => self.restore_backups().await,
                7 | 8 => self.roll_back_twice().await,
                _ => self.restore_twice().await,
            }
        }

        // However little the faults have let through, each check gets a case.
        self.session.await_open_nodes().await;
        self.deploy().await;
        self.back_up(None).await;
        self.cut_off_a_backup().await;
        self.restore_backups().await;
        self.roll_back_twice().await;
        self.restore_without_image().await;
    }

    /// Cancels a backup when the store has the volumes of one service, and none of the other's.
    async fn cut_off_a_backup(&mut self) {
        let first = self.session.random.index(2);
        let [(_, saved), (_, stalled)] = [SERVICES[first], SERVICES[1 - first]];
        self.session.fleet.store().stalled = Some(format!("{APP}_{}", stalled[0]));
        self.back_up(Some(saved)).await;
        self.session.fleet.store().stalled = None;
    }

    /// Backs the app up, or cancels that once these volumes have their backups.
    async fn back_up(&mut self, cancelled_after: Option<&[&str]>) {
        let count =
            |fleet: &Fleet, volume: &str| fleet.store().backups(&format!("{APP}_{volume}")).len();
        let volumes = cancelled_after.unwrap_or_default().iter();
        let before =
            Vec::from_iter(volumes.map(|volume| (*volume, count(&self.session.fleet, volume))));

        let input = json!({ "app": APP, "backup": true });
        let Some(job) = self.request("apps.snapshot", input).await else { return };
        let job = text(&job, "/id");
        if cancelled_after.is_some() {
            let are_saved =
                |fleet: &Fleet| before.iter().all(|(volume, old)| count(fleet, volume) > *old);
            self.cancel_when(job, are_saved).await;
        }
        let has_succeeded = self.await_end(job).await;

        let steps = self.session.require("jobs.steps", json!({ "job": job })).await;
        let mut steps = steps["items"].as_array().into_iter().flatten();
        match steps.find_map(|step| step["output"]["snapshot"].as_str()) {
            Some(id) if has_succeeded => self.backups = vec![id.to_owned()],
            Some(id) if !self.backups.is_empty() => self.backups.push(id.to_owned()),
            // Without a snapshot, each volume is backed up at its own moment, and a restore may put those together.
            _ => self.backups.clear(),
        }
        self.update_targets().await;
    }

    /// Runs `app restore` without naming a backup.
    async fn restore_backups(&mut self) {
        if self.backups.is_empty() {
            return self.back_up(None).await;
        }
        let target = Target {
            id: "the newest backups".to_owned(),
            release: self.release.clone(),
            is_captured: true,
            backups: Some(self.backups.clone()),
        };
        self.return_to(&target, json!({ "app": APP, "backups": {} }), None).await;
    }
}
