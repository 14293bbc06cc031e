//! The same short tasks on two nodes of Palisade and of Nomad, through their CLIs. Times are in milliseconds.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::rig::{Binary, words};
use serde_json::{Value, json};

use super::{nomad::Nomad, palisade::Palisade};
use crate::median;

const NODES: u16 = 2;
const REQUEST_MIB: u32 = 16;
const PROGRAM: &str = "/bin/true";
const RUNS: usize = 21;
const LIMIT: Duration = Duration::from_secs(300);

fn ms(clock: &Clock) -> f64 {
    clock.elapsed().as_secs_f64() * 1000.0
}

/// The median time of `palisade run`, and the time of a job of so many tasks.
pub(crate) async fn palisade(binary: &Binary, dir: &Path, tasks: usize) -> Result<(f64, f64)> {
    let cluster = Palisade::start(binary, dir, NODES.into(), REQUEST_MIB).await?;
    let mut times = Vec::new();
    for _ in 0..RUNS {
        let clock = Clock::start();
        cluster.cli(&words(&[&"run", &"--", &PROGRAM])).await?;
        times.push(ms(&clock));
    }
    let resources = json!({"cpumem": {"memory-request": format!("{REQUEST_MIB}MiB")}});
    let step = json!({"name": "task", "count": tasks, "task": {"command": [PROGRAM]}, "resources": resources});
    let file = dir.join("pipeline.json");
    std::fs::write(&file, json!({"name": "bench", "steps": [step]}).to_string())?;
    let clock = Clock::start();
    cluster.cli(&words(&[&"job", &"run", &"-f", &file])).await?;
    Ok((median(&times), ms(&clock)))
}

/// The time of a batch job of so many tasks.
pub(crate) async fn nomad(program: &Path, dir: &Path, tasks: usize) -> Result<f64> {
    let cluster = Nomad::start(program, dir, NODES, REQUEST_MIB).await?;
    let task = json!({
        "Name": "task",
        "Driver": "raw_exec",
        "Config": {"command": PROGRAM},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        "Resources": {"CPU": 10, "MemoryMB": REQUEST_MIB},
    });
    let group =
        json!({"Name": "group", "Count": tasks, "EphemeralDisk": {"SizeMB": 11}, "Tasks": [task]});
    let job = json!({"Job": {"ID": "bench", "Type": "batch", "Datacenters": ["*"], "TaskGroups": [group]}});
    std::fs::write(dir.join("job.json"), job.to_string())?;
    let clock = Clock::start();
    cluster.cli(&["job", "run", "-detach", "-json", "job.json"]).await?;
    loop {
        let summary = cluster.cli(&["operator", "api", "/v1/job/bench/summary"]).await?;
        let summary: Value =
            serde_json::from_str(&summary).context("Nomad's summary is not JSON")?;
        if summary["Summary"]["group"]["Complete"] == tasks {
            return Ok(ms(&clock));
        }
        ensure!(clock.elapsed() < LIMIT, "Nomad's tasks do not complete: {summary}");
        clock::sleep_ms(250).await;
    }
}
