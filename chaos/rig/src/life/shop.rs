//! A tenant's app, and the client that writes to it. It is a web service with a route in front of a database, both BusyBox.

use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock;
use reqwest::Client;
use serde_json::{Value, json};
use tokio::{sync::Mutex, task::JoinHandle};

use super::world::{NODES, World};
use crate::{net::Host, rig::spaces};

const REQUEST_LIMIT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(300);
/// With a query it adds a row, and without one it returns all rows.
const DATABASE: &str = r#"#!/busybox sh
echo
[ -z "$QUERY_STRING" ] || { echo "$QUERY_STRING" >>/data/rows && echo stored; exit; }
/busybox cat /data/rows; echo end
"#;
const WEB: &str = r#"#!/busybox sh
echo
exec /busybox wget -qO- "http://db:5432/cgi-bin/rows?$QUERY_STRING"
"#;
const DOCKERFILE: &str = "FROM scratch\nCOPY busybox /\nCOPY www /www\n";

/// The settings in the project's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Release {
    pub number: u32,
    pub port: u16,
    pub service: &'static str,
    /// Whether the route removes `/api`. The files are where only this setting finds them.
    pub strips_path: bool,
    pub fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Crashes,
    ListensOnLoopback,
}

#[derive(Clone)]
pub(super) struct Visitor {
    client: Client,
    pub tenant: &'static str,
}

impl Visitor {
    pub async fn get(&self, node: usize, path: &str) -> Result<String> {
        let url = format!("http://{}/{path}", spaces::address(Host::Agent(node)));
        let response =
            self.client.get(url).header("host", format!("www.{}.test", self.tenant)).send().await?;
        Ok(response.error_for_status()?.text().await?)
    }

    pub async fn rows(&self, node: usize) -> Result<BTreeSet<u64>> {
        let text = self.get(node, "cgi-bin/rows").await?;
        ensure!(text.ends_with("end\n"), "the database of {} does not respond", self.tenant);
        Ok(text.lines().filter_map(|line| line.strip_prefix(self.tenant)?.parse().ok()).collect())
    }

    async fn write(self, acknowledged: Arc<Mutex<BTreeSet<u64>>>) {
        for (row, node) in (1..).zip((0..NODES).cycle()) {
            clock::sleep(PAUSE).await;
            let mut all = acknowledged.lock().await;
            let response = self.get(node, &format!("cgi-bin/rows?{}{row}", self.tenant)).await;
            all.extend(response.is_ok_and(|text| text == "stored\n").then_some(row));
        }
    }
}

pub(super) struct Shop {
    pub visitor: Visitor,
    /// What the site must answer with.
    pub release: Release,
    /// The client waits while this is locked.
    pub acknowledged: Arc<Mutex<BTreeSet<u64>>>,
    writer: JoinHandle<()>,
}

impl Drop for Shop {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

impl Shop {
    /// Creates the tenant and its project, without deploying that.
    pub async fn create(world: &World, tenant: &'static str) -> Result<Self> {
        let busybox =
            crate::enclosure::tool("busybox").context("install the package busybox-static")?;
        for (name, program) in [("db", DATABASE), ("web", WEB)] {
            let dir = world.dir.join(tenant).join(name);
            fs::create_dir_all(dir.join("www/cgi-bin"))?;
            fs::write(dir.join("www/cgi-bin/rows"), program)?;
            fs::set_permissions(dir.join("www/cgi-bin/rows"), fs::Permissions::from_mode(0o755))?;
            fs::write(dir.join("Dockerfile"), DOCKERFILE)?;
            fs::copy(&busybox, dir.join("busybox"))?;
        }
        world.run(&format!("mkdir {tenant}/pages && echo 0 >{tenant}/pages/page")).await?;
        fs::write(world.dir.join(tenant).join("compose.yaml"), compose(tenant).to_string())?;
        world.run(&format!("palisade tenant create {tenant} && palisade ingress grant {tenant}.test --to {tenant}")).await?;
        let tls =
            crate::http::tls(&fs::read_to_string(world.dir.join("cluster/replica-1/pki/ca.pem"))?)?;
        let client =
            Client::builder().tls_backend_preconfigured(tls).no_proxy().pool_max_idle_per_host(0);
        let visitor = Visitor { client: client.timeout(REQUEST_LIMIT).build()?, tenant };
        let acknowledged = Arc::<Mutex<_>>::default();
        let writer = clock::spawn(visitor.clone().write(acknowledged.clone()));
        let release =
            Release { number: 0, port: 8000, service: "web", strips_path: true, fault: None };
        Ok(Self { visitor, release, acknowledged, writer })
    }

    /// The shell command that writes a release to the project's files. Each release has 2 MiB of unique data.
    pub(crate) fn edit(
        &self,
        Release { number, port, service, strips_path, fault }: &Release,
    ) -> String {
        let (program, host, deadline) = match fault {
            None => ("httpd", "", 60),
            Some(Fault::Crashes) => ("false", "", 60),
            Some(Fault::ListensOnLoopback) => ("httpd", "127.0.0.1:", 15),
        };
        let (tenant, api) = (self.visitor.tenant, if *strips_path { "www" } else { "www/api" });
        format!(
            "(cd {tenant} && echo {tenant} {number} >web/www/version && yes {number} | head -c 2M >web/www/assets && \
             rm -rf web/www/api web/www/items && mkdir -p web/{api} && echo none >web/{api}/items && \
             printf 'PORT={port}\\nLISTEN={host}{port}\\nPROGRAM={program}\\nDEADLINE={deadline}s\\n' >.env && \
             sed -i -E 's/\"(web|front)\":/\"{service}\":/; s/(stripPath\":)[a-z]+/\\1{strips_path}/' compose.yaml)"
        )
    }
}

fn compose(tenant: &str) -> Value {
    let service = |dir: &str, program: &str, port: &str| {
        json!({
            "build": dir, "restart": "always", "init": true, "expose": [port], "stop_grace_period": "1s",
            "command": ["/busybox", program, "-f", "-p", port, "-h", "/www"],
            "x-palisade": {"update": {"minHealthy": "1s", "healthDeadline": "60s"}},
        })
    };
    let (mut db, mut web) =
        (service("./db", "httpd", "5432"), service("./web", "${PROGRAM}", "${PORT}"));
    db["volumes"] = json!(["data:/data", "./pages:/pages"]);
    web["deploy"] = json!({"update_config": {"order": "start-first"}});
    web["command"][4] = json!("${LISTEN}");
    web["x-palisade"]["update"]["healthDeadline"] = json!("${DEADLINE}");
    web["x-palisade"]["routes"] = json!([
        {"host": format!("www.{tenant}.test"), "tls": false},
        {"host": format!("www.{tenant}.test"), "tls": false, "path": "/api", "stripPath": true},
        {"host": format!("tls.{tenant}.test")},
    ]);
    json!({"name": "shop", "services": {"db": db, "web": web}, "volumes": {"data": {}}})
}
