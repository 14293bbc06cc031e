//! What a team does, and what happens to it. An operation is one function and one line of [`OPERATIONS`].

use std::{cell::RefCell, collections::BTreeMap, fs};

use anyhow::{Context, Result, anyhow, ensure};
use futures::future::{LocalBoxFuture, join};
use palisade_chaos_common::{clock, random::Random};
use serde_json::Value;

use super::{
    checks::{APART, HEALS, RESUMED, Recorded, eventually},
    shop::{Fault, Release, Shop},
    world::{NODES, World, disk},
};
use crate::{ingress::judge::Findings, rig::node_name};

/// What an agent logs when `ENG-3` applies.
const RESUMING: &str = "starting the instances that a job has stopped";

#[derive(Debug)]
pub(super) struct Operation {
    pub name: &'static str,
    pub about: &'static str,
    /// It concerns one tenant, so the other must not notice it.
    is_of_tenant: bool,
    run: for<'a> fn(&'a mut Team<'_>) -> LocalBoxFuture<'a, Result<()>>,
}

macro_rules! operations {
    ($($name:literal $function:ident $is_of_tenant:literal $about:literal,)*) => {
        &[$(Operation { name: $name, about: $about, is_of_tenant: $is_of_tenant, run: |team| Box::pin(team.$function()) }),*]
    };
}

pub(super) static OPERATIONS: &[Operation] = operations! {
    "deploy" deploy true "deploy new code",
    "broken" broken true "deploy a version that crashes, and then the last good one",
    "listener" listener true "deploy a version that listens only on 127.0.0.1",
    "route" route true "change a route with a version that crashes, and then with one that works",
    "port" port true "change the port of the web service",
    "rename" rename true "rename the web service",
    "rollback" rollback true "deploy new code, and roll it back",
    "protect" protect false "protect a route, deploy files that lack the protection, and roll back to a number",
    "preview" preview true "lock the app, deploy a preview of its files, and let that expire",
    "clone" clone_app true "clone an app that has a step for its clones, refresh the clone, and make it again",
    "checkout" checkout true "deploy an app in turns from two checkouts of one branch, with different variables, secrets and ignored files",
    "migration" migration true "deploy a migration that destroys data, while no snapshot can be taken",
    "move-in" move_in true "take over a project that Docker runs on a node, first with a migration that fails",
    "scale" scale true "scale the web service",
    "down" down true "take the app down and up",
    "crash" crash true "crash the web service, and run up",
    "stop" stop true "stop the app, start it, stop a service, run up, and restart the app",
    "run" run_once true "run a command with the database's volume",
    "directory" directory true "change a directory that the service writes to",
    "move" move_volume true "move the database to the other node",
    "restore" restore true "back up the database, go back to the backup, and return to the newer data",
    "old-store" old_store true "list the backups in an earlier store, and restore the newest",
    "emptied" emptied true "wipe the database's files, back it up, and restore the good backup",
    "volume-rm" volume_rm true "delete the database by mistake, and undelete it",
    "down-volumes" down_volumes true "run down --volumes by mistake, and undelete",
    "vandal" vandal true "with an operator's token, delete snapshots, backups and the app, and bring them back",
    "no-tenant" no_tenant true "run destructive commands without --tenant",
    "namesake" namesake true "delete a volume of the cluster twice, while a tenant has its name",
    "neighbour" neighbour true "name the other tenant's host, volume and app",
    "stale-approval" stale_approval true "approve down --volumes after the app has got another volume",
    "store-away" store_away true "back up while the store is not mounted",
    "backup-alone" backup_alone false "lose the replicas while the database is stopped for a backup",
    "all-backups" all_backups false "back up everything by the cluster's setting, and restore an app",
    "standby" standby true "with failover, deploy, back up, and switch the database there and back",
    "standby-drain" standby_drain false "with failover, drain the database's node",
    "takeover" takeover false "with failover, cut the database's node off, and read its unsent writes",
    "no-quorum" no_quorum false "with failover, lose the replicas for longer than a lease",
    "instant" instant true "with instant snapshots, deploy, go back, move, and turn failover on and off",
    "drain" drain false "drain a node with its volumes",
    "node-rm" node_rm false "remove a node by mistake, and join it again",
    "image-volume" image_volume false "with data in an image's VOLUME, go back and return, then remove its node",
    "written-file" written_file false "write to a mounted file of two replicas, go back and return, drain its node, and deploy again",
    "dead-server" dead_server false "lose the database's node with its disk, and follow doctor's steps",
    "agent-stop" agent_stop false "stop an agent for a while",
    "engine-restart" engine_restart false "kill a node's Docker, and start it again soon",
    "engine-down" engine_down false "kill a node's Docker, whose containers run on, until its services have moved",
    "sweep" sweep false "run a sweep while an agent and the replicas are killed, and another while a node is switched off",
    "ingress-stop" ingress_stop false "deploy while the agent of an ingress node is stopped",
    "password" password false "change the password of a route while the agent of an ingress node is stopped",
    "firewall" firewall false "load a firewall on the nodes, and deploy",
    "hosts" hosts false "configure the hosts, first wrongly, then reboot one, and remove the configuration",
    "reboot" reboot false "reboot a node",
    "node-off" node_off false "switch a node off for a day, a month or a year",
    "all-off" all_off false "switch everything off for a day, a month or a year",
    "full-disk" full_disk false "fill a node's disk",
    "revoked" revoked false "revoke a token and protect a route, and restore a backup from before that",
    "leaver" leaver false "revoke a token and remove an admin, and restore a backup from before that without a flag",
    "recover" recover false "lose all replicas, and restore a backup from an earlier operation",
    "old-ca" old_ca false "rotate the CA, restore a backup from before that, and join the nodes again",
};

