//! `palisade-chaos sweeps`: a machine loses its power, and all that it has not synced, under a sweep with a workspace.

use std::{collections::BTreeSet, fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::{
    cli::USAGE,
    clock::Clock,
    history::{Ending, History},
};
use serde_json::{Value, json};

use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    failover::say,
    ingress::{
        judge::{Check, Findings, STEPS},
        scenario::until,
    },
    machines::{Layout, Machines},
    report::{Report, Scope},
    rig::{Binary, Folder, node_name},
};

const DURABLE: Check =
    ("durable", "after a power cut, a task that is done has its files and its own log");

/// The machine that runs the tasks. The other has the replica, which remembers what was reported.
const WORKER: usize = 1;
/// The copies of each round. A node syncs a small workspace file by file, and a large one as a whole.
const COUNTS: [u64; 2] = [600, 2400];

/// Flags of `sweeps`.
#[derive(Debug, clap::Args)]
pub struct Sweeps {
    /// How many sweeps to run, each with one power cut
    #[arg(long, value_name = "N", default_value_t = 2)]
    cuts: usize,
    /// Directory for report.html, report.json and history.json; checked before the run starts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Keep the directory with the logs and disks. It is always kept if the run does not pass, and never after Ctrl-C
    #[arg(long)]
    keep: bool,
}

/// A single task and a sweep write to the workspace, and a last task prints all that is there.
fn pipeline(count: u64) -> Value {
    let step = |name: &str, after: &[&str], task: Value| {
        json!({
            "name": name, "after": after, "workspace": "work", "task": task, "retries": 1,
            "placement": { "includes": [node_name(WORKER)] },
        })
    };
    let shell = |script: &str| json!({ "command": ["sh", "-c", script] });
    let mut copies = step(
        "copy",
        &["first"],
        shell("sleep .01; echo $PALISADE_TASK_INDEX | tee work/$PALISADE_TASK_INDEX"),
    );
    copies["count"] = count.into();
    let first = step("first", &[], shell("echo first | tee work/first"));
    json!({ "name": "rows", "steps": [first, copies, step("last", &["copy"], shell("cat work/*"))] })
}

/// Runs a sweep, and cuts the power when over half of it is done. Returns its job once that has succeeded.
async fn interrupted_job(machines: &mut Machines<'_>, count: u64) -> Result<String> {
    fs::write(machines.dir().join("rows.json"), pipeline(count).to_string())?;
    let job =
        machines.run("palisade job submit --no-wait -f rows.json -o name").await?.trim().to_owned();
    let done = until(async || {
        let record: Value = machines.shell.json(&format!("job show {job} first")).await?;
        let done =
            record["sweeps"][0]["copies"]["done"].as_u64().context("the job has no sweep")?;
        ensure!(done > count / 2, "only {done} copies are done");
        Ok(done)
    });
    ensure!(done.await? < count, "the sweep has ended before the cut");

    machines.cut_power(WORKER).await?;
    machines.switch_on(WORKER).await?;
    machines.run(&format!("palisade job watch {job}")).await?;
    Ok(job)
}

async fn check(machines: &Machines<'_>, job: &str, count: u64) -> Result<()> {
    let logs = async |step: &str| machines.run(&format!("palisade job logs {job} {step}")).await;
    ensure!(logs("first").await?.trim() == "first", "the first task has lost its log");

    let rows = logs("last").await?;
    let rows = BTreeSet::from_iter(rows.lines());
    ensure!(rows.contains("first"), "the first task has lost its file");
    let lost = (0..count).filter(|index| !rows.contains(index.to_string().as_str())).count();
    ensure!(lost == 0, "{lost} of {count} copies have lost their files");

    // A copy that the cut has interrupted may print its index twice, or have an attempt without output.
    let (printed, mut own) = (logs("copy").await?, BTreeSet::new());
    let mut index = "";
    for line in printed.lines() {
        match line.strip_prefix("==> copy.") {
            Some(title) => index = title.split([',', ' ']).next().unwrap_or_default(),
            None => {
                ensure!(line == index, "copy {index} has the log `{line}`");
                own.insert(index);
            }
        }
    }
    ensure!(own.len() as u64 == count, "only {} of {count} copies have a log", own.len());
    Ok(())
}

impl Sweeps {
    /// Runs the scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        block_on_isolated(async {
            let drive = async |folder: &Folder| Box::pin(self.drive(folder)).await;
            let (report, history) = Folder::report(self.keep, drive).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }

    /// An error means that the scenario could not be set up.
    async fn drive(&self, folder: &Folder) -> Result<(Report, History)> {
        let (binary, clock) = (Binary::find(self.bin.as_deref())?, Clock::start());
        let layout = Layout { machines: 2, replicas: 1, loses_unsynced_data: true };
        let mut machines = Box::pin(Machines::start(&binary, folder, layout)).await?;

        let mut findings = Findings::default();
        for (turn, count) in COUNTS.into_iter().cycle().take(self.cuts).enumerate() {
            let subject = format!("cut {}, under {count} copies", turn + 1);
            say(clock, &subject);
            match Box::pin(interrupted_job(&mut machines, count)).await {
                Ok(job) => findings.record(DURABLE, &subject, check(&machines, &job, count).await),
                Err(error) => {
                    findings.record(STEPS, &subject, Err(error));
                    break;
                }
            }
        }
        machines.stop().await?;

        let history = History { ending: Some(Ending::default()), ..History::default() };
        let mut checks = findings.into_checks(&history);
        checks.retain(|check| check.id != "exits");
        let replay = format!("palisade-chaos sweeps --cuts {}", self.cuts);
        let scope =
            Scope { product: binary.version().await?, seed: 0, replay, checks, incomplete: vec![] };
        Ok((Report::of(scope, &history, vec![]), history))
    }
}
