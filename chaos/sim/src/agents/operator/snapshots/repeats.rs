//! `repeat`: repeating a call that has succeeded brings back no data that it had replaced.

use serde_json::{Value, json};

use super::{APP, Owner, Target};

impl Owner {
    /// Deploys a release, and undoes that with its data twice, as a script does that retries.
    pub(super) async fn roll_back_twice(&mut self) {
        // A deploy that meets a fault may go on without its snapshot.
        let is_calm = self.session.are_nodes_open();
        self.deploy().await;
        let input = json!({ "app": APP, "withData": true });
        match self.planned_target(&input).await {
            Some(target) => self.return_twice(target, input).await,
            None if is_calm => {
                let message = "after the faults, a deploy cannot be undone with its data";
                self.session.fleet.eyes.breach("quiet", message.to_owned());
            }
            None => {}
        }
    }

    /// Asks for the same snapshot twice.
    pub(super) async fn restore_twice(&mut self) {
        self.session.random.shuffle(&mut self.targets);
        let Some(target) = self.targets.first().cloned() else { return self.snapshot(false).await };
        let input = json!({ "app": APP, "snapshot": target.id });
        self.return_twice(target, input).await;
    }

    async fn return_twice(&mut self, target: Target, input: Value) {
        let earlier = self.seen.clone();
        if !self.return_to(&target, input.clone(), None).await {
            return;
        }
        let set_aside = &self.seen - &earlier;

        // `UNDO-2` checks that the volumes get what the plan names, so it is enough to check the plan's snapshot here.
        let target = self.planned_target(&input).await.unwrap_or(target);
        let job = self.begin_restore(&target, input.clone()).await;
        let has_switched = self.end_restore(&target, job).await.has_switched;
        self.session.fleet.eyes.verify("repeat", !has_switched || !set_aside.contains(&target.id), || {
            format!("a second apps.rollback {input} has brought back {}, which the first had set aside", target.id)
        });
    }

    /// The snapshot that a dry run names, if the operator knows what that has.
    async fn planned_target(&mut self, input: &Value) -> Option<Target> {
        let plan = self.session.client.dry_run("apps.rollback", input).await?;
        self.targets.iter().find(|target| plan["snapshot"]["id"] == target.id).cloned()
    }
}