pub(super) struct Team<'a> {
    pub world: &'a World,
    pub shops: [Shop; 2],
    /// The present operation, and the tenant and the node that it hits.
    pub operation: &'static str,
    pub tenant: usize,
    pub node: usize,
    pub findings: RefCell<Findings>,
    pub memory_mib: BTreeMap<String, Vec<u64>>,
    random: Random,
    pub releases: u32,
    /// The files of cluster backups, oldest first.
    backups: Vec<String>,
    performed: usize,
}

pub(super) fn text<'a>(record: &'a Value, field: &str) -> &'a str {
    record[field].as_str().unwrap_or_default()
}

impl<'a> Team<'a> {
    /// Performs the team's initial setup.
    pub async fn start(world: &'a World, seed: u64) -> Result<Self> {
        for command in ["ingress enable --local-ca", "network enable"] {
            eventually(async || world.run(&format!("palisade {command}")).await).await?;
        }
        let shops = [Shop::create(world, "red").await?, Shop::create(world, "blue").await?];
        let (findings, memory_mib, releases, performed, tenant, node) = Default::default();
        let (random, backups) = (Random::part(seed, "team"), vec!["backup-0".to_owned()]);
        let mut team = Self {
            world,
            shops,
            operation: "start",
            tenant,
            node,
            findings,
            memory_mib,
            random,
            releases,
            backups,
            performed,
        };
        world
            .run(
                "cp cluster/replica-1/pki/backup.key . && echo the password of the store >password",
            )
            .await?;
        world
            .run("palisade volume-store set default --url $PWD/store --password-file password")
            .await?;
        team.up_both().await?;
        world.run("palisade ingress ca >ca.pem && palisade cluster backup backup-0").await?;
        Ok(team)
    }

    pub fn finish(self) -> Findings {
        self.findings.into_inner()
    }

    /// Runs an operation and the checks. A command that should work and does not counts against `heals`.
    pub(crate) async fn perform(&mut self, operation: &'static Operation) -> Result<()> {
        (self.operation, self.tenant, self.node) =
            (operation.name, self.random.index(2), self.random.index(NODES));
        self.world.note(&format!("--- {}", operation.about));
        match self.try_perform(operation).await {
            Err(error) if !error.is::<Recorded>() => self.record(HEALS, Err(error)),
            outcome => outcome,
        }
    }

