//! The files of a whole cluster of an earlier release open with all their data.
//!
//! Each `tests/golden/servers-*.tar.gz` has a replica, the agents `n1` and `n2` without their processes' files, a context,
//! the backup store `/mnt/store` and its recovery file. `docs/internals/formats.md` lists their data.
//!
//! Only one test of each archive may start its agents with their files. A kernel can take two copies of a pool for
//! one btrfs file system.

use std::{
    fs::{self, File},
    process::{Child, Command, Stdio},
    time::UNIX_EPOCH,
};

use palisade_agent::driver::content::unmount_volumes;
use palisade_test_engine::{Engine, Kind};
use palisade_test_support::{Need, Network, Weight, admit, has_programs, skip};
use rustix::thread::UnshareFlags;

use crate::{
    golden::golden,
    support::{Home, Out, clock, finish, list, procs, text, until},
};

const NODES: [&str; 2] = ["n1", "n2"];
/// The addresses that the archives' agents and contexts know.
const REPLICA: &str = "--replica 1=127.0.0.1:7001,7002";
const RECOVERY_FILE: &str = "--recovery-file palisade-recovery.json";

struct Archive {
    file: &'static str,
    /// A few minutes after the files were written, in Unix seconds. No certificate, trash or snapshot has expired then.
    started_at: i64,
    /// What each of [`NODES`] needs to join again.
    join_flags: [&'static str; 2],
    /// Whether it has an image in `registry`, and the volumes of Docker in `engine`.
    has_containers: bool,
    /// The apps that have backups in the store.
    apps: &'static [&'static str],
}

const RELEASE_0_5: Archive = Archive {
    file: "servers-0.5.0.tar.gz",
    started_at: 1_798_866_000,
    join_flags: ["", ""],
    has_containers: false,
    apps: &["shop"],
};
const RELEASE_0_6: Archive = Archive {
    file: "servers-0.6.0.tar.gz",
    started_at: 1_799_025_240,
    join_flags: ["--allow-host-path /usr", "--failover-port 7422 --dns off"],
    has_containers: true,
    apps: &["shop", "ledger"],
};
const RELEASE_0_7: Archive = Archive {
    file: "servers-0.7.0.tar.gz",
    started_at: 1_799_162_220,
    apps: &["shop", "ledger", "wiki"],
    ..RELEASE_0_6
};

/// Gives the engine in the directory `$0` the archive's image and volumes. The agent links to `/mnt/engine/volumes`.
const FILL_ENGINE: &str = r#"
cp -a registry "$0"
for volume in $(ls engine/volumes); do
    docker -H "unix://$0/socket" volume create "$volume"
    cp -a "engine/volumes/$volume/_data" "$0/data/volumes/$volume"
done
rm -r engine/volumes
ln -s "$0/data/volumes" engine/volumes
"#;

/// A home with the files of an archive. It is also at `/mnt`, for the calling thread only.
///
/// An engine that this thread starts afterwards sees the agents' mounts, as it must for pools and subpaths. The machine does not.
pub fn unpacked(archive: &str) -> Option<Home> {
    #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
    if rustix::thread::unshare(UnshareFlags::NEWNS | UnshareFlags::FS).is_err() {
        skip(Need::Root);
        return None;
    }
    let home = Home::new();
    let script =
        "mount --make-rslave /; mount --bind . /mnt; mount --make-rshared /; tar -xzf \"$0\"";
    let file = golden(archive);
    finish(Command::new("sh").args(["-ec", script]).arg(file).current_dir(home.path())).ok();
    Some(home)
}

/// Moves the clock of the home's commands, so that it now shows these Unix seconds.
pub fn set_clock(home: &mut Home, seconds: i64) -> Option<()> {
    let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    home.environment.extend(clock::shifted(&format!("{:+}", seconds - now))?);
    Some(())
}

/// The unpacked files, in a network and with mounts that only the calling thread has.
struct Servers {
    /// It is dropped before the home, because its containers mount directories there.
    engine: Option<Engine>,
    home: Home,
    archive: Archive,
    running: Vec<Child>,
}

