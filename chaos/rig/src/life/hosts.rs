//! Host configuration, with a sysctl that each node has in its own network namespace.

use anyhow::{Result, ensure};

use super::{
    checks::{KEPT, eventually},
    operations::Team,
    world::NODES,
};
use crate::{net::Host, rig::spaces};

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
