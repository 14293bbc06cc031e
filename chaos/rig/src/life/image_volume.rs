//! An app that has its data only in its image's `VOLUME` goes back, returns, and loses its node.

use anyhow::{Context, Result, bail};
use palisade_chaos_common::clock;
use serde_json::json;

use super::{
    checks::{KEPT, NEWEST, TRUE, eventually},
    operations::{Team, text},
    small_app::{SmallApp, service},
    world::NODES,
};
use crate::rig::node_name;

const START_MS: u64 = 15_000;

impl Team<'_> {
    pub(super) async fn image_volume(&mut self) -> Result<()> {
        self.releases += 1;
        let project = json!({"services": {"db": service("/busybox sleep 3600")}});
        let app =
            SmallApp::create(self.world, format!("queue-{}", self.releases), &project).await?;
        app.cli("up").await?;
        app.write("first").await?;
        eventually(async || self.node_of(&app).await).await?;

        self.go_back_and_return(&app).await?;
        self.lose_node(&app).await?;
        app.remove().await
    }

    /// The node of the volume that lists the app's `VOLUME`.
    async fn node_of(&self, app: &SmallApp<'_>) -> Result<usize> {
        let name = format!("{}-db-1.VOLUME-data", app.name);
        let volumes = self.world.json("volume ls").await?;
        let volume = volumes.iter().find(|volume| text(volume, "name") == name);
        let volume = volume.with_context(|| format!("no volume is called {name}"))?;
        (0..NODES)
            .find(|node| volume["nodeName"] == node_name(*node))
            .with_context(|| format!("volume {name} is on no node"))
    }

    /// A write that a restore replaces must be in the newest snapshot that the app then lists.
    async fn go_back_and_return(&self, app: &SmallApp<'_>) -> Result<()> {
        let restore_newest = async || {
            let id = app.newest_snapshot().await?.context("the app lists no snapshot")?;
            app.cli(&format!("app restore --to {id}")).await
        };
        app.cli("app snapshot").await?;
        app.write("second").await?;

        restore_newest().await?;
        self.record(TRUE, app.has_rows("first").await)?;
        restore_newest().await?;
        self.record(KEPT, app.has_rows("first second").await)
    }

    /// Removes the node. The service must wait until the user has followed the hint of `doctor`.
    async fn lose_node(&self, app: &SmallApp<'_>) -> Result<()> {
        let (world, node) = (self.world, self.node_of(app).await?);
        self.back_up_everything().await?;
        world.agents[node].kill()?;
        world.run(&format!("palisade node rm {} --force", node_name(node))).await?;

        // A service that does not wait would have started elsewhere by then.
        clock::sleep_ms(START_MS).await;
        if app.rows().await.is_err() {
            world.run(&eventually(async || self.restore_hint(app).await).await?).await?;
        }
        self.record(NEWEST, app.has_rows("first second").await)?;

        // The shops may have their databases on that machine.
        world.join(node).await?;
        eventually(async || self.nodes_are_ready().await).await
    }

    /// The command with which `doctor` says to restore the app's data.
    async fn restore_hint(&self, app: &SmallApp<'_>) -> Result<String> {
        let findings = self.world.json("doctor").await?;
        for finding in &findings {
            let mut commands = text(finding, "fix").split('`').skip(1).step_by(2);
            let is_it =
                |command: &&str| command.contains(" restore ") && command.contains(&app.name);
            if let Some(command) = commands.find(is_it) {
                return Ok(command.to_owned());
            }
        }
        bail!("doctor does not say how to restore {}: {}", app.name, json!(findings))
    }
}
