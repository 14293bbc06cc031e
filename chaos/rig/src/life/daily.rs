//! The operations that a team knows from Compose.

use anyhow::{Result, anyhow, ensure};

use super::{
    checks::{KEPT, TRUE, eventually},
    operations::Team,
};

impl Team<'_> {
    async fn inside(&self, service: &str, script: &str) -> Result<String> {
        self.cli(&format!("exec {service} -- /busybox sh -c '{script}'")).await
    }

    pub(super) async fn crash(&mut self) -> Result<()> {
        let service = self.shop().release.service;
        // The command ends with the container.
        self.world.attempt(&self.line(&format!("exec {service} -- /busybox kill -9 -1"))).await?;
        self.up().await?;
        eventually(async || self.inside(service, ":").await).await.map(drop)
    }

    pub(super) async fn stop(&mut self) -> Result<()> {
        for command in ["stop", "start", &format!("stop {}", self.shop().release.service)] {
            self.cli(command).await?;
        }
        self.up().await?;
        self.check_true().await?;
        self.cli("restart").await?;
        self.check_true().await
    }

    pub(super) async fn run_once(&mut self) -> Result<()> {
        let files = self.cli("app run db -- /busybox ls /data").await?;
        ensure!(files.contains("rows"), "the command does not see the database: {files}");
        Ok(())
    }

    pub(super) async fn directory(&mut self) -> Result<()> {
        self.releases += 1;
        let (tenant, number) = (self.shop().visitor.tenant, self.releases);
        self.inside("db", &format!("echo written-{number} >/pages/note")).await?;
        self.world
            .run(&format!("echo sent-{number} | tee {tenant}/pages/page >{tenant}/pages/note"))
            .await?;
        ensure!(!self.world.attempt(&self.line("up")).await?.0, "up accepts changes on both sides");
        self.up().await?;
        let files = self.inside("db", "/busybox cat /pages/page /pages/note").await?;
        for (check, word) in [(TRUE, "sent"), (KEPT, "written")] {
            let has_it = files.contains(&format!("{word}-{number}"));
            self.record(
                check,
                has_it.then_some(()).ok_or_else(|| anyhow!("the directory has {files:?}")),
            )?;
        }
        Ok(())
    }
}
