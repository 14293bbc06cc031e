//! The user's actions and their expected results.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{APP, images::OLD_TABLE, laptop::Running, scenario::Scenario, site::url};
use crate::{ingress::scenario::until, rig::tool};

const STAGING: &str = "notes-staging";
const NOTE: &str = "one two three";
/// The image has some 65 MB. The rest of this limit is for the CLI's requests while it waits.
const SMALL_UPLOAD: u64 = 2 << 20;
/// The Compose file without the services that use the volume `uploads`.
const ONLY_THE_DATABASE: &str =
    "services: {web: !reset null, worker: !reset null, migrate: !reset null}\n";

impl Scenario<'_> {
    pub(crate) async fn first_up(&mut self) -> Result<()> {
        let before = self.laptop.bytes_sent().await?;
        self.laptop.run(&["up"]).await?.expect(0, &[&url(APP)])?;
        self.note = format!("sent {} KiB", (self.laptop.bytes_sent().await? - before) >> 10);
        self.site.trust(&self.laptop.ok(&["ingress", "ca"]).await?)?;
        self.check_title(APP, &self.title).await?;
        let network = self.app().await?["network"].take();
        ensure!(network == if self.node_ports { "node" } else { "cluster" }, "it uses {network}");
        self.rows(OLD_TABLE).await.context("the database should come from ./data")?;
        ensure!(self.migration_runs().await? == 1, "the migration did not run exactly once");
        self.upload_and_count(APP, "first").await?;
        self.laptop
            .run(&["ps"])
            .await?
            .expect(0, &["web", "worker", "db", "migrate", "healthy"])?;
        self.laptop.run(&["logs"]).await?.expect(0, &["first has 3 words", "PUT /first"])?;
        self.laptop.run(&["logs", "migrate"]).await?.expect(0, &["applying 001-notes.sql"])?;
        let cat = ["exec", "notes-worker", "--", "cat", "/uploads/first"];
        self.laptop.run(&cat).await?.expect(0, &[NOTE]).map(drop)
    }

    async fn app(&self) -> Result<Value> {
        self.laptop.json(&["app", "show"]).await
    }

    /// The worker can count a note only if it has the web service's volume and database.
    async fn upload_and_count(&self, app: &str, name: &str) -> Result<()> {
        let visitor = self.site.visitor(app, 0)?;
        visitor.put(name, NOTE).await?;
        until(async || {
            let page = visitor.get("").await?;
            ensure!(page.contains(&format!("{name}: 3 words")), "the page is {page:?}");
            Ok(())
        })
        .await
    }

    async fn check_first_note(&self) -> Result<()> {
        let visitor = self.site.visitor(APP, 1)?;
        ensure!(visitor.get("first").await? == NOTE, "the uploaded file has changed");
        ensure!(visitor.get("").await?.contains("first: 3 words"), "the database lost a row");
        Ok(())
    }

    pub(crate) async fn same_up(&mut self) -> Result<()> {
        let (before, revision) = (self.serving().await?, self.app().await?["revision"].take());
        self.laptop.ok(&["diff", "--exit-code"]).await?;
        self.laptop.run(&["up"]).await?.expect(0, &["unchanged", &url(APP)])?;
        ensure!(self.app().await?["revision"] == revision, "the app's record was written");
        self.check_untouched(&before).await
    }

    pub(crate) async fn change_code(&mut self) -> Result<()> {
        let runs = self.migration_runs().await?;
        self.edit("Changed")?;
        self.laptop.run(&["diff", "--exit-code"]).await?.expect(1, &["workload/notes-web"])?;
        let before = self.laptop.bytes_sent().await?;
        self.laptop.ok(&["up"]).await?;
        let sent = self.laptop.bytes_sent().await? - before;
        self.note = format!("sent {} KiB", sent >> 10);
        ensure!(sent < SMALL_UPLOAD, "a change of one line sent {sent} bytes");
        self.check_deployed(runs).await
    }

    /// The new code serves, and the migration has run once more.
    async fn check_deployed(&self, runs_before: u64) -> Result<()> {
        self.check_title(APP, &self.title).await?;
        let runs = self.migration_runs().await? - runs_before;
        ensure!(runs == 1, "the migration ran {runs} times");
        self.check_first_note().await
    }

    pub(crate) async fn bad_migration(&mut self) -> Result<()> {
        let (before, title) = (self.serving().await?, self.title.clone());
        self.edit("Never served")?;
        self.laptop.write("app/migrations/bad.sql", "ALTER TABLE misspelt ADD x integer")?;
        self.laptop.run(&["up"]).await?.expect(1, &["migrate", "misspelt"])?;
        self.check_untouched(&before).await?;
        self.check_title(APP, &title).await?;
        self.laptop.remove("app/migrations/bad.sql")?;
        self.edit("Fixed")?;
        self.laptop.ok(&["up"]).await?;
        self.check_title(APP, &self.title).await
    }

    /// Starts `up` with new code and a slow migration, and returns while that runs.
    pub(crate) async fn start_slow_deploy(&mut self, name: &str) -> Result<Running> {
        self.edit(name)?;
        self.laptop.write(&format!("app/migrations/{name}.sql"), "SELECT pg_sleep(10)::text")?;
        let mut up = self.laptop.start(&["up"])?;
        until(async || {
            let sleeping = "pg_stat_activity WHERE wait_event = 'PgSleep'";
            ensure!(up.has_ended()? || self.rows(sleeping).await? > 0, "no migration runs");
            Ok(())
        })
        .await?;
        Ok(up)
    }

    pub(crate) async fn kill_cli(&mut self) -> Result<()> {
        let runs = self.migration_runs().await?;
        self.start_slow_deploy("kill-cli").await?.kill().await?;
        let job = self.app().await?["deploy"]["job"].take();
        self.laptop.ok(&["job", "watch", job.as_str().context("the app has no job")?]).await?;
        self.check_deployed(runs).await
    }

    /// Kills the leader during the migration, and the next one during the rolling update.
    pub(crate) async fn kill_leader(&mut self) -> Result<()> {
        let runs = self.migration_runs().await?;
        let version = async |this: &Self| {
            anyhow::Ok(
                this.laptop.json(&["workload", "show", "notes-web"]).await?["version"].take(),
            )
        };
        let old = version(self).await?;
        let mut up = self.start_slow_deploy("kill-leader").await?;
        for is_second in [false, true] {
            until(async || {
                ensure!(!is_second || version(self).await? != old, "web is not being updated");
                Ok(())
            })
            .await?;
            if up.has_ended()? {
                anyhow::bail!("it ended before the kill: {}", up.end().await?.transcript);
            }
            let leader = until(async || self.rig.leader().await.context("no leader")).await?;
            self.rig.replicas[leader].kill()?;
            until(async || {
                self.rig.leader().await.filter(|next| *next != leader).context("no new leader")
            })
            .await?;
            self.rig.start_all()?;
        }
        up.end().await?.expect(0, &[&url(APP)])?;
        self.check_deployed(runs).await
    }

    pub(crate) async fn cut_upload(&mut self) -> Result<()> {
        let (before, runs) = (self.serving().await?, self.migration_runs().await?);
        let file = format!("of={}", self.laptop.path("app/large").display());
        tool::run("dd", &[&"if=/dev/urandom", &file, &"bs=1M", &"count=64"]).await?;
        self.edit("Large")?;
        let (sent, up) = (self.laptop.bytes_sent().await?, self.laptop.start(&["up"])?);
        until(async || {
            ensure!(self.laptop.bytes_sent().await? - sent > SMALL_UPLOAD, "no upload begins");
            Ok(())
        })
        .await?;
        up.kill().await?;
        self.note = format!("cut after {} KiB", (self.laptop.bytes_sent().await? - sent) >> 10);
        self.check_untouched(&before).await?;
        self.laptop.ok(&["up"]).await?;
        self.check_deployed(runs).await?;
        self.laptop.remove("app/large")?;
        self.laptop.ok(&["up"]).await.map(drop)
    }

    pub(crate) async fn roll_back(&mut self) -> Result<()> {
        let title = self.title.clone();
        self.edit("Regretted")?;
        self.laptop.ok(&["up"]).await?;
        let runs = self.migration_runs().await?;
        self.laptop.ok(&["app", "rollback"]).await?;
        self.check_title(APP, &title).await?;
        ensure!(self.migration_runs().await? == runs, "the rollback ran the migration");
        self.edit(&title)
    }

    pub(crate) async fn staging(&mut self) -> Result<()> {
        let (before, title) = (self.serving().await?, self.title.clone());
        self.edit("Staged")?;
        let mut up = vec!["up", "--app", STAGING];
        if self.node_ports {
            // Without the cluster network, nothing keeps the copy from using production's passwords.
            self.laptop.run(&up).await?.expect(4, &["--allow share-data"])?;
            up.extend(["--allow", "share-data"]);
        }
        self.laptop.run(&up).await?.expect(0, &[&url(STAGING)])?;
        self.check_title(STAGING, "Staged").await?;
        self.upload_and_count(STAGING, "staged").await?;
        self.check_title(APP, &title).await?;
        for (app, foreign) in [(APP, "staged"), (STAGING, "first")] {
            let visitor = self.site.visitor(app, 0)?;
            ensure!(!visitor.get("").await?.contains(foreign), "{app} has the other's database");
            ensure!(visitor.get(foreign).await.is_err(), "{app} has the other's volume");
        }
        self.remove(STAGING).await?;
        self.edit(&title)?;
        self.check_untouched(&before).await
    }

    pub(crate) async fn prune(&mut self) -> Result<()> {
        self.laptop.write("compose.override.yaml", ONLY_THE_DATABASE)?;
        let printed = self.laptop.ok(&["up", "--app", APP]).await?;
        ensure!(printed.starts_with("remove"), "the removals are not listed first: {printed}");
        let left = self.laptop.ok(&["workload", "ls", "-o", "name"]).await?;
        ensure!(left == "workload/notes-db\n", "these workloads are left: {left}");
        self.laptop.remove("compose.override.yaml")?;
        self.laptop.ok(&["up"]).await?;
        self.check_first_note().await
    }

    pub async fn down(&mut self) -> Result<()> {
        self.laptop.ok(&["down"]).await?;
        self.check_none("instance").await?;
        self.laptop.ok(&["up"]).await?;
        self.check_first_note().await?;
        self.remove(APP).await?;
        for kind in ["app", "workload", "route", "volume"] {
            until(async || self.check_none(kind).await).await?;
        }
        Ok(())
    }

    /// `down --volumes` keeps the volume of `./data`, and with it the app's record.
    async fn remove(&self, app: &str) -> Result<()> {
        self.laptop.ok(&["down", "--app", app, "--volumes"]).await?;
        self.laptop.ok(&["volume", "rm", &format!("{app}_dir-data")]).await?;
        self.laptop.ok(&["down", "--app", app]).await.map(drop)
    }

    async fn check_none(&self, kind: &str) -> Result<()> {
        let left = self.laptop.json(&[kind, "ls"]).await?;
        ensure!(left.as_array().is_some_and(Vec::is_empty), "a {kind} is left: {left}");
        Ok(())
    }
}
