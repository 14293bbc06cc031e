//! What the containers of one project see under Docker Compose and on the cluster network: names, owners, labels and mounts.

use std::{path::Path, process::Command};

use palisade_test_engine::{Engine, Image, has_programs};

use super::{SIDES, Side};
use crate::support::{docker_that_sees_mounts, finish, machines::Machines, until};

const PROJECT: &str = r#"
name: shop
x-box: &box
  image: box:1
  pull_policy: never
  init: true
  stop_grace_period: 0s
  x-palisade: {update: {minHealthy: 0s}, shutdownDelay: 0s}
services:
  the_web:
    <<: *box
    command: [sh, -c, 'echo $RELEASE >/tmp/index.html; exec httpd -f -p 8000 -h /tmp']
    labels: {test.service: $SIDE-web, dashboard.name: Shop}
    secrets: [{source: key, uid: '1005', gid: '1006', mode: 0400}]
    configs: [{source: site, uid: '1007', gid: '1008', mode: 0440}]
  writer:
    <<: *box
    command: [sh, -c, 'mkdir -p /data/public; echo page >/data/public/index; echo conf >/data/site.conf; exec sleep 999']
    healthcheck: {test: [CMD, cat, /data/site.conf], interval: 1s, retries: 100}
    labels: {test.service: $SIDE-writer}
    networks: [back]
    volumes: ['data:/data']
  reader:
    <<: *box
    command: [sleep, '999']
    depends_on: {writer: {condition: service_healthy}}
    labels: {test.service: $SIDE-reader}
    ulimits: {nofile: 2000}
    volumes:
      - {type: volume, source: data, target: /public, volume: {subpath: public}, read_only: true}
      - {type: volume, source: data, target: /site.conf, volume: {subpath: site.conf}}
networks: {back: {}}
volumes: {data: {}}
secrets: {key: {environment: KEY}}
configs: {site: {content: text}}
"#;

struct Site<'a> {
    cluster: &'a Machines,
    engine: &'a Engine,
    compose: &'a Path,
}

impl Site<'_> {
    fn up(&self, side: Side, release: &str) {
        let home = &self.cluster.home;
        let (mut command, line) = match side {
            Side::Compose => (Command::new(self.compose), "up --detach --wait"),
            Side::Palisade => (home.command::<&str>(&[]), "up"),
        };
        home.write(".env", format!("KEY=abc\nRELEASE={release}\nSIDE={side:?}\n"));
        command.env("DOCKER_HOST", format!("unix://{}", self.engine.socket().display()));
        finish(command.args(line.split(' ')).current_dir(home.path())).ok();
    }

    /// The id of a service's only container, which is found by a label of the file.
    fn container(&self, side: Side, service: &str) -> String {
        let filter = format!("--filter=label=test.service={side:?}-{service}");
        until(&format!("one container of {service}"), || {
            let listed = self.engine.run(&["ps", "-q", &filter]);
            (listed.lines().count() == 1).then(|| listed.trim().to_owned())
        })
    }

    fn output(&self, side: Side, service: &str, script: &str) -> String {
        let id = self.container(side, service);
        finish(self.engine.command().args(["exec", &id, "sh", "-c", script]))
            .stdout
            .trim()
            .to_owned()
    }

    fn check_names(&self, side: Side, release: &str) {
        let host = self.output(side, "web", "hostname");
        let address = self.output(side, "web", "hostname -i");
        for name in [&host, "shop-the_web-1", "the_web.shop_default", "shop-the_web-1.shop_default"]
        {
            let fetch = format!("timeout 5 wget -qO- http://{name}:8000/");
            until(&format!("{name} under {side:?}"), || {
                (self.output(side, "reader", &fetch) == release).then_some(())
            });
            // The writer is on another network. Its lookups of other names end at a closed port.
            let lookup = format!("timeout 1 nslookup -type=a {name} | grep -c ^Name:");
            assert_eq!(self.output(side, "writer", &lookup), "0", "{name} under {side:?}");
        }

        let reverse = format!("timeout 5 nslookup {address} | sed -n 's/.*name = //p' | tr _ -");
        assert_eq!(
            self.output(side, "reader", &reverse),
            "shop-the-web-1.shop-default",
            "{side:?}"
        );
        assert_eq!(self.output(side, "writer", &reverse), "", "{side:?}");
    }

    fn check_files(&self, side: Side) {
        let owners = self.output(side, "web", "stat -c '%u:%g %a' /run/secrets/key /site");
        assert_eq!(owners, "1005:1006 400\n1007:1008 440", "{side:?}");

        let script = "ls /public; cat /site.conf; echo edited >/site.conf; ulimit -n";
        assert_eq!(self.output(side, "reader", script), "index\nconf\n2000", "{side:?}");
        assert_eq!(self.output(side, "writer", "cat /data/site.conf"), "edited", "{side:?}");
    }
}

#[test]
fn containers_have_the_same_names_owners_labels_and_subpaths() {
    let Some(compose) = &palisade_test_engine::compose() else { return };
    if !has_programs(&["nft", "mount"]) {
        return;
    }
    let Some(engine) = &docker_that_sees_mounts() else { return };
    engine.import("box:1", &Image::busybox());
    let cluster = &Machines::start(&[Some(engine)]);
    cluster.run("network enable").ok();
    cluster.home.write("compose.yaml", PROJECT);
    let site = Site { cluster, engine, compose };

    // Palisade is first, because it would not deploy beside a Compose project's data.
    for side in SIDES.into_iter().rev() {
        site.up(side, "first");
        site.check_files(side);
        // The new instance starts first, and so gets the number 2.
        site.up(side, "second");
        site.check_names(side, "second");

        if matches!(side, Side::Palisade) {
            let format = "--format={{range .HostConfig.Ulimits}}{{.Soft}}{{end}}";
            let limit = engine.run(&["inspect", format, &site.container(side, "web")]);
            assert!(limit.trim().parse::<u64>().unwrap() > 1024, "{limit}");
            cluster.run("down --volumes").ok();
            until("the end of the volume's placeholder", || {
                (!engine.run(&["volume", "ls", "-q"]).contains("shop_data")).then_some(())
            });
        }
    }
}
