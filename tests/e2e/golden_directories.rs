//! Today's binary starts on the directories that a release left: those of a replica and its agent, and that of `dev`.
//!
//! Each `tests/golden/directories-*.tar.gz` also has what its release listed, and the `make.sh` that wrote it all.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, Command, Stdio},
};

use palisade_test_support::{Network, Weight, admit, has_programs};
use serde_json::Value;

use crate::{
    golden_servers::{set_clock, unpacked},
    support::{BINARY, Home, Out, finish, list, number, procs, text, until},
};

/// The fields that a start changes, that describe the machine, or that a release may reword.
const CHANGING: [&str; 13] = [
    "agentVersion",
    "allocations",
    "bytes",
    "capacity",
    "description",
    "facts",
    "fileSystems",
    "lastUsedAt",
    "message",
    "replica",
    "revision",
    "status",
    "used",
];

/// The size of the sweep `render`.
const COPIES: u64 = 100;

/// The unpacked files, in a network and with mounts that only the calling thread has.
struct Directories {
    home: Home,
    /// The 3 of 0.3.0. Volumes came with 0.2.0, apps and routes with 0.3.0, and protections with 0.4.0. From 0.8.0 on,
    /// there are also a sweep, a workspace, a trash and remembered flags.
    minor: u32,
    running: Vec<Child>,
}

impl Directories {
    fn unpack(minor: u32, weight: Weight) -> Option<Self> {
        if !has_programs(&["curl", "ip"]) || (minor >= 8 && !has_programs(&["nft"])) {
            return None;
        }
        let _network = Network::enter_new()?;
        admit(weight);
        let mut home = unpacked(&format!("directories-0.{minor}.0.tar.gz"))?;
        let written_at = fs::read_to_string(home.path().join("written-at")).unwrap();
        set_clock(&mut home, written_at.trim().parse::<i64>().unwrap() + 60)?;
        Some(Self { home, minor, running: Vec::new() })
    }

    #[track_caller]
    fn run(&self, line: &str) -> Out {
        self.home.palisade(&Vec::from_iter(line.split(' ')))
    }

