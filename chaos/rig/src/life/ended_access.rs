//! Access that has ended stays ended, whatever happens later.
//!
//! The laptop keeps each token that was ended in `ended/NAME`, as someone who has left would.

use std::fs;

use anyhow::{Result, anyhow};

use super::{
    checks::eventually,
    operations::{Team, text},
};
use crate::ingress::judge::Check;

const ENDED: Check =
    ("ended", "a token that was revoked, or whose creator has left, stays refused");
const DIRECTORY: &str = "ended";

impl Team<'_> {
    pub(super) async fn leaver(&mut self) -> Result<()> {
        let world = self.world;
        let name = format!("admin-{}", self.ended_tokens()?.len());
        let file = |token: &str| format!("{DIRECTORY}/{name}-{token}");
        let create = |token: &str, flags: &str| {
            format!("palisade api-token create {name}-{token} {flags} --out {}", file(token))
        };
        let made_with =
            |token: &str| format!("--role cluster-admin --api-token-file {}", file(token));
        for line in [
            format!("mkdir -p {DIRECTORY} && palisade principal create {name}"),
            format!("palisade binding create {name} cluster-admin"),
            create("leaked", "--role viewer"),
            create("laptop", &format!("--principal {name}")),
            create("script", &made_with("laptop")),
            create("cron", &made_with("script")),
            format!("palisade cluster backup before-{name}"),
            format!("palisade api-token rm {name}-leaked && palisade principal rm {name}"),
        ] {
            world.run(&line).await?;
        }
        self.check_ended_access().await?;

        world.stop_replicas()?;
        world.start_cluster(&format!("cluster restore before-{name} --key backup.key")).await?;
        eventually(async || self.nodes_are_ready().await).await?;
        self.follow_hints().await?;
        self.up_both().await
    }

    fn ended_tokens(&self) -> Result<Vec<String>> {
        let directory = self.world.dir.join(DIRECTORY);
        let mut names = Vec::new();
        if directory.exists() {
            for entry in fs::read_dir(directory)? {
                names.push(entry?.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    pub(super) async fn check_ended_access(&self) -> Result<()> {
        let mut working = Vec::new();
        for name in self.ended_tokens()? {
            let whoami = format!("palisade auth whoami --api-token-file {DIRECTORY}/{name}");
            if self.world.output(&whoami).await?.status.success() {
                working.push(name);
            }
        }
        let result = working.is_empty().then_some(());
        self.record(ENDED, result.ok_or_else(|| anyhow!("the ended tokens {working:?} work")))
    }

    /// Does what a restore tells the operator to do: revoke again, and keep the rest.
    pub(super) async fn review_suspended(&self) -> Result<()> {
        let mut suspended = self.world.json("api-token ls").await?;
        suspended.retain(|token| token["status"] == "suspended");
        if suspended.is_empty() {
            return Ok(());
        }

        let ended = self.ended_tokens()?;
        for token in
            suspended.iter().filter(|token| ended.iter().any(|name| token["name"] == *name))
        {
            self.world.run(&format!("palisade api-token rm {}", text(token, "id"))).await?;
        }
        self.world.run("palisade auth keep --restored").await.map(drop)
    }
}