    async fn try_perform(&mut self, operation: &'static Operation) -> Result<()> {
        self.performed += 1;
        let (world, before) = (self.world, self.other_tenant().await?);
        let (file, delay_ms) = (format!("backup-{}", self.performed), self.random.below(2000));
        let backup = async {
            clock::sleep_ms(delay_ms).await;
            world.attempt(&format!("palisade --timeout 3s cluster backup {file}")).await
        };
        let (done, backup) = join((operation.run)(self), backup).await;
        self.backups.extend(backup?.0.then_some(file));
        done?;
        if operation.is_of_tenant {
            let after = self.other_tenant().await?;
            self.record(
                APART,
                (before == after)
                    .then_some(())
                    .ok_or_else(|| anyhow!("{before:?} became {after:?}")),
            )?;
        }
        self.check_all().await
    }

    /// Takes a cluster backup in place of all earlier ones, and of the one that accompanies this operation.
    pub(super) async fn replace_backups(&mut self) -> Result<()> {
        let file = format!("backup-{}", self.performed);
        self.world.run(&format!("rm -f {file} && palisade cluster backup {file}")).await?;
        self.backups = vec![file];
        Ok(())
    }

    pub fn shop(&self) -> &Shop {
        &self.shops[self.tenant]
    }

    pub(super) fn line(&self, args: &str) -> String {
        // Flags go before `SERVICE -- COMMAND`.
        let service = args.split_once(" -- ").and_then(|(before, _)| before.rfind(' '));
        let (args, command) = args.split_at(service.unwrap_or(args.len()));
        format!("(cd {0} && palisade {args} --tenant {0}{command})", self.shop().visitor.tenant)
    }

    pub(super) async fn cli(&self, args: &str) -> Result<String> {
        self.world.run(&self.line(args)).await
    }

    pub(super) async fn database(&self) -> Result<Value> {
        let all =
            self.world.json(&format!("volume ls --tenant {}", self.shop().visitor.tenant)).await?;
        all.into_iter()
            .find(|one| one["state"] == "attached" && one["name"] == "shop_data")
            .context("no volume is attached")
    }

    /// Deploys the files of the release that should run.
    pub(super) async fn up(&self) -> Result<()> {
        self.world.run(&self.shop().edit(&self.shop().release)).await?;
        // After a recovery, the changes of `directory` are sent again.
        // So are the variables, which the restored backup may have from an earlier release.
        self.cli("up --keep-written --use-local=PORT,LISTEN,PROGRAM,DEADLINE").await.map(drop)
    }

    pub(super) async fn up_both(&mut self) -> Result<()> {
        for tenant in 0..2 {
            self.tenant = tenant;
            self.up().await?;
        }
        Ok(())
    }

    /// Tries to deploy a new release, and returns whether `up` says that it has.
    pub(super) async fn release(
        &mut self,
        change: impl FnOnce(&mut Release),
    ) -> Result<(bool, String)> {
        self.releases += 1;
        let mut new = Release { number: self.releases, ..self.shop().release.clone() };
        change(&mut new);
        self.world.run(&self.shop().edit(&new)).await?;
        let (is_deployed, printed) = self.world.attempt(&self.line("up")).await?;
        if is_deployed {
            self.shops[self.tenant].release = new;
        }
        self.check_true().await.map(|()| (is_deployed, printed))
    }

    pub(super) async fn good_release(&mut self, change: impl FnOnce(&mut Release)) -> Result<()> {
        let (is_deployed, printed) = self.release(change).await?;
        ensure!(is_deployed, "up failed:\n{printed}");
        Ok(())
    }

    async fn deploy(&mut self) -> Result<()> {
        self.good_release(|_| {}).await
    }

    async fn broken(&mut self) -> Result<()> {
        self.release(|new| new.fault = Some(Fault::Crashes)).await?;
        self.up().await
    }

