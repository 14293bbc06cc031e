//! Two people who deploy one app from checkouts with different files (`APP-14`).

use anyhow::{Result, ensure};
use serde_json::json;

use super::{
    checks::eventually,
    operations::Team,
    small_app::{SmallApp, service},
};
use crate::ingress::judge::Check;

const CHOSEN: Check = ("chosen", "production changes only by what the deployer has changed");
const IGNORED: &str = ".env key.txt own.conf compose.override.yaml";
const IDENTITY: &str = "git config user.name a && git config user.email a@example.test";

/// A line of shell that commits on a day.
fn commit(day: u32, flags: &str) -> String {
    format!(
        "{IDENTITY} && GIT_COMMITTER_DATE=2027-01-0{day}T12:00:00Z git commit -qam change {flags}"
    )
}

impl Team<'_> {
    pub(super) async fn checkout(&mut self) -> Result<()> {
        self.releases += 1;
        let mut db = service("/busybox sleep 3600");
        db["env_file"] = json!([".env"]);
        db["environment"] = json!({"RELEASE": "release-first"});
        db["secrets"] = json!(["key"]);
        let project = json!({"services": {"db": db}, "secrets": {"key": {"file": "key.txt"}}});
        let owner =
            SmallApp::create(self.world, format!("mail-{}", self.releases), &project).await?;
        owner.in_checkout("printf 'PASSWORD=live\\nMODE=a\\n' >.env && echo live >key.txt").await?;
        owner.cli("up").await?;

        // The teammate has files for development, and at first does not notice.
        let teammate = owner.second_checkout().await?;
        teammate.in_checkout("sed -i s/live/test/ .env key.txt").await?;
        self.world.attempt(&teammate.line("up")).await?;
        self.check_chosen(&owner, "live a live").await?;
        teammate.cli("up --keep-deployed").await?;

        owner.in_checkout("sed -i s/live/rotated/ .env key.txt").await?;
        owner.cli("up").await?;
        teammate.in_checkout("sed -i s/MODE=a/MODE=b/ .env").await?;
        teammate.cli("up").await?;
        self.check_chosen(&owner, "rotated b rotated").await?;

        teammate.cli("env set PASSWORD=set").await?;
        owner.cli("up").await?;
        self.check_chosen(&owner, "set b rotated").await?;

        // Both have changed it now.
        owner.in_checkout("sed -i s/MODE=a/MODE=c/ .env").await?;
        self.world.attempt(&owner.line("up")).await?;
        self.check_chosen(&owner, "set b rotated").await?;
        owner.cli("up --use-local").await?;
        self.check_chosen(&owner, "set c rotated").await?;

        self.share_repository(&owner, &teammate).await?;
        owner.remove().await
    }

    /// Both work on one branch, and each has files that Git ignores.
    async fn share_repository(&self, owner: &SmallApp<'_>, teammate: &SmallApp<'_>) -> Result<()> {
        let origin = self.world.dir.join(format!("{}.git", owner.name)).display().to_string();
        let release =
            |name: &str| format!("sed -i 's/release-[a-z]*/release-{name}/' compose.yaml");
        let start = format!(
            "git init -q -b main . && git remote add origin {origin} && printf '%s\\n' {IGNORED} >.git/info/exclude"
        );
        let mount =
            r#"sed -i 's|"env_file"|"volumes":["./own.conf:/own.conf:ro"],&|' compose.yaml"#;
        owner
            .in_checkout(&format!(
                "git init -q --bare {origin} && {start} && echo live >own.conf && {mount}"
            ))
            .await?;
        owner
            .in_checkout(&format!("git add -A && {} && git push -qu origin main", commit(1, "")))
            .await?;
        owner.cli("up").await?;

        let pull = "git pull -q --rebase origin main && git branch -qu origin/main";
        let wrong = r#"{"services":{"db":{"environment":{"RELEASE":"release-wrong"}}}}"#;
        let own_files = format!("echo test >own.conf && echo '{wrong}' >compose.override.yaml");
        teammate
            .in_checkout(&format!("rm compose.yaml && {start} && {pull} && {own_files}"))
            .await?;
        self.world.attempt(&teammate.line("up")).await?;
        self.check_code(owner, "release-first live").await?;
        teammate.cli("up --keep-deployed").await?;

        owner.in_checkout(&format!("{} && {}", release("draft"), commit(2, ""))).await?;
        owner.cli("up").await?;
        owner
            .in_checkout(&format!(
                "{} && {} && git push -q",
                release("amended"),
                commit(3, "--amend")
            ))
            .await?;
        owner.cli("up").await?;

        // The teammate forgets to pull.
        teammate.in_checkout(&format!("touch notes && git add notes && {}", commit(4, ""))).await?;
        self.world.attempt(&teammate.line("up")).await?;
        self.check_code(owner, "release-amended live").await?;
        teammate.in_checkout(&format!("{IDENTITY} && {pull} && {}", release("theirs"))).await?;
        teammate.cli("up").await?;
        self.check_code(owner, "release-theirs live").await
    }

    async fn check_code(&self, app: &SmallApp<'_>, wanted: &str) -> Result<()> {
        self.check_prints(app, "echo $RELEASE $(/busybox cat /own.conf)", wanted).await
    }

    async fn check_chosen(&self, app: &SmallApp<'_>, wanted: &str) -> Result<()> {
        let show = "echo $PASSWORD $MODE $(/busybox cat /run/secrets/key)";
        self.check_prints(app, show, wanted).await
    }

    async fn check_prints(&self, app: &SmallApp<'_>, show: &str, wanted: &str) -> Result<()> {
        let found = eventually(async || app.inside(show).await).await?;
        let is_chosen = || {
            ensure!(found.trim() == wanted, "{} has {found:?}, not {wanted:?}", app.name);
            Ok(())
        };
        self.record(CHOSEN, is_chosen())
    }
}
