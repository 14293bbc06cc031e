//! Host configuration, with a sysctl that each node has in its own network namespace.

use anyhow::{Result, ensure};

use super::{
    checks::{KEPT, eventually},
    operations::Team,
    world::{NODES, disk},
};
use crate::{
    net::Host,
    rig::{node_name, spaces},
};

impl Team<'_> {
    async fn backlogs(&self) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for net in (0..NODES).map(|node| spaces::file(Host::Agent(node))) {
            let value = self
                .world
                .run(&format!("nsenter --net={net} cat /proc/sys/net/core/somaxconn"))
                .await?;
            all.push(value.trim().to_owned());
        }
        Ok(all)
    }

    async fn check_backlogs(&self, what: &str, holds: impl Fn(&[String]) -> bool) -> Result<()> {
        let found = eventually(async || {
            let all = self.backlogs().await?;
            ensure!(holds(&all), "{what}, but the nodes have {all:?}");
            Ok(())
        });
        self.record(KEPT, found.await)
    }

    /// `HOST-6`. The agent allows sysctls again from its next start.
    async fn check_refusing_node(&self) -> Result<()> {
        let (world, name) = (self.world, node_name(self.node));
        let allow = |on: bool| {
            let disk = disk(self.node);
            format!(r#"sed -i 's/"sysctls": [a-z]*/"sysctls": {on}/' {disk}/agent/config.json"#)
        };
        world.agents[self.node].kill()?;
        world.run(&allow(false)).await?;
        world.agents[self.node].start()?;
        let refuses = format!("! palisade -o json node show {name} | grep -F host.sysctls");
        eventually(async || world.run(&refuses).await).await?;
        let spec = format!(
            "{{name: picky, task: {{command: [sleep, 1h]}}, placement: {{includes: [{name}]}}}}"
        );
        world.run(&format!("echo '{spec}' | palisade workload apply --no-wait -f -")).await?;
        let waits = "palisade -o json workload show picky | grep 'cannot apply the pool.s host'";
        self.record(KEPT, eventually(async || world.run(waits).await.map(drop)).await)?;
        world.run(&format!("palisade workload rm picky && {}", allow(true))).await.map(drop)
    }

    pub(super) async fn hosts(&mut self) -> Result<()> {
        let apply = |sysctls: &str| {
            format!(
                "echo '{{pool: default, pauseSeconds: 0, sysctls: {{{sysctls}}}}}' | palisade host-config apply -f -"
            )
        };
        let before = self.backlogs().await?;
        self.world
            .attempt(&apply("net.core.somaxconn: 5000, net.core.no_such_parameter: 1"))
            .await?;
        let on_one = |all: &[String]| all.iter().filter(|one| *one == "5000").count() == 1;
        self.check_backlogs("a change that fails must halt at one node (HOST-5)", on_one).await?;
        self.check_named(&["host-config"]).await?;
        self.world.attempt(&apply("net.core.somaxconn: 65 535")).await?;
        let on_none = |all: &[String]| all.iter().all(|one| one != "65");
        self.check_backlogs("a part of a value must not be set", on_none).await?;
        self.world.run(&apply("net.core.somaxconn: 6000")).await?;
        self.check_refusing_node().await?;
        self.world.switch_off(self.node).await?;
        self.world.switch_on(self.node).await?;
        self.check_backlogs("a change must reach all nodes", |all| {
            all.iter().all(|one| one == "6000")
        })
        .await?;
        self.world.run("palisade host-config rm default").await?;
        self.check_backlogs("a removal must put the values back (HOST-2)", |all| all == before)
            .await
    }
}