    async fn port(&mut self) -> Result<()> {
        self.under_load(async |team| team.good_release(|new| new.port += 1).await).await
    }

    async fn rename(&mut self) -> Result<()> {
        let name = if self.shop().release.service == "web" { "front" } else { "web" };
        self.under_load(async |team| team.good_release(|new| new.service = name).await).await
    }

    async fn rollback(&mut self) -> Result<()> {
        let before = self.shop().release.clone();
        self.deploy().await?;
        self.cli("app rollback").await?;
        self.shops[self.tenant].release = before;
        self.check_true().await
    }

    async fn scale(&mut self) -> Result<()> {
        let count = self.random.within(1, 3);
        self.cli(&format!("workload scale shop-{} {count}", self.shop().release.service)).await?;
        self.check_true().await
    }

    async fn down(&mut self) -> Result<()> {
        self.cli("down").await?;
        self.deploy().await
    }

    async fn move_volume(&mut self) -> Result<()> {
        let volume = self.database().await?;
        let to = node_name(usize::from(volume["nodeName"] == node_name(0)));
        self.cli(&format!("volume move {} --to {to}", text(&volume, "name"))).await.map(drop)
    }

    async fn restore(&mut self) -> Result<()> {
        let (volume, shop) = (self.database().await?, self.shop());
        let (name, backed_up) = (text(&volume, "name"), shop.acknowledged.lock().await.clone());
        self.cli(&format!("volume backup {name}")).await?;
        let _no_writes = shop.acknowledged.lock().await;
        self.cli(&format!("volume restore {name} --switch")).await?;
        self.check_kept(shop, &backed_up).await?;
        self.cli(&format!("volume switch {}", text(&volume, "id"))).await.map(drop)
    }

    pub(super) async fn back_up_everything(&self) -> Result<()> {
        // It ends turned off, because the other operations do not expect a scheduled stop.
        for command in ["set $PWD/store", "now", "off"] {
            self.world.run(&format!("palisade cluster backups {command}")).await?;
        }
        Ok(())
    }

    async fn all_backups(&mut self) -> Result<()> {
        let rows = self.shop().acknowledged.lock().await;
        self.back_up_everything().await?;
        self.cli("exec db -- /busybox rm -f /data/rows").await?;
        self.cli("app restore").await?;
        self.check_kept(self.shop(), &rows).await
    }

    async fn old_store(&mut self) -> Result<()> {
        let set = "palisade volume-store set old --url $PWD/old-store --password-file password";
        self.world.run(&format!("mkdir -p old-store && {set}")).await?;
        self.cli("volume backup shop_data --consistency live --store old").await?;
        let rows = self.shop().acknowledged.lock().await;
        self.cli("volume backup shop_data --consistency live").await?;
        self.cli("volume backups shop_data --store old").await?;
        self.cli("volume restore shop_data --switch").await?;
        self.check_kept(self.shop(), &rows).await
    }

    async fn emptied(&mut self) -> Result<()> {
        let backup = "volume backup shop_data --consistency live";
        let rows = self.shop().acknowledged.lock().await;
        for command in [
            backup,
            "exec db -- /busybox rm -f /data/rows",
            backup,
            "volume restore shop_data --switch",
        ] {
            self.cli(command).await?;
        }
        self.check_kept(self.shop(), &rows).await
    }

    async fn delete_and_undelete(&self, commands: &[&str]) -> Result<()> {
        let volume = self.database().await?;
        for command in commands.iter().chain(&["volume undelete VOLUME"]) {
            self.cli(&command.replace("VOLUME", text(&volume, "id"))).await?;
        }
        self.up().await
    }

    async fn volume_rm(&mut self) -> Result<()> {
        self.delete_and_undelete(&["down", "volume rm VOLUME"]).await
    }

    async fn down_volumes(&mut self) -> Result<()> {
        self.delete_and_undelete(&["down --volumes"]).await
    }

    async fn no_tenant(&mut self) -> Result<()> {
        let remove = format!("volume rm --force {}", text(&self.database().await?, "name"));
        for command in ["down --app shop --volumes", "workload rm shop-db", &remove] {
            self.world.attempt(&format!("palisade {command}")).await?;
        }
        self.check_true().await
    }

