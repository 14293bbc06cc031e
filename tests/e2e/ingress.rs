//! Requests through the ingress of `palisade dev`, to an app that has one instance with a volume.

use std::{process::Command, thread};

use crate::support::{Dev, Out, finish, list, number, text, until};

/// It has no health check, so it counts as healthy before it listens. It responds to a POST with 501.
const APP: &str = r#"
app: shop
---
name: web
update: {minHealthy: 0s}
ports: [{name: http}]
routes: [{host: shop.localhost, tls: false}]
task:
  command: [sh, -c, 'exec python3 -m http.server --directory data $PORT', RELEASE]
  mounts: [{volume: db, path: data, shared: true}]
"#;

struct Shop {
    dev: Dev,
    url: String,
}

impl Shop {
    fn start() -> Self {
        let mut shop = Self { dev: Dev::small(), url: String::new() };
        // The instance starts on the node without the ingress.
        shop.run("node cordon node-1").ok();
        shop.up("one");
        shop.run("node uncordon node-1").ok();
        shop.url = text(&shop.dev.json(&["route", "ls"]), "/0/url").to_owned();
        until("the first page", || (shop.status(&[]) == "200").then_some(()));
        shop
    }

    fn run(&self, line: &str) -> Out {
        self.dev.palisade(&Vec::from_iter(line.split(' ')))
    }

    fn up(&self, release: &str) {
        self.dev.home.write("palisade.yaml", APP.replace("RELEASE", release));
        self.run("up").ok();
    }

    /// The status of one request.
    fn status(&self, flags: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
        finish(curl.args(flags).arg(format!("{}?token=hidden", self.url))).stdout
    }

    /// Makes a change while a visitor sends requests, none of which may fail.
    fn while_visited(&self, what: &str, change: impl FnOnce() + Send) {
        let mut statuses = Vec::new();
        thread::scope(|scope| {
            let changing = scope.spawn(change);
            while !changing.is_finished() {
                statuses.push(self.status(&[]));
            }
        });
        statuses.push(self.status(&[]));
        assert!(statuses.iter().all(|status| status == "200"), "{what}: {statuses:?}");
    }
}

/// `ING-12`
#[test]
fn no_request_fails_while_the_only_instance_is_updated_restarted_restored_or_moved() {
    let shop = Shop::start();
    shop.while_visited("an update", || shop.up("two"));
    shop.while_visited("a restart", || drop(shop.run("workload restart shop-web").ok()));
    shop.while_visited("a job", || drop(shop.run("instance restart shop-web-1").ok()));
    shop.while_visited("a restore", || drop(shop.run("app rollback --with-data --yes").ok()));

    shop.while_visited("a move", || drop(shop.run("volume move shop_db --to node-1").ok()));

    // A request that was held would end with curl's limit, and without a status.
    shop.run("workload stop shop-web").ok();
    until("a refusal", || (shop.status(&["--max-time", "20"]) == "503").then_some(()));
}

#[test]
fn failed_requests_show_in_top_why_and_logs() {
    let shop = Shop::start();
    assert_eq!(shop.status(&["-X", "POST"]), "501");

    let traffic = shop.dev.json(&["top", "routes"]);
    assert_eq!(text(&traffic, "/routes/0/workload"), "shop-web");
    assert!(
        (1..number(&traffic, "/routes/0/requests")).contains(&number(&traffic, "/routes/0/errors"))
    );
    for line in ["top", "why web", "why app/shop"] {
        let page = shop.run(line).ok().stdout;
        assert!(page.contains("ERRORS") && page.contains("shop.localhost"), "{line}: {page}");
    }

    let page = shop.run("logs --requests web").ok().stdout;
    let last = page.lines().last().unwrap();
    assert!(["501", "shop-web-1", "POST /"].iter().all(|part| last.contains(part)), "{page}");
    assert!(!page.contains("hidden"), "{page}");
    assert_eq!(list(&shop.dev.json(&["logs", "--requests", "--tail", "1"]), "/requests").len(), 1);
    assert!(list(&shop.dev.json(&["logs", "--requests", "--until", "1h"]), "/requests").is_empty());
    shop.run("logs --requests --follow").ends(2);
}
