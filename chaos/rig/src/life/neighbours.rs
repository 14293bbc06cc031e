//! What happens because two tenants and the cluster's admin share the cluster.

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::{
    checks::{APART, KEPT, eventually},
    operations::{Team, text},
};

impl Team<'_> {
    /// Creates an operator of the tenant, and returns the command that runs the CLI as them.
    async fn member(&mut self) -> Result<String> {
        self.releases += 1;
        let (name, tenant) = (format!("member-{}", self.releases), self.shop().visitor.tenant);
        let flags = format!("--role operator --tenant {tenant} --out {name}");
        self.world.run(&format!("palisade api-token create {name} {flags}")).await?;
        Ok(format!("palisade --api-token-file {name}"))
    }

    async fn volume_ids(&self) -> Result<Vec<Value>> {
        let list = format!("volume ls --tenant {}", self.shop().visitor.tenant);
        Ok(self.world.json(&list).await?.iter().map(|one| one["id"].clone()).collect())
    }

    /// The admin deletes a volume of the cluster twice. A tenant has one of the same name.
    pub(super) async fn namesake(&mut self) -> Result<()> {
        let (member, world) = (self.member().await?, self.world);
        let name = format!("notes_{}", self.releases);
        for user in ["palisade", &member] {
            world.run(&format!("{user} volume cp ./red/pages {name}:")).await?;
        }
        let before = self.volume_ids().await?;
        for flag in ["", "--tenant _", ""] {
            world.attempt(&format!("palisade volume rm {name} {flag}")).await?;
        }
        let is_kept = self.volume_ids().await? == before;
        self.record(APART, is_kept.then_some(()).context("the admin deleted the tenant's volume"))?;
        world.run(&format!("{member} volume rm {name}")).await.map(drop)
    }

    /// A tenant's operator names what belongs to the other tenant.
    pub(super) async fn neighbour(&mut self) -> Result<()> {
        let (member, other) = (self.member().await?, self.shops[1 - self.tenant].visitor.tenant);
        let volumes = self.world.json(&format!("volume ls --tenant {other}")).await?;
        let volume = text(volumes.first().context("the other tenant has no volume")?, "id");
        let spec = json!({
            "name": "copy", "count": 0, "task": {"command": ["true"]}, "ports": [{"name": "http"}],
            "routes": [{"host": format!("www.{other}.test"), "path": "/version", "tls": false}],
        });
        self.world.run(&format!("echo '{spec}' >copy.json && {member} restart --app shop")).await?;
        for command in [
            "workload apply -f copy.json",
            &format!("volume rm --force {volume}"),
            &format!("stop --app shop --tenant {other}"),
        ] {
            if self.world.attempt(&format!("{member} {command}")).await?.0 {
                self.record(APART, Err(anyhow!("`{command}` succeeded")))?;
            }
        }
        Ok(())
    }

    /// The app gets another volume while its removal waits for approval.
    pub(super) async fn stale_approval(&mut self) -> Result<()> {
        let (asker, approver, world) = (self.member().await?, self.member().await?, self.world);
        let (tenant, name) = (self.shop().visitor.tenant, format!("shop_old-{}", self.releases));
        world.run(&format!("palisade approval policy set {tenant} --require 1=1")).await?;
        world.run(&format!("{asker} down --app shop --volumes --no-wait")).await?;
        let approve = async || {
            let pending =
                world.json(&format!("approval ls --state held --tenant {tenant}")).await?;
            let request = pending.last().context("nothing waits for approval")?;
            let (id, digest) = (text(request, "id"), text(request, "digest"));
            Ok(format!("{approver} approval approve {id} --digest {digest}"))
        };
        let approval = eventually(&approve).await?;
        world.run(&format!("{approver} volume cp ./red/pages {name}:")).await?;
        let before = self.volume_ids().await?;
        world.attempt(&approval).await?;
        eventually(async || {
            ensure!(!self.cli("app ls").await?.contains("removing"), "the removal does not end");
            Ok(())
        })
        .await?;
        let is_kept = self.volume_ids().await? == before;
        self.record(KEPT, is_kept.then_some(()).context("a stale approval deleted volumes"))?;
        world.run(&format!("palisade approval policy set {tenant} --off")).await?;
        self.cli(&format!("volume rm {name}")).await.map(drop)
    }
}
