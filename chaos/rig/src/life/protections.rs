//! A protected route stays protected, whatever a team deploys or rolls back without `--allow open-route`.

use anyhow::{Result, anyhow};
use palisade_chaos_common::clock;

use super::{checks::eventually, operations::Team};
use crate::{ingress::judge::Check, net::Host, rig::spaces};

const PROTECTED: Check = ("protected", "a protected route stays protected");

const OPEN: &str = "{host: wiki.test, tls: false}";
/// No client of the rig has this address.
const PRIVATE: &str = "{host: wiki.test, path: /admin, tls: false, allow: [192.0.2.1]}";

/// The command that deploys an app with these routes. It has no instances, so an open route returns 503.
fn up(app: &str, routes: &[&str]) -> String {
    format!(
        "printf 'app: {app}\\n---\\n{{name: web, count: 0, task: {{command: [x]}}, ports: [{{name: http}}], \
         routes: [{}]}}' | palisade up -f - --tenant _",
        routes.join(", ")
    )
}

impl Team<'_> {
    pub(super) async fn protect(&mut self) -> Result<()> {
        // A new name, so that its deploys count from 1.
        self.releases += 1;
        let app = format!("wiki{}", self.releases);
        let world = self.world;
        world.run(&up(&app, &[OPEN])).await?;
        world.run(&up(&app, &[OPEN, PRIVATE])).await?;

        let unprotected = "{host: wiki.test, path: /admin, tls: false}";
        let below = "{host: wiki.test, path: /admin/users, tls: false}";
        for routes in [&[OPEN][..], &[OPEN, unprotected], &[OPEN, PRIVATE, below]] {
            world.attempt(&up(&app, routes)).await?;
            self.check_protected("wiki.test", "/admin/users", "a deploy without it").await?;
        }

        for back in [format!("app rollback {app}"), format!("workload rollback {app}-web")] {
            let done = world.run(&format!("palisade {back} --to 1 --tenant _")).await;
            self.record(PROTECTED, done.map(drop))?;
            self.check_protected("wiki.test", "/admin/users", &back).await?;
        }

        world.run(&format!("palisade down --app {app} --tenant _")).await?;
        self.return_route().await?;
        // A backup from the middle of this has routes without instances, which `doctor` would rightly report.
        self.replace_backups().await
    }

    async fn check_protected(&self, host: &str, path: &str, after: &str) -> Result<()> {
        // A router learns of a change a moment after the replica that answered the command.
        clock::sleep_ms(1000).await;
        let address = spaces::address(Host::Agent(self.node));
        let get = format!("curl -si -m 3 --noproxy '*' -H 'host: {host}' http://{address}{path}");
        let response = self.world.run(&get).await?;

        let wrong = anyhow!("{host}{path} has lost its protection after {after}: {response}");
        self.record(PROTECTED, response.starts_with("HTTP/1.1 403").then_some(()).ok_or(wrong))
    }

    /// Moves a route, protects it, and lets it return.
    async fn return_route(&self) -> Result<()> {
        let world = self.world;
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
        self.check_protected("moved.test", "/", "its return to an earlier workload").await?;
        world.run("palisade workload rm giver --tenant _").await.map(drop)
    }
}
