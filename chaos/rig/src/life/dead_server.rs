//! A server dies with its disk, and the operator does exactly what `doctor` says.

use anyhow::{Context, Result};

use super::{
    checks::eventually,
    operations::{Team, text},
    world::disk,
};
use crate::rig::node_name;

impl Team<'_> {
    pub(super) async fn dead_server(&mut self) -> Result<()> {
        let world = self.world;
        let node = usize::from(self.database().await?["nodeName"] != node_name(0));
        // Writes after the backup would be lost by design.
        let red = self.shops[0].acknowledged.lock().await;
        let blue = self.shops[1].acknowledged.lock().await;
        self.back_up_everything().await?;
        world.switch_off(node).await?;

        self.check_named(&["servers.down", &node_name(node)]).await?;
        let findings = world.json("doctor").await?;
        let cause = findings.iter().find(|finding| finding["check"] == "servers.down");
        for step in text(cause.context("doctor names no cause")?, "fix").lines() {
            self.follow_step(step, node).await?;
        }
        for (shop, rows) in self.shops.iter().zip([&red, &blue]) {
            self.check_kept(shop, rows).await?;
        }
        drop((red, blue));

        // The earlier backups of the cluster know volumes that no disk has any more.
        self.replace_backups().await
    }

    async fn follow_step(&self, step: &str, node: usize) -> Result<()> {
        let Some(command) = step.split('`').nth(1).filter(|code| code.starts_with("palisade "))
        else {
            return Ok(());
        };
        if command.starts_with("palisade cluster install") {
            self.install_bare_server(node).await
        } else if command.starts_with("palisade doctor") {
            // `--production` fails here whatever happens, because the run schedules no backups.
            self.world.attempt(command).await.map(drop)
        } else {
            self.world.run(command).await.map(drop)
        }
    }

    /// What `cluster install` does over SSH, which these machines lack.
    async fn install_bare_server(&self, node: usize) -> Result<()> {
        let (world, disk) = (self.world, disk(node));
        let docker = format!("docker --host unix://{disk}/socket");
        world.start_engine(node).await?;
        world
            .run(&format!("{docker} ps -aq | xargs -r {docker} rm -f && rm -r {disk}/agent"))
            .await?;
        world.join(node).await?;
        eventually(async || self.nodes_are_ready().await).await
    }
}