    /// The stop is short, so an attempt counts only if an agent has had to end it.
    async fn backup_alone(&mut self) -> Result<()> {
        let before = self.resumptions()?;
        for _ in 0..5 {
            self.interrupt_backup().await?;
            if self.resumptions()? > before {
                return Ok(());
            }
            self.world.note("that missed the backup's stop");
        }
        Err(anyhow!("nothing was tested: no agent has logged {RESUMING:?}"))
    }

    fn resumptions(&self) -> Result<usize> {
        let count = |node| -> Result<usize> {
            let log = fs::read(self.world.dir.join(format!("logs/{}.log", node_name(node))))?;
            Ok(String::from_utf8_lossy(&log).matches(RESUMING).count())
        };
        (0..NODES).map(count).sum()
    }

    async fn interrupt_backup(&self) -> Result<()> {
        let backup = self.line("volume backup shop_data --no-wait");
        let is_stopped = format!("{} | grep -q 'shop-db.* stopped'", self.line("instance ls"));
        let wait = format!("for _ in $(seq 300); do {is_stopped} && break; sleep 0.1; done");
        self.world.run(&format!("{backup} && {wait}")).await?;
        self.world.stop_replicas()?;
        let served = eventually(async || self.shop().visitor.rows(self.node).await).await;
        self.world.start_replicas().await?;
        self.record(RESUMED, served.map(drop))?;
        // The interrupted backup may fail, and doctor reports that until the next one.
        eventually(async || self.cli("volume backup shop_data").await).await.map(drop)
    }

    async fn store_away(&mut self) -> Result<()> {
        let volume = self.database().await?;
        let backup = format!("volume backup {} --consistency live", text(&volume, "name"));
        self.cli(&backup).await?;
        self.world.run("mv store away && mkdir store").await?;
        ensure!(
            !self.world.attempt(&self.line(&backup)).await?.0,
            "a backup to a store that is away succeeded"
        );
        self.check_named(&["backup", text(&volume, "name")]).await?;
        let set = "echo a wrong password >wrong && palisade volume-store set default --password-file wrong";
        ensure!(!self.world.attempt(set).await?.0, "a store that is away accepted a new password");
        let set = "rm -r store && palisade volume-store set default --url $PWD/store";
        ensure!(!self.world.attempt(set).await?.0, "a store that is gone passed its check");
        self.world.run("mv away store").await?;
        self.cli(&backup).await.map(drop)
    }

    async fn drain(&mut self) -> Result<()> {
        let name = node_name(self.node);
        self.world
            .run(&format!(
                "palisade node drain {name} --move-volumes && palisade node uncordon {name}"
            ))
            .await
            .map(drop)
    }

    async fn node_rm(&mut self) -> Result<()> {
        self.world.run(&format!("palisade node rm {} --force", node_name(self.node))).await?;
        self.world.agents[self.node].kill()?;
        self.world.join(self.node).await
    }

    async fn agent_stop(&mut self) -> Result<()> {
        self.world.agents[self.node].kill()?;
        self.check_named(&["nodes.", &node_name(self.node)]).await?;
        self.world.agents[self.node].start()
    }

    async fn reboot(&mut self) -> Result<()> {
        self.world.switch_off(self.node).await?;
        self.world.switch_on(self.node).await
    }

    async fn pass_time(&mut self) -> Result<()> {
        self.world.pass_days([2, 30, 400][self.random.index(3)]).await
    }

    async fn node_off(&mut self) -> Result<()> {
        self.world.switch_off(self.node).await?;
        self.check_named(&["nodes.", &node_name(self.node)]).await?;
        self.pass_time().await?;
        self.world.switch_on(self.node).await
    }

    async fn all_off(&mut self) -> Result<()> {
        self.world.stop_replicas()?;
        for node in 0..NODES {
            self.world.switch_off(node).await?;
        }
        self.pass_time().await?;
        for node in 0..NODES {
            self.world.switch_on(node).await?;
        }
        self.world.start_replicas().await
    }

