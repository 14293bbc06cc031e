//! What the app's owner does with `--backups`.

use serde_json::json;

use super::{APP, Owner, RESTORE_STEPS, text};

impl Owner {
    pub(super) async fn work_with_backups(&mut self) {
        self.back_up().await;
        while !self.session.is_over() {
            match self.session.random.below(10) {
                0 => self.deploy().await,
                1 | 2 => self.back_up().await,
                3 => {
                    let step = RESTORE_STEPS[self.session.random.index(RESTORE_STEPS.len())];
                    self.restore(Some(step)).await;
                }
                _ => self.restore(None).await,
            }
        }

        // However little the faults have let through, each check gets a case.
        self.session.await_open_nodes().await;
        self.deploy().await;
        self.back_up().await;
    }

    async fn back_up(&mut self) {
        let input = json!({ "app": APP, "backup": true });
        let Some(job) = self.request("apps.snapshot", input).await else { return };
        self.await_end(text(&job, "/id")).await;
        self.update_targets().await;
    }
}