impl Servers {
    fn unpack(archive: Archive) -> Option<Self> {
        if !has_programs(&["btrfs", "restic", "ip"]) {
            return None;
        }
        let _network = Network::enter_new()?;
        admit(if archive.has_containers { Weight::Cluster } else { Weight::Machine });

        let mut home = unpacked(archive.file)?;
        // The engine is not shared, because the archive's ports and node ids are fixed.
        let engine = archive.has_containers.then(|| Engine::try_new(Kind::Docker));
        let engine = engine.transpose().map_err(skip).ok()?;
        set_clock(&mut home, archive.started_at)?;
        if let Some(engine) = &engine {
            engine.enter();
            home.engine = engine.socket();
            let mut shell = Command::new("sh");
            shell.args(["-ec", FILL_ENGINE]).arg(home.engine.parent().unwrap());
            finish(shell.current_dir(home.path())).ok();
        }
        Some(Self { engine, home, archive, running: Vec::new() })
    }

    #[track_caller]
    fn run(&self, line: &str) -> Out {
        self.home.palisade(&Vec::from_iter(line.split_whitespace()))
    }

    fn start(&mut self, line: &str) {
        let path = self.home.path().join("servers.log");
        let log = File::options().create(true).append(true).open(path).unwrap();
        let mut command = self.home.command(&Vec::from_iter(line.split(' ')));
        command.arg("--stop-with-stdin").stdin(Stdio::piped()).stderr(log);
        self.running.push(command.spawn().unwrap());
    }

    fn start_replica(&mut self, dir: &str) {
        self.start(&format!("serve --dir {dir}/replica-1"));
        until("a ready replica", || (self.run("node ls").code == 0).then_some(()));
    }

    fn start_agents(&mut self) {
        for node in NODES {
            self.start(&format!("agent run --data-dir {node}"));
        }
        until("connected nodes", || (self.run("node ping n1 n2").code == 0).then_some(()));
    }

    /// Leaves no data but the store and the recovery file.
    fn lose_machines(&self) {
        for lost in ["cluster", "n1", "n2"] {
            fs::remove_dir_all(self.home.path().join(lost)).unwrap();
        }
        fs::remove_file(self.home.context_file()).unwrap();
        if let Some(engine) = &self.engine {
            for volume in engine.run(&["volume", "ls", "--quiet"]).lines() {
                engine.run(&["volume", "rm", volume]);
            }
        }
    }

    fn join_empty_agents(&mut self) {
        for (node, flags) in NODES.into_iter().zip(self.archive.join_flags) {
            let printed = self.run(&format!("token create --out {node}.token")).ok().stdout;
            let join = printed.trim_start_matches("palisade ");
            self.run(&format!("{join} --data-dir {node} --name {node} {flags}")).ok();
        }
        self.start_agents();
    }

    /// Loses all machines, and restores the cluster's state from the store. Its volumes are then missing.
    fn rebuild(&mut self) {
        self.lose_machines();
        self.run(&format!("cluster restore {RECOVERY_FILE} --dir restored --as test {REPLICA}"))
            .ok();
        self.start_replica("restored");
        for node in NODES {
            self.run(&format!("node readmit {node}")).ok();
        }
        self.join_empty_agents();
    }

    /// The output of a command in a workload, once that runs.
    #[track_caller]
    fn exec(&self, workload: &str, command: &str) -> String {
        until("a running instance", || {
            let out = self.run(&format!("exec {workload} -- {command}"));
            (out.code == 0).then_some(out.stdout)
        })
    }

    /// Switches a volume with fail-over to its standby on `n2`.
    fn promote(&self, name: &str) {
        let volume = || self.run(&format!("-o json volume show {name}")).json();
        until("a ready standby", || (volume()["standby"]["ready"] == true).then_some(()));
        self.run(&format!("volume promote {name}")).ok();
        assert_eq!(text(&volume(), "/nodeName"), "n2");
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        let home = self.home.path();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(home.join("servers.log")).unwrap_or_default());
        }
        procs::kill_all(home);
        for child in &mut self.running {
            child.wait().unwrap();
        }
        for node in NODES {
            let subpaths = fs::read_dir(home.join(node).join("drivers/docker/subpaths"));
            for holder in subpaths.into_iter().flatten() {
                finish(Command::new("umount").arg("--lazy").arg(holder.unwrap().path()));
            }
            unmount_volumes(&home.join(node)).unwrap();
        }
    }
}

