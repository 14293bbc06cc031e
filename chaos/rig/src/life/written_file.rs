//! An app whose two replicas keep their rows in one mounted file, which becomes a volume with the first write.

use anyhow::{Context, Result};
use serde_json::json;

use super::{
    checks::{KEPT, TRUE, eventually},
    operations::{Team, text},
    small_app::{SmallApp, service},
};

impl Team<'_> {
    pub(super) async fn written_file(&mut self) -> Result<()> {
        self.releases += 1;
        let mut db = service("/busybox sleep 3600");
        db["volumes"] = json!(["./rows:/data/rows"]);
        db["tmpfs"] = json!(["/data"]);
        db["deploy"] = json!({"replicas": 2});
        let project = json!({"services": {"db": db}});
        let app =
            SmallApp::create(self.world, format!("notes-{}", self.releases), &project).await?;
        app.in_checkout("echo sent >rows").await?;
        app.cli("up").await?;
        app.write("first").await?;
        let node = eventually(async || self.node_of_file(&app).await).await?;

        let drain = format!("palisade node drain {node} --move-volumes");
        self.record(KEPT, eventually(async || self.shares_file(&app).await).await)?;
        self.world.run(&format!("{drain} && palisade node uncordon {node}")).await?;
        self.record(KEPT, app.has_rows("sent first").await)?;

        app.cli("app snapshot").await?;
        app.write("second").await?;
        let snapshot = app.newest_snapshot().await?.context("the app lists no snapshot")?;
        app.cli(&format!("app restore --to {snapshot}")).await?;
        self.record(TRUE, app.has_rows("sent first").await)?;

        app.cli("down").await?;
        app.cli("up").await?;
        self.record(KEPT, app.has_rows("sent first").await)?;
        app.remove().await
    }

    async fn node_of_file(&self, app: &SmallApp<'_>) -> Result<String> {
        let name = format!("{}_FILE-rows", app.name);
        let volumes = self.world.json("volume ls").await?;
        let volume = volumes.iter().find(|volume| text(volume, "name") == name);
        let volume = volume.with_context(|| format!("no volume is called {name}"))?;
        Ok(text(volume, "nodeName").to_owned())
    }

    /// Fails unless both replicas see the write.
    async fn shares_file(&self, app: &SmallApp<'_>) -> Result<()> {
        for number in 1..=2 {
            let instance = format!("{}-db-{number}", app.name);
            let line =
                format!("palisade instance exec {instance} -- /busybox grep first /data/rows");
            self.world.run(&line).await?;
        }
        Ok(())
    }
}
