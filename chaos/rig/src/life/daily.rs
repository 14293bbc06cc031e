//! The operations that a team knows from Compose.

use anyhow::{Result, anyhow, ensure};
use palisade_chaos_common::clock;

use super::{
    checks::{KEPT, TRUE, eventually},
    operations::Team,
};
use crate::{net::Host, rig::spaces};

impl Team<'_> {
    async fn inside(&self, service: &str, script: &str) -> Result<String> {
        self.cli(&format!("exec {service} -- /busybox sh -c '{script}'")).await
    }

    pub(super) async fn crash(&mut self) -> Result<()> {
        let service = self.shop().release.service;
        // The command ends with the container.
        self.world.attempt(&self.line(&format!("exec {service} -- /busybox kill -9 -1"))).await?;
        self.up().await?;
        eventually(async || self.inside(service, ":").await).await.map(drop)
    }

    pub(super) async fn stop(&mut self) -> Result<()> {
        for command in ["stop", "start", &format!("stop {}", self.shop().release.service)] {
            self.cli(command).await?;
        }
        self.up().await?;
        self.check_true().await?;
        self.cli("restart").await?;
        self.check_true().await
    }

    pub(super) async fn protect(&mut self) -> Result<()> {
        for protection in ["", ", allow: [192.0.2.1]"] {
            let up = format!(
                "printf 'app: wiki\\n---\\n{{name: web, count: 0, task: {{command: [x]}}, ports: [{{name: http}}], \
                 routes: [{{host: wiki.test, tls: false{protection}}}]}}' | palisade up -f - --tenant _"
            );
            self.world.run(&up).await?;
        }
        let (is_ok, _) = self.world.attempt("palisade app rollback wiki --tenant _").await?;
        self.world.run("palisade down --app wiki --tenant _").await?;
        self.record(TRUE, if is_ok { Err(anyhow!("a rollback opened a route")) } else { Ok(()) })?;
        self.return_route().await
    }

    /// Moves a route, protects it, and lets it return.
    async fn return_route(&self) -> Result<()> {
        let (world, address) = (self.world, spaces::address(Host::Agent(self.node)));
        let offered = ("giver", "host: moved.test, moveTo: taker");
        let taken = ("taker", "host: moved.test, allow: [192.0.2.1]");
        // Without instances, a route moves only when it is dropped.
        for (name, route) in [offered, taken, ("giver", "host: other.test"), offered] {
            let apply = format!(
                "echo '{{name: {name}, count: 0, task: {{command: [x]}}, ports: [{{name: http}}], \
                 routes: [{{tls: false, {route}}}]}}' | palisade workload apply -f -"
            );
            world.run(&apply).await?;
            clock::sleep_ms(1000).await;
        }
        eventually(async || world.run("palisade route ls | grep 'moved.test.*taker'").await)
            .await?;
        world.run("palisade workload rm taker --tenant _").await?;
        eventually(async || world.run("palisade route ls | grep 'moved.test.*giver'").await)
            .await?;
        clock::sleep_ms(1000).await;
        let get = format!("curl -si -m 3 --noproxy '*' -H 'host: moved.test' http://{address}/");
        let response = world.run(&get).await?;
        world.run("palisade workload rm giver --tenant _").await?;
        let wrong = anyhow!("a route returned without its protection: {response}");
        self.record(TRUE, response.starts_with("HTTP/1.1 403").then_some(()).ok_or(wrong))
    }

    pub(super) async fn run_once(&mut self) -> Result<()> {
        let files = self.cli("app run db -- /busybox ls /data").await?;
        ensure!(files.contains("rows"), "the command does not see the database: {files}");
        Ok(())
    }

    pub(super) async fn directory(&mut self) -> Result<()> {
        self.releases += 1;
        let (tenant, number) = (self.shop().visitor.tenant, self.releases);
        self.inside("db", &format!("echo written-{number} >/pages/note")).await?;
        self.world
            .run(&format!("echo sent-{number} | tee {tenant}/pages/page >{tenant}/pages/note"))
            .await?;
        ensure!(!self.world.attempt(&self.line("up")).await?.0, "up accepts changes on both sides");
        self.up().await?;
        let files = self.inside("db", "/busybox cat /pages/page /pages/note").await?;
        for (check, word) in [(TRUE, "sent"), (KEPT, "written")] {
            let has_it = files.contains(&format!("{word}-{number}"));
            self.record(
                check,
                has_it.then_some(()).ok_or_else(|| anyhow!("the directory has {files:?}")),
            )?;
        }
        Ok(())
    }
}