    async fn full_disk(&mut self) -> Result<()> {
        let (filler, name) = (format!("{}/filler", disk(self.node)), node_name(self.node));
        self.world.attempt(&format!("cat /dev/zero >{filler}")).await?;
        let keep_full = async || self.world.output(&format!("cat /dev/zero >>{filler}")).await;
        clock::sleep_ms(6000).await;
        keep_full().await?;
        self.check_named(&["disk-low", &name]).await?;
        self.world.run(&format!("palisade node ping {name} && rm {filler}")).await.map(drop)
    }

    async fn revoked(&mut self) -> Result<()> {
        let (world, name) = (self.world, format!("leaver-{}", self.performed));
        let file = format!("{}/compose.yaml", self.shop().visitor.tenant);
        world.run(&format!("palisade api-token create {name} --role viewer")).await?;
        world
            .run(&format!("palisade cluster backup {name} && palisade api-token revoke {name}"))
            .await?;
        let protect = r#"s|"path":"/api"|&,"allow":["192.0.2.1"]|"#;
        world.run(&format!("sed -i.open '{protect}' {file}")).await?;
        self.cli("up --keep-written").await?;
        world.stop_replicas()?;
        world.run("rm -rf old && mv cluster/replica-1 old").await?;
        world
            .start_cluster(&format!(
                "cluster restore {name} --key backup.key --revocations-from old"
            ))
            .await?;
        let tokens = world.json("api-token ls").await?;
        let is_back = tokens.iter().any(|one| one["name"] == name && one["status"] != "revoked");
        ensure!(!is_back, "a token is no longer revoked");
        let is_named = "palisade doctor | grep ingress.restored";
        eventually(async || world.run(is_named).await).await?;
        let response = self.shop().visitor.get(self.node, "api/items").await;
        ensure!(response.is_err(), "a protected route is open again");
        eventually(async || self.cli("up --keep-written").await).await?;
        world.run(&format!("mv {file}.open {file}")).await?;
        self.cli("up --keep-written --allow open-route").await?;
        self.up().await
    }

    async fn old_ca(&mut self) -> Result<()> {
        let world = self.world;
        // The backup that runs beside each operation must have the old CA too, because `recover` may use it.
        clock::sleep_ms(5000).await;
        world.run("rm -f old-ca && palisade cluster backup old-ca && palisade pki rotate").await?;
        eventually(async || world.run("palisade pki status | grep 'no CA rotation'").await).await?;
        world.stop_replicas()?;
        world.start_cluster("cluster restore old-ca --key backup.key").await?;
        for (node, name) in (0..NODES).map(node_name).enumerate() {
            world.agents[node].kill()?;
            world.run(&format!("palisade node readmit {name}")).await?;
            world.join(node).await?;
            eventually(async || world.run(&format!("palisade node ping {name}")).await).await?;
        }
        self.up_both().await
    }

    async fn recover(&mut self) -> Result<()> {
        let (world, back) = (self.world, self.random.index(self.backups.len().min(3)));
        let (before, file) =
            (world.json("node ls").await?, &self.backups[self.backups.len() - 1 - back]);
        world.stop_replicas()?;
        world.start_cluster(&format!("cluster restore {file} --key backup.key")).await?;
        let after = world.json("node ls").await?;
        for (node, name) in (0..NODES).map(node_name).enumerate() {
            let id = |all: &[Value]| {
                all.iter().find(|one| one["name"] == name).map(|one| one["id"].clone())
            };
            if id(&before) != id(&after) {
                world.attempt(&format!("palisade node rm {name} --force")).await?;
                world.agents[node].kill()?;
                world.join(node).await?;
            }
            eventually(async || {
                world
                    .run(&format!("palisade node uncordon {name} && palisade node ping {name}"))
                    .await
            })
            .await?;
        }
        self.follow_hints().await?;
        self.up_both().await
    }
}
