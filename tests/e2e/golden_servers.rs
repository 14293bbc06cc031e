//! The files of a whole cluster of release 0.5.0 open with all their data.
//!
//! `tests/golden/servers-0.5.0.tar.gz` has a replica, the agents `n1` and `n2` without their processes' files, a context,
//! the backup store `/mnt/store` and its recovery file. The locked app `shop` has the services `db`, with fail-over from
//! `n1` to `n2`, and `web`, with a plain volume. Their file `content` says "newest", and "backed up" in the store.
//! The volume `old-1.data` is in the trash.

use std::{
    fs::{self, File},
    process::{Child, Command, Stdio},
    time::UNIX_EPOCH,
};

use palisade_agent::driver::content::unmount_volumes;
use palisade_test_engine::{Weight, admit, which};
use rustix::thread::UnshareFlags;

use crate::{
    golden::golden,
    support::{Home, Out, clock, finish, lacks_tool, procs, skipped, text, until},
};

/// A few minutes after the files were written, in Unix seconds. Their certificates and their trash have not expired then.
const STARTED_AT: i64 = 1_798_866_000;
const NODES: [&str; 2] = ["n1", "n2"];

/// The unpacked files, in a network and with mounts that only the calling thread has.
struct Servers {
    home: Home,
    running: Vec<Child>,
}

impl Servers {
    fn unpack() -> Option<Self> {
        let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
        let environment = clock::shifted(&format!("{:+}", STARTED_AT - now))?;

        let has_tools = ["btrfs", "restic", "ip"].iter().all(|tool| which(tool).is_some());
        let namespaces = UnshareFlags::NEWNET | UnshareFlags::NEWNS | UnshareFlags::FS;
        #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
        if !has_tools || rustix::thread::unshare(namespaces).is_err() {
            lacks_tool("root, btrfs-progs, restic and iproute2");
            skipped("it needs root, btrfs-progs, restic and iproute2");
            return None;
        }
        admit(Weight::Machine);

        let mut home = Home::new();
        home.environment.extend(environment);
        let script =
            "mount --make-rslave /; mount --bind . /mnt; ip link set lo up; tar -xzf \"$0\"";
        let archive = golden("servers-0.5.0.tar.gz");
        finish(Command::new("sh").args(["-ec", script]).arg(archive).current_dir(home.path())).ok();
        Some(Self { home, running: Vec::new() })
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

    /// The output of a command in a workload, once that runs.
    #[track_caller]
    fn exec(&self, workload: &str, command: &str) -> String {
        until("a running instance", || {
            let out = self.run(&format!("exec {workload} -- {command}"));
            (out.code == 0).then_some(out.stdout)
        })
    }

    #[track_caller]
    fn assert_app_has(&self, content: &str) {
        assert_eq!(self.exec("shop-db", "cat data/content"), content);
        assert_eq!(self.exec("shop-web", "cat data/content"), content);
        assert_eq!(self.exec("shop-db", "printenv PASSWORD"), "golden\n");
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
            unmount_volumes(&home.join(node)).unwrap();
        }
    }
}

#[test]
fn the_servers_keep_their_volumes_standby_and_trash() {
    let Some(mut servers) = Servers::unpack() else { return };
    servers.start_replica("cluster");
    servers.start_agents();
    servers.assert_app_has("newest");
    assert_eq!(text(&servers.run("-o json app show shop").json(), "/lock/message"), "golden");

    servers.run("volume undelete old-1.data").ok();
    servers.run("volume cp old-1.data: old").ok();
    assert_eq!(fs::read_to_string(servers.home.path().join("old/content")).unwrap(), "deleted");

    let volume = || servers.run("-o json volume show shop_rows").json();
    until("a ready standby", || (volume()["standby"]["ready"] == true).then_some(()));
    servers.run("volume promote shop_rows").ok();
    assert_eq!(text(&volume(), "/nodeName"), "n2");
    servers.assert_app_has("newest");
}

#[test]
fn the_recovery_file_and_the_store_bring_the_app_back() {
    let Some(mut servers) = Servers::unpack() else { return };
    for lost in ["cluster", "n1", "n2"] {
        fs::remove_dir_all(servers.home.path().join(lost)).unwrap();
    }
    fs::remove_file(servers.home.context_file()).unwrap();

    let restore = "cluster restore --recovery-file palisade-recovery.json --dir restored --as test";
    servers.run(&format!("{restore} --replica 1=127.0.0.1:7001,7002")).ok();
    servers.start_replica("restored");
    for node in NODES {
        servers.run(&format!("node readmit {node}")).ok();
        let printed = servers.run(&format!("token create --out {node}.token")).ok().stdout;
        let join = printed.trim_start_matches("palisade ");
        servers.run(&format!("{join} --data-dir {node} --name {node}")).ok();
    }
    servers.start_agents();

    servers.run("app restore shop").ends(4).says(&["is locked"]);
    servers.run("app unlock shop").ok();
    servers.run("workload stop shop-web").ok();
    servers.run("app restore shop").ok().says(&["the newest backups", "web: not started"]);
    servers.run("workload start shop-web").ok();
    servers.assert_app_has("backed up");
}