mod release_0_5 {
    use super::*;

    #[track_caller]
    fn assert_shop_has(servers: &Servers, content: &str) {
        assert_eq!(servers.exec("shop-db", "cat data/content"), content);
        assert_eq!(servers.exec("shop-web", "cat data/content"), content);
        assert_eq!(servers.exec("shop-db", "printenv PASSWORD"), "golden\n");
    }

    #[test]
    fn the_servers_keep_their_volumes_standby_and_trash() {
        let Some(mut servers) = Servers::unpack(RELEASE_0_5) else { return };
        servers.start_replica("cluster");
        servers.start_agents();
        assert_shop_has(&servers, "newest");
        assert_eq!(text(&servers.run("-o json app show shop").json(), "/lock/message"), "golden");

        servers.run("volume undelete old-1.data").ok();
        servers.run("volume cp old-1.data: old").ok();
        assert_eq!(fs::read_to_string(servers.home.path().join("old/content")).unwrap(), "deleted");

        servers.promote("shop_rows");
        assert_shop_has(&servers, "newest");
    }

    #[test]
    fn the_recovery_file_and_the_store_bring_the_app_back() {
        let Some(mut servers) = Servers::unpack(RELEASE_0_5) else { return };
        servers.rebuild();

        servers.run("app restore shop").ends(4).says(&["is locked"]);
        servers.run("app unlock shop").ok();
        servers.run("workload stop shop-web").ok();
        servers.run("app restore shop").ok().says(&["the newest backups", "web: not started"]);
        servers.run("workload start shop-web").ok();
        assert_shop_has(&servers, "backed up");
    }
}

/// Each file `content` names the moment at which it was written, its service and its directory.
mod from_release_0_6 {
    use super::*;

    /// Checks `shop` or its clone. The variable `PASSWORD` names the moment too.
    #[track_caller]
    fn assert_shop_has(servers: &Servers, app: &str, moment: &str) {
        let db = |command: &str| servers.exec(&format!("{app}-db"), command);
        assert_eq!(db("cat /data/content"), format!("{moment} db /data\n"));
        assert_eq!(db("cat /kept/content"), format!("{moment} db /kept\n"));
        assert_eq!(db("printenv PASSWORD REGION"), format!("{moment}\nnorth\n"));
        assert_eq!(db("cat /run/secrets/key /pages/index"), "secret file\nsent file\n");
        assert_eq!(db("stat -c %u:%g:%a /data/owned"), "1234:5678:640\n");
        assert_eq!(db("readlink /data/link"), "content\n");

        let queued = servers.exec(&format!("{app}-queue"), "cat /kept/content");
        assert_eq!(queued, format!("{moment} queue /kept\n"));
    }

    #[track_caller]
    fn assert_ledger_has(servers: &Servers, moment: &str) {
        assert_eq!(servers.exec("ledger-db", "cat data/content"), format!("{moment} db data\n"));
    }

    /// The id of the snapshot with this message.
    fn snapshot(servers: &Servers, app: &str, message: &str) -> String {
        let listed = servers.run(&format!("-o json app snapshots {app}")).json();
        let found = list(&listed, "/snapshots").iter().find(|one| text(one, "/message") == message);
        text(found.unwrap(), "/id").to_owned()
    }

    /// The file `content` of a volume, or of `VOLUME@SNAPSHOT`.
    fn content(servers: &Servers, volume: &str) -> String {
        servers.run(&format!("volume cp {volume}:/content copied")).ok();
        let path = servers.home.path().join("copied");
        let content = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        content
    }

    /// `wiki` has instant snapshots, and `web` mounts a subpath of the volume of `db`.
    #[track_caller]
    fn assert_wiki_has(servers: &Servers, moment: &str) {
        let db = |command: &str| servers.exec("wiki-db", command);
        let public = format!("{moment} web /public\nsent file\n");
        assert_eq!(db("cat /data/content"), format!("{moment} db /data\n"));
        assert_eq!(db("cat /data/public/content /data/public/index"), public);
        assert_eq!(servers.exec("wiki-web", "cat /public/content /public/index"), public);
        assert_eq!(db("printenv DATABASE_URL"), format!("postgres://wiki:{moment}@db\n"));
    }

