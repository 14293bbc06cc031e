//! Operations on a shop with `failover` or instant snapshots. Each turns that on first and off at its end, because the other operations expect
//! plain volumes and small disks.

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};
use serde_json::Value;

use super::{
    checks::{KEPT, eventually},
    operations::{Team, text},
    world::{NODES, disk},
};
use crate::{failover::state::Volume, net::Host, rig::spaces};

const DATABASE: &str = "shop_data";
const FAILOVER: &str = "x-palisade: {failover: {size: 256MiB}}";
/// Room for several copies of a shop's two volumes, each of which takes its whole size.
const EXTRA_DISK_MIB: u32 = 3072;
/// The same for pools with instant snapshots, which take at least 1 GiB each.
const INSTANT_DISK_MIB: u32 = 10_240;
/// Longer than a lease and its grace.
const WITHOUT_REPLICAS_MS: u64 = 25_000;

impl Team<'_> {
    async fn volumes(&self, flags: &str) -> Result<Vec<Volume>> {
        let tenant = self.shop().visitor.tenant;
        self.world.shell.json(&format!("volume ls --tenant {tenant} {flags}")).await
    }

    async fn primary(&self) -> Result<Volume> {
        let found = self.volumes("").await?.into_iter().find(|volume| volume.name == DATABASE);
        found.context("the database has no volume")
    }

    /// Waits until the standby has all that is written so far, and returns the primary.
    async fn until_sent(&self) -> Result<Volume> {
        let written = Clock::start();
        eventually(async || {
            let volume = self.primary().await?;
            volume.check_sent(written)?;
            Ok(volume)
        })
        .await
    }

    async fn resize_disks(&self, extra_mib: u32) -> Result<()> {
        let mib = self.world.disk_mib + extra_mib;
        for disk in (0..NODES).map(disk) {
            self.world.run(&format!("mount -o remount,size={mib}m {disk}")).await?;
        }
        Ok(())
    }

    async fn turn_failover_on(&self) -> Result<Volume> {
        self.resize_disks(EXTRA_DISK_MIB).await?;
        let tenant = self.shop().visitor.tenant;
        self.world.run(&format!("echo '{FAILOVER}' >{tenant}/compose.override.yaml")).await?;
        self.up().await?;
        self.until_sent().await
    }

    async fn turn_failover_off(&self) -> Result<()> {
        let tenant = self.shop().visitor.tenant;
        self.world.run(&format!("rm {tenant}/compose.override.yaml")).await?;
        self.up().await?;
        self.delete_copies().await
    }

    /// A disk shrinks only once the copies have really freed their space.
    async fn delete_copies(&self) -> Result<()> {
        eventually(async || {
            let mut copies = self.volumes("").await?;
            copies.retain(|volume| volume.name.contains('~'));
            copies.extend(self.volumes("--deleted").await?);
            for copy in copies {
                self.cli(&format!("volume rm --purge --allow delete-data {}", copy.id)).await?;
            }
            self.resize_disks(0).await
        })
        .await
    }

    pub(super) async fn standby(&mut self) -> Result<()> {
        self.turn_failover_on().await?;
        self.good_release(|_| {}).await?;
        self.under_load(async |team| team.cli("volume backup shop_data").await.map(drop)).await?;

        for command in ["move", "promote"] {
            let before = self.until_sent().await?;
            self.cli(&format!("volume {command} {DATABASE}")).await?;
            let has_moved = self.primary().await?.node_name != before.node_name;
            ensure!(has_moved, "`volume {command}` has left the database where it was");
        }
        self.turn_failover_off().await
    }

    pub(super) async fn instant(&mut self) -> Result<()> {
        self.resize_disks(INSTANT_DISK_MIB).await?;
        // The nodes must first report their larger disks.
        eventually(async || self.cli("app snapshots --instant on --dry-run").await).await?;
        self.cli("app snapshots --instant on").await?;
        self.cli("app snapshots --hourly off").await?;
        self.good_release(|_| {}).await?;

        let rows = self.shop().acknowledged.lock().await;
        let printed = self.cli("app snapshot -o name").await?;
        let id = printed.lines().next().context("no snapshot is named")?;
        self.cli("exec db -- /busybox rm -f /data/rows").await?;
        self.cli(&format!("app restore --to {id} --yes")).await?;
        self.check_kept(self.shop(), &rows).await?;
        drop(rows);

        self.under_load(async |team| team.cli("volume backup shop_data").await.map(drop)).await?;
        self.cli(&format!("volume move {DATABASE}")).await?;
        let tenant = self.shop().visitor.tenant;
        self.world.run(&format!("echo '{FAILOVER}' >{tenant}/compose.override.yaml")).await?;
        self.up().await?;
        self.until_sent().await?;

        self.world.run(&format!("rm {tenant}/compose.override.yaml")).await?;
        self.up().await?;
        self.cli("app snapshots --instant off").await?;
        self.delete_copies().await
    }

    pub(super) async fn standby_drain(&mut self) -> Result<()> {
        let node = self.turn_failover_on().await?.node_name;
        self.world.run(&format!("palisade node drain {node} --move-volumes")).await?;
        self.world.run(&format!("palisade node uncordon {node}")).await?;
        ensure!(self.until_sent().await?.node_name != node, "the database is still on {node}");
        self.turn_failover_off().await
    }

    pub(super) async fn no_quorum(&mut self) -> Result<()> {
        self.turn_failover_on().await?;
        self.world.stop_replicas()?;
        clock::sleep_ms(WITHOUT_REPLICAS_MS).await;
        let served = eventually(async || self.shop().visitor.rows(self.node).await).await;
        self.world.start_replicas().await?;
        served.context("the database has stopped without the replicas")?;

        eventually(async || self.nodes_are_ready().await).await?;
        self.turn_failover_off().await
    }

    async fn database_instances(&self) -> Result<Vec<Value>> {
        let tenant = self.shop().visitor.tenant;
        let mut instances = self.world.json(&format!("instance ls --tenant {tenant}")).await?;
        instances.retain(|instance| instance["workload"] == "shop-db");
        Ok(instances)
    }

    /// Whether a node's engine runs any of these instances. A container's name has its instance's id.
    async fn runs_any(&self, node: usize, instances: &[Value]) -> Result<bool> {
        let list = format!("docker --host unix://{}/socket ps", disk(node));
        let containers = self.world.shell.run(&list).await?;
        Ok(instances.iter().any(|instance| containers.contains(text(instance, "id"))))
    }

    /// The node stays alive, so it must stop its database by itself.
    pub(super) async fn takeover(&mut self) -> Result<()> {
        self.turn_failover_on().await?;
        let rows = self.shop().acknowledged.lock().await;
        let old = self.until_sent().await?;
        let (world, node) = (self.world, old.node()?);
        let old_instances = self.database_instances().await?;
        let filter = |instance| format!("--filter name={}", text(instance, "id"));
        let filters = Vec::from_iter(old_instances.iter().map(filter)).join(" ");
        let link = format!("nsenter --net={} ip link set eth0", spaces::file(Host::Agent(node)));

        world.run(&format!("{link} down")).await?;
        let docker = format!("docker --host unix://{}/socket", disk(node));
        let database = format!("$({docker} ps --quiet {filters})");
        world
            .run(&format!("{docker} exec {database} /busybox sh -c 'echo late >/data/late'"))
            .await?;
        eventually(async || {
            let instances = self.database_instances().await?;
            ensure!(self.runs_any(1 - node, &instances).await?, "the standby does not take over");
            Ok(())
        })
        .await?;
        let has_stopped = !self.runs_any(node, &old_instances).await?;
        self.record(KEPT, has_stopped.then_some(()).context("the database runs on both nodes"))?;
        eventually(async || self.shop().visitor.rows(1 - node).await).await?;

        world.run(&format!("{link} up")).await?;
        self.check_kept(self.shop(), &rows).await?;
        drop(rows);
        self.record(KEPT, eventually(async || self.read_unsent().await).await)?;
        self.check_named(&["shop_data~unsent"]).await?;
        self.until_sent().await?;
        self.turn_failover_off().await
    }

    async fn read_unsent(&self) -> Result<()> {
        let volumes = self.volumes("").await?;
        let copy = volumes.iter().find(|volume| volume.is_unsent_copy_of(DATABASE));
        let name = &copy.context("no copy has the unsent write")?.name;
        let download = self.line(&format!("volume cp {name}: ../unsent"));
        self.world
            .run(&format!("rm -rf unsent && {download} && grep late unsent/late"))
            .await
            .map(drop)
    }
}
