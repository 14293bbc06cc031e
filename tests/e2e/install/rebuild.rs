//! `palisade cluster install --recovery-file`: from the only server's last backup to the same app on another machine.

use std::{collections::BTreeSet, fs};

use serde_json::json;

use super::{
    request_page,
    site::{Site, with_site},
};
use crate::support::{BINARY, list, text, until};

/// Each has a volume of its name, and so a backup job of its own.
const SERVICES: [&str; 2] = ["db", "web"];
const RECOVERY_FILE: &str = "palisade-recovery.json";

/// Installs machine 1 with backups, and deploys the app. Returns the path of its sent files' content on a node.
fn install_and_deploy(site: &Site) -> String {
    fs::create_dir(site.path("store")).unwrap();
    let store = site.path("store");
    let install = format!("cluster install root@10.79.0.1 -o json --backups {}", store.display());
    let installed = site.run(&install).json();
    fs::copy(site.path(text(&installed, "/recoveryFile")), site.path(RECOVERY_FILE)).unwrap();
    site.run("ingress enable").ok();

    fs::create_dir(site.path("project")).unwrap();
    site.home.write("project/word", "sesame");
    site.run("secret set word --from-file project/word").ok();
    site.home.write("project/index.html", "a sent file");
    let digest = site.run("upload files project/index.html").ok().stdout.trim().to_owned();

    let mounts = |volume| json!([{"volume": volume, "path": "data", "shared": true}]);
    let db = json!({
        "name": "db",
        "task": {"command": ["sleep", "600"], "env": {"WORD": {"secret": "word"}}, "mounts": mounts("db")},
        "update": {"minHealthy": "0s"},
    });
    let web = json!({
        "name": "web",
        "task": {"command": [BINARY, "hello", "--host", "0.0.0.0"], "mounts": mounts("web")},
        "ports": [{"name": "http"}],
        "health": {"http": {"port": "http", "path": "/healthz"}},
        "routes": [{"host": "web.test", "tls": false}],
        "update": {"minHealthy": "0s"},
    });
    // Only a container can mount sent files. These machines have no engine, so it has no instance.
    let pages = json!({
        "name": "pages",
        "count": 0,
        "driver": "docker",
        "task": {"image": "pages:1", "mounts": [{"path": "/index.html", "seed": digest, "readOnly": true}]},
    });
    site.home.write("project/app.yaml", format!("app: shop\n---\n{db}\n---\n{web}\n---\n{pages}"));
    site.run("up -f project/app.yaml").ok();
    format!("lib/palisade-agent/uploads/.blobs/{}", digest.trim_start_matches("sha256:"))
}

/// Runs a script in a service's instance, and returns what it prints.
#[track_caller]
fn inside(site: &Site, service: &str, script: &str) -> String {
    site.home.palisade(&["exec", "--app", "shop", service, "--", "sh", "-c", script]).ok().stdout
}

/// Writes a row to each volume, and backs up everything. That waits for the automatic first backup of new volumes, or
/// takes its place.
fn write_and_back_up(site: &Site, row: &str) {
    for service in SERVICES {
        inside(site, service, &format!("echo {row} >>data/rows"));
    }
    site.run("cluster backups now").ok();
}

/// The paths of the backups in the store: those of the state, and restic's snapshots.
fn backups(site: &Site) -> BTreeSet<String> {
    let found = site.shell("find store -type f -name '*.backup' -o -type f -path '*/snapshots/*'");
    found.stdout.lines().map(str::to_owned).collect()
}

/// Destroys the server, and leaves the store as if that had happened during a second backup: `web` has its new backup,
/// but `db`, the app's manifest and the state do not.
fn lose_the_server_during_a_backup(site: &mut Site) {
    let whole = backups(site);
    write_and_back_up(site, "tuesday");
    site.destroy(1);

    let all = backups(site);
    let (kept, lost): (Vec<_>, Vec<_>) =
        all.difference(&whole).partition(|path| path.contains("/shop_web/"));
    assert!(!kept.is_empty() && lost.iter().any(|path| path.contains("/shop_db/")), "{all:#?}");
    for path in lost {
        fs::remove_file(site.path(path)).unwrap();
    }
}

/// Gives the old cluster more backups of its state than the setting keeps, so that a prune of them would show.
fn add_early_state_backups(site: &Site) {
    let state = backups(site).into_iter().find(|path| path.starts_with("store/_state/")).unwrap();
    let (series, _) = state.rsplit_once('-').unwrap();
    for day in 1..=31 {
        site.home.write(&format!("{series}-202001{day:02}T000000000Z.backup"), "early");
    }
}

fn lose_the_workstation(site: &Site) {
    site.shell("cp contexts.toml teammate.toml; rm -r contexts.toml clusters palisade-default project; rm -rf recovery");
}

