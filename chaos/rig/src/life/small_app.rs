//! An app of the cluster that exists for one operation, beside the tenants' shops. Its service `db` keeps rows in a file.

use std::fs;

use anyhow::{Result, ensure};
use palisade_chaos_common::clock;
use serde_json::{Value, json};

use super::{
    checks::eventually,
    operations::text,
    previews::BACKUP_MS,
    world::{NODES, World, disk},
};

/// BusyBox, with a `VOLUME` at `/data`.
const IMAGE: &str = "small-app:1";

pub(super) struct SmallApp<'a> {
    world: &'a World,
    pub name: String,
    /// The directory of its project.
    project: String,
}

/// A Compose service that runs a line of shell.
pub(super) fn service(program: &str) -> Value {
    json!({
        "image": IMAGE, "pull_policy": "never", "init": true, "stop_grace_period": "1s",
        "command": ["/busybox", "sh", "-c", program],
        "x-palisade": {"update": {"minHealthy": "1s"}},
    })
}

impl<'a> SmallApp<'a> {
    /// Writes its project and gives each node its image, without deploying it.
    pub async fn create(world: &'a World, name: String, project: &Value) -> Result<Self> {
        let dir = world.dir.join(&name);
        fs::create_dir(&dir)?;
        fs::write(dir.join("compose.yaml"), project.to_string())?;

        // All nodes need the same build of an image, so it is made once.
        let mut load = format!(
            "tar -C red/db -c busybox | docker import --change 'VOLUME /data' - {IMAGE} && \
             docker save -o image.tar {IMAGE}"
        );
        for disk in (0..NODES).map(disk) {
            load += &format!(" && docker --host unix://{disk}/socket load -i image.tar");
        }
        world.run(&format!("[ -f image.tar ] || {{ {load}; }}")).await?;

        // A later operation may restore the cluster backup that accompanies this one, and does not expect this app.
        clock::sleep_ms(BACKUP_MS).await;
        Ok(Self { world, project: name.clone(), name })
    }

    /// The app of this name that has the same files, such as a clone.
    pub(crate) fn sibling(&self, name: String) -> Self {
        Self { world: self.world, name, project: self.project.clone() }
    }

    /// The same app in a copy of its project, which has never deployed it.
    pub(super) async fn second_checkout(&self) -> Result<Self> {
        let project = format!("teammate/{}", self.project);
        self.world.run(&format!("mkdir -p teammate && cp -r {} {project}", self.project)).await?;
        Ok(Self { world: self.world, name: self.name.clone(), project })
    }

    /// Runs a line of shell in the directory of its project.
    pub(super) async fn in_checkout(&self, script: &str) -> Result<()> {
        self.world.run(&format!("(cd {} && {script})", self.project)).await.map(drop)
    }

    /// The line that runs a command of the CLI for it, as a person and not as a job of CI.
    pub fn line(&self, args: &str) -> String {
        format!("(cd {} && CI= PALISADE_APP={} palisade {args})", self.project, self.name)
    }

    pub async fn cli(&self, args: &str) -> Result<String> {
        self.world.run(&self.line(args)).await
    }

    /// Runs a line of shell in its service.
    pub async fn inside(&self, script: &str) -> Result<String> {
        self.cli(&format!("exec db -- /busybox sh -c '{script}'")).await
    }

    pub async fn write(&self, row: &str) -> Result<()> {
        self.inside(&format!("echo {row} >>/data/rows")).await.map(drop)
    }

    /// Its rows, separated by spaces. Fails while the service does not run.
    pub async fn rows(&self) -> Result<String> {
        let rows = self.inside("[ ! -f /data/rows ] || /busybox cat /data/rows").await?;
        Ok(Vec::from_iter(rows.lines()).join(" "))
    }

    /// Fails unless it has exactly these rows.
    pub async fn has_rows(&self, wanted: &str) -> Result<()> {
        let rows = eventually(async || self.rows().await).await?;
        ensure!(rows == wanted, "{} has the rows {rows:?}, not {wanted:?}", self.name);
        Ok(())
    }

    /// The id of its newest snapshot, if it lists any.
    pub(crate) async fn newest_snapshot(&self) -> Result<Option<String>> {
        let list: Value = self.world.shell.json(&format!("app snapshots {}", self.name)).await?;
        Ok(list["snapshots"][0]["id"].as_str().map(str::to_owned))
    }

    pub async fn remove(self) -> Result<()> {
        self.cli("down --volumes --allow delete-data").await?;
        purge_volumes(self.world, &self.name).await?;

        // The engines keep what was written to a `VOLUME`, and `doctor` names it until someone deletes it there.
        for docker in (0..NODES).map(|node| format!("docker --host unix://{}/socket", disk(node))) {
            let list = format!("{docker} volume ls -q -f name=palisade-{}-", self.name);
            let remove = format!("{list} | xargs -r {docker} volume rm");
            eventually(async || self.world.run(&remove).await).await?;
        }
        Ok(())
    }
}

/// Deletes an app's volumes for good. A restore of an older cluster backup would otherwise find them on the disks.
pub(super) async fn purge_volumes(world: &World, app: &str) -> Result<()> {
    let is_of_app = |volume: &Value| {
        text(volume, "name").strip_prefix(app).is_some_and(|rest| rest.starts_with(['_', '-']))
    };
    eventually(async || {
        let mut volumes = world.json("volume ls").await?;
        volumes.extend(world.json("volume ls --deleted").await?);
        volumes.retain(is_of_app);
        for volume in &volumes {
            let id = text(volume, "id");
            world.attempt(&format!("palisade volume rm {id} --purge --allow delete-data")).await?;
        }
        ensure!(volumes.is_empty(), "the volumes of {app} remain");
        Ok(())
    })
    .await
}