    #[track_caller]
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home.path().join(name)).unwrap()
    }

    fn start(&mut self, line: &str) {
        let path = self.home.path().join("servers.log");
        let log = File::options().create(true).append(true).open(path).unwrap();
        let mut command = self.home.command(&Vec::from_iter(line.split(' ')));
        // The app's site runs `palisade hello`, which the agent looks up in its own PATH.
        let programs = Path::new(BINARY).parent().unwrap().display();
        command.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        command.arg("--stop-with-stdin").stdin(Stdio::piped()).stderr(log);
        self.running.push(command.spawn().unwrap());
    }

    /// Waits until a command in a workload prints this.
    #[track_caller]
    fn until_prints(&self, workload: &str, command: &str, output: &str) {
        until(&format!("{output:?} from `{command}` in {workload}"), || {
            (self.run(&format!("exec {workload} -- {command}")).stdout == output).then_some(())
        });
    }

    /// Each start of these workloads adds a line to a file in their volume.
    fn assert_work_runs(&self) {
        self.until_prints("web", "printenv PASSWORD MODE", "golden\n${c} é\n");
        self.until_prints("web", "cat app.conf", "a = ${b}\n");
        if self.minor >= 2 {
            self.until_prints("store", "cat data/starts", "store\nstore\n");
        }
        if self.minor >= 3 {
            self.until_prints("shop-db", "cat data/starts", "db\ndb\n");
            let routes = self.run("-o json route ls").json();
            let mut curl = Command::new("curl");
            curl.args(["-sk", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
            curl.arg(text(&routes, "/0/url"));
            let status = if self.minor >= 4 { "403" } else { "200" };
            until("the route", || (finish(&mut curl).stdout == status).then_some(()));
        }
        for (kind, phase) in [("node", "ready"), ("instance", "healthy")] {
            until(&format!("each {kind} to be {phase}"), || {
                let all = self.run(&format!("-o json {kind} ls")).json();
                let is_up = |one: &Value| {
                    text(one, "/workload") == "offline" || text(one, "/status/phase") == phase
                };
                list(&all, "").iter().all(is_up).then_some(())
            });
        }
    }

    /// `lists` has a file for each kind of record, with the release's output of `KIND ls`.
    fn assert_records_are_whole(&self, lists: &str) {
        let mut lost = Vec::new();
        for file in fs::read_dir(self.home.path().join(lists)).unwrap() {
            let file = file.unwrap();
            let kind = file.file_name().into_string().unwrap();
            let before: Value = serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap();
            let now = self.run(&format!("-o json {kind} ls")).json();
            lost.extend(differences(&before, &now, &kind));
        }
        assert!(lost.is_empty(), "{lost:#?}\n{}", self.run("job ls").stdout);
    }

    /// The id of this pipeline's job.
    fn job(&self, pipeline: &str) -> String {
        let jobs = self.run("-o json job ls").json();
        let job = list(&jobs, "").iter().find(|job| job["subject"] == pipeline).unwrap();
        text(job, "/id").to_owned()
    }

    /// The sorted indexes of the copies of `render` that have ended. Each adds its own to the file `ran`.
    fn ended_copies(&self, tasks: &str) -> Vec<u64> {
        let ran = self.read(&format!("{tasks}/ran"));
        let mut indexes = Vec::from_iter(ran.lines().map(|line| line.parse::<u64>().unwrap()));
        indexes.sort_unstable();
        indexes
    }

    fn assert_jobs_succeed(&self, render: &str, etl: &str) {
        self.run(&format!("job watch {render}")).ok();
        let sweep = self.run(&format!("-o json job show {render}")).json();
        assert_eq!(number(&sweep, "/sweeps/0/copies/done"), COPIES, "{sweep}");

        self.run(&format!("job watch {etl}")).ok();
        let log = self.run(&format!("job logs {etl} load")).ok();
        assert_eq!(log.stdout, "extracted\n42\n", "the first step's file and output");
    }

    /// The tasks wait for the file `resume` in the directory `tasks`.
    fn assert_pipelines_continue(&self, tasks: &str) {
        let ended = self.ended_copies(tasks);
        assert!((30..40).contains(&ended.len()), "the sweep is under way: {ended:?}");
        self.home.write(&format!("{tasks}/resume"), "");

        let render = self.job("render");
        self.assert_jobs_succeed(&render, &self.job("etl"));
        assert_eq!(self.ended_copies(tasks), Vec::from_iter(0..COPIES), "each copy runs once");
        // The first had a stored result, the second was in the runner's journal, and the third waited.
        for index in [0, 29, 99] {
            let log = self.run(&format!("job logs {render} frame.{index}")).ok();
            assert_eq!(log.stdout, format!("frame {index}\n"));
        }
    }

    /// Without any one of the flags, the app would change.
    fn assert_flags_are_remembered(&self) {
        let mut up = self.home.command(&["up"]);
        let up = finish(up.current_dir(self.home.path().join("notes"))).ok();
        assert_eq!(up.stdout, "app/notes unchanged, version 1\n");
        up.says(&["-f compose.yaml -f compose.prod.yaml --env-file prod.env --profile mail"]);
    }

    fn deleted_snapshot(&self) -> Value {
        self.run("-o json app snapshots shop --deleted").json()["trash"][0].take()
    }

    fn assert_trash_is_whole(&self) {
        self.run("volume undelete deleted-1.data").ok();
        self.run("volume cp deleted-1.data:/starts undeleted").ok();
        assert_eq!(self.read("undeleted"), "deleted\n");

        self.until_prints("shop-db", "cat data/content", "newest\n");
        let snapshot = self.deleted_snapshot();
        self.run(&format!("app restore shop --to {} --yes", text(&snapshot, "/id"))).ok();
        self.until_prints("shop-db", "cat data/content", "snapshot\n");
    }

    /// `name` is `cluster` or `dev`.
    fn check(&self, name: &str) {
        self.assert_work_runs();
        self.assert_records_are_whole(&format!("{name}-lists"));
        self.run("audit verify").ok();
        if self.minor >= 2 {
            self.run("volume cp detached-1.data:/starts copied").ok();
            assert_eq!(self.read("copied"), "detached\n");
        }
        if self.minor >= 8 {
            self.assert_pipelines_continue(&format!("{name}-tasks"));
            self.assert_flags_are_remembered();
            self.assert_trash_is_whole();
        }
        assert_eq!(self.run("-o json cluster upgrade").json()["done"], true);

        self.run("workload scale web 2").ok();
        self.until_prints("web-2", "printenv PASSWORD", "golden\n");
    }
}

impl Drop for Directories {
    fn drop(&mut self) {
        let home = self.home.path();
        if std::thread::panicking() {
            let script = "tail -n 40 servers.log dev/logs/*";
            eprintln!(
                "{}",
                finish(Command::new("sh").args(["-c", script]).current_dir(home)).stdout
            );
        }
        procs::kill_all(home);
        for child in &mut self.running {
            child.wait().unwrap();
        }
    }
}

/// What `now` lacks or has changed. It may have more fields, and more items in any order.
fn differences(before: &Value, now: &Value, at: &str) -> Vec<String> {
    match (before, now) {
        (Value::Object(fields), _) => fields
            .iter()
            .filter(|(name, _)| !CHANGING.contains(&name.as_str()))
            .flat_map(|(name, value)| differences(value, &now[name], &format!("{at}/{name}")))
            .collect(),
        (Value::Array(items), Value::Array(others)) => items
            .iter()
            .flat_map(|item| {
                let each = others.iter().map(|other| differences(item, other, at));
                each.min_by_key(Vec::len).unwrap_or_else(|| vec![format!("{at} lost {item}")])
            })
            .collect(),
        _ if before == now => vec![],
        _ => vec![format!("{at} was {before}, and is {now}")],
    }
}

fn start_replica_and_agent(minor: u32) {
    let Some(mut files) = Directories::unpack(minor, Weight::Machine) else { return };
    files.start("serve --dir cluster/replica-1");
    files.start("agent run --data-dir n1");
    files.check("cluster");
}

fn start_dev(minor: u32) {
    let Some(files) = Directories::unpack(minor, Weight::Cluster) else { return };
    files.run("dev --detach --dir dev").ok();
    files.run("context use dev").ok();
    files.check("dev");
    files.run("dev stop --dir dev").ok();
}

/// The archive's `cluster.backup` is from the moment at which its replica stopped.
#[test]
fn a_backup_of_0_8_keeps_its_sweep_workspace_trash_and_flags() {
    if !has_programs(&["restic"]) {
        return;
    }
    let Some(mut files) = Directories::unpack(8, Weight::Machine) else { return };
    let key = "--key cluster/replica-1/pki/backup.key";
    let target = "--dir restored --as test --replace-context --replica 1=127.0.0.1:7001,7002";
    files.run(&format!("cluster restore cluster.backup {key} {target}")).ok();
    files.start("serve --dir restored/replica-1");
    files.start("agent run --data-dir n1");
    files.assert_work_runs();
    files.assert_flags_are_remembered();

    // A restore cancels unfinished pipelines. Their reruns continue from what the backup has.
    let cancelled = ["render", "etl"].map(|pipeline| files.job(pipeline));
    for job in &cancelled {
        until("a cancelled job", || {
            let job = files.run(&format!("-o json job show {job}")).json();
            (job["state"] == "cancelled" && job["finishedAt"].is_string()).then_some(())
        });
    }
    files.home.write("cluster-tasks/resume", "");
    let [render, etl] = cancelled.map(|job| files.run(&format!("-o name job rerun {job}")).ok());
    files.assert_jobs_succeed(render.stdout.trim(), etl.stdout.trim());
    let ended = files.ended_copies("cluster-tasks");
    assert_eq!(ended[..20], Vec::from_iter(0..20), "no copy with a stored result runs again");

    let snapshot = files.deleted_snapshot();
    let backup = text(&snapshot, "/volumes/0/backup");
    files.run(&format!("volume restore shop-db-1.data --backup {backup}")).ok();
    let volumes = files.run("-o json volume ls").json();
    let mut names = list(&volumes, "").iter().map(|volume| text(volume, "/name"));
    let restored = names.find(|name| name.contains("~restored-")).unwrap();
    files.run(&format!("volume cp {restored}:/content from-backup")).ok();
    assert_eq!(files.read("from-backup"), "snapshot\n");
    files.assert_trash_is_whole();
}

macro_rules! releases {
    ($($name:ident: $minor:literal),*) => {$(
        mod $name {
            #[test]
            fn a_replica_and_its_agent_keep_their_records_and_run_their_work() {
                super::start_replica_and_agent($minor);
            }

            #[test]
            fn dev_keeps_its_records_and_runs_its_work() {
                super::start_dev($minor);
            }
        }
    )*};
}

releases!(
    release_0_1: 1, release_0_2: 2, release_0_3: 3, release_0_4: 4, release_0_7: 7, release_0_8: 8
);