fn the_new_cluster_has_backups_of_its_own(site: &Site, old: &BTreeSet<String>) {
    site.run("cluster backups now").ok();
    let all = backups(site);
    let deleted = Vec::from_iter(old.difference(&all));
    assert!(deleted.is_empty(), "REBUILD-3: the old cluster has lost {deleted:?}");

    for directory in ["/_state/", "/shop_db/", "/shop_web/", "/_palisade.app.shop/"] {
        let has_new = all.difference(old).any(|path| path.contains(directory));
        assert!(has_new, "nothing is new in {directory}: {all:#?}");
    }
}

fn a_teammate_follows_the_report(site: &Site, report: &str) {
    let teammate = format!(
        "export PALISADE_CONTEXT_FILE=$PWD/teammate.toml; palisade() {{ {BINARY} \"$@\"; }}"
    );
    let update = report.lines().find(|line| line.contains("palisade context refresh")).unwrap();
    let advice = site.shell(&format!("{teammate}; ! palisade doctor --timeout 1s")).stdout;
    assert!(advice.starts_with("error     servers.down"), "{advice}");
    assert!(report.contains("auth keep --restored") && report.contains("api-token/"), "{report}");
    let refusal = site.shell(&format!("{teammate}; ! {update} 2>&1")).stdout;
    assert!(refusal.contains("is suspended"), "RES-3: {refusal}");
    site.run("auth keep --restored").ok();
    site.shell(&format!("{teammate}; {update}; palisade app show shop"));
}

#[test]
fn the_recovery_file_alone_brings_an_app_back_on_another_server() {
    with_site(|site| {
        let blob = install_and_deploy(site);
        let sent = fs::read(site.path(&format!("10.79.0.1/{blob}"))).unwrap();
        write_and_back_up(site, "monday");
        lose_the_server_during_a_backup(site);
        lose_the_workstation(site);
        add_early_state_backups(site);
        let old = backups(site);

        let rebuild = format!("cluster install --recovery-file {RECOVERY_FILE}");
        let report = site.run(&format!("{rebuild} --old-cluster-is-gone root@10.79.0.2")).ok();
        assert!(report.stdout.contains("web.test -> 10.79.0.2"), "{report:#?}");

        until("the page", || request_page(2).starts_with("HTTP/1.1 200").then_some(()));
        let rows = SERVICES.map(|service| inside(site, service, "cat data/rows"));
        assert_eq!(rows, ["monday\n"; 2], "both volumes must have the last backup that is whole");
        assert_eq!(inside(site, "db", "printenv WORD"), "sesame\n");
        assert_eq!(fs::read(site.path(&format!("10.79.0.2/{blob}"))).unwrap(), sent);
        the_new_cluster_has_backups_of_its_own(site, &old);
        a_teammate_follows_the_report(site, &report.stdout);

        // The new server has inherited the node's name, which was the old one's host name.
        site.on(3, "hostname host-1");
        site.run("cluster install root@10.79.0.2 --node root@10.79.0.3").ok();
        assert_eq!(site.run("node ls -o name").ok().stdout, "node/host-1\nnode/host-1-2\n");
    });
}

#[test]
#[ignore = "installs and rebuilds a second cluster; .ci/nightly runs it"]
fn a_rehearsal_writes_to_no_store_and_serves_nobody_without_its_password() {
    with_site(|site| {
        install_and_deploy(site);
        write_and_back_up(site, "monday");
        // Whatever changes in the store from now on is the work of the rehearsal.
        site.destroy(1);
        lose_the_workstation(site);
        let listing = || site.shell("find store -printf '%p %T@\\n' | sort").stdout;
        let before = listing();

        site.run(&format!("cluster install --recovery-file {RECOVERY_FILE} root@10.79.0.2")).ok();
        // The restores hold their volumes while they wait for instances, and a rehearsal starts no process.
        until("the end of the restores", || {
            let jobs = site.run("job ls -o json").json();
            let open = Vec::from_iter(
                list(&jobs, "")
                    .iter()
                    .filter(|job| job["template"] == "restore" && job["finishedAt"].is_null()),
            );
            for job in &open {
                site.run(&format!("job cancel {}", text(job, "/id")));
            }
            open.is_empty().then_some(())
        });
        let backup = site.run("volume backup shop_db --consistency live");
        assert!(listing() == before, "REBUILD-1: the store has changed: {backup:#?}");
        backup.says(&["is a rehearsal"]);

        let response = until("the route", || {
            Some(request_page(2)).filter(|page| !page.starts_with("HTTP/1.1 404"))
        });
        assert!(response.starts_with("HTTP/1.1 401"), "REBUILD-2: {response}");
    });
}