    #[track_caller]
    fn assert_apps_have(servers: &Servers, moment: &str) {
        assert_shop_has(servers, "shop", moment);
        assert_ledger_has(servers, moment);
        if servers.archive.apps.contains(&"wiki") {
            assert_wiki_has(servers, moment);
        }
    }

    /// `old_copies` has the suffixes of the copies that a restore of `shop` has left.
    fn start_and_check(archive: Archive, old_copies: [&str; 2]) -> Option<Servers> {
        let mut servers = Servers::unpack(archive)?;
        servers.start_replica("cluster");
        servers.start_agents();
        assert_apps_have(&servers, "newest");

        let [rows, kept] = old_copies;
        assert_eq!(content(&servers, &format!("shop_rows~{rows}")), "replaced db /data\n");
        let kept = format!("shop-db-1.VOLUME-kept~{kept}");
        assert_eq!(content(&servers, &kept), "replaced db /kept\n");
        let first = snapshot(&servers, "shop", "first");
        assert_eq!(content(&servers, &format!("shop_rows@{first}")), "first db /data\n");

        servers.promote("ledger_rows");
        assert_ledger_has(&servers, "newest");

        for app in servers.archive.apps {
            let id = snapshot(&servers, app, "golden");
            servers.run(&format!("app restore {app} --to {id} --yes")).ok();
        }
        assert_apps_have(&servers, "snapshot");

        assert_shop_has(&servers, "staging", "clone");
        assert_eq!(text(&servers.run("-o json app show staging").json(), "/copyOf"), "shop");
        Some(servers)
    }

    fn restore_in_another_cluster(archive: Archive) {
        let Some(mut servers) = Servers::unpack(archive) else { return };
        servers.lose_machines();
        servers.run(&format!("init --no-network --dir other --as test {REPLICA}")).ok();
        servers.start_replica("other");
        servers.join_empty_agents();

        for app in servers.archive.apps {
            servers.run(&format!("app restore {app} {RECOVERY_FILE}")).ok();
        }
        assert_apps_have(&servers, "backup");
    }

    fn rebuild_and_restore(archive: Archive) {
        let Some(mut servers) = Servers::unpack(archive) else { return };
        servers.rebuild();

        for app in servers.archive.apps {
            servers.run(&format!("app restore {app}")).ok();
        }
        assert_apps_have(&servers, "backup");
    }

    #[test]
    fn the_servers_of_0_6_keep_their_volumes_old_copies_clone_and_snapshots() {
        start_and_check(RELEASE_0_6, ["old-1znsx0", "old-07e886"]);
    }

    #[test]
    fn the_servers_of_0_7_also_keep_their_instant_pool_subpath_and_references() {
        let Some(servers) = start_and_check(RELEASE_0_7, ["old-r4wj1b", "old-3e20e3"]) else {
            return;
        };
        assert_eq!(servers.exec("wiki-db", "stat -fc %T /data"), "btrfs\n");
        servers.run("env set --app wiki PASSWORD=later").ok();
        assert_eq!(servers.exec("wiki-db", "printenv DATABASE_URL"), "postgres://wiki:later@db\n");
    }

    #[test]
    fn the_manifests_of_0_6_bring_the_apps_to_another_cluster() {
        restore_in_another_cluster(RELEASE_0_6);
    }

    #[test]
    fn the_manifests_of_0_7_bring_the_apps_to_another_cluster() {
        restore_in_another_cluster(RELEASE_0_7);
    }

    #[test]
    fn the_recovery_file_and_the_store_of_0_6_bring_the_apps_back() {
        rebuild_and_restore(RELEASE_0_6);
    }

    #[test]
    fn the_recovery_file_and_the_store_of_0_7_bring_the_apps_back() {
        rebuild_and_restore(RELEASE_0_7);
    }
}
