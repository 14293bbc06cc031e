//! `bench jobs`: the job engine on three real replicas with simulated agents, and batch tasks on real agents.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    block_on, block_on_isolated,
    http::{BASE, Http, Request},
    rig::{self, Binary, Folder, Rig},
};
use palisade_proto::agent::down;
use serde_json::{Value, json};

use crate::{
    Better, Line, Meter,
    agents::simulated::{Fleet, Observer},
    etcd::system,
    instances::batch,
    print,
};

const PATIENCE: Duration = Duration::from_secs(120);
const INSTANCES_PER_AGENT: usize = 20;
const SUBMITS_AT_ONCE: usize = 64;

/// Flags of `bench jobs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Jobs {
    /// Use a fiftieth of each size, to check that it works
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Nomad's binary [default: nomad on the search path]
    #[arg(long, value_name = "FILE")]
    nomad: Option<PathBuf>,
    /// Binary to measure [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Directory for cluster data; must be on a disk [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Jobs {
    pub(crate) fn run(self) -> u8 {
        match system::find_program("nomad", self.nomad.as_deref()) {
            Ok(nomad) => block_on_isolated(self.measure(Some(nomad))),
            Err(error) => {
                eprintln!("SKIPPED: the comparison with Nomad: {error:#}");
                block_on(self.measure(None))
            }
        }
    }

    fn size(&self, full: usize) -> usize {
        if self.quick { full / 50 } else { full }
    }

    fn show(&self, line: Line) {
        print(&Line { bench: "jobs", ..line }, self.json);
    }

    async fn measure(&self, nomad: Option<PathBuf>) -> Result<u8> {
        let binary = Binary::find(self.bin.as_deref())?;
        eprintln!("{}, {}", binary.version().await?, binary.path().display());
        let folder = || Folder::new_in(self.dir.as_deref());
        self.engine(&binary, &folder()?).await?;
        let (tasks, meter) = (self.size(200), Meter::start());
        let (one, ours) = batch::palisade(&binary, folder()?.path(), tasks).await?;
        self.show(Line::milliseconds(
            "palisade run -- true, median",
            one,
            Some(200.0),
            meter.foreign(),
        ));
        let measure = format!("{tasks} short tasks");
        self.show(Line::milliseconds(&measure, ours, None, meter.foreign()));
        if let Some(nomad) = nomad {
            let peer = batch::nomad(&nomad, folder()?.path(), tasks).await?;
            self.show(Line::milliseconds(
                format!("{measure} on Nomad"),
                peer,
                None,
                meter.foreign(),
            ));
            let line = Line::milliseconds(measure, ours / peer, Some(0.2), meter.foreign());
            self.show(Line { unit: "of Nomad's time", ..line });
        }
        Ok(0)
    }

    async fn engine(&self, binary: &Binary, folder: &Folder) -> Result<()> {
        let options = rig::Options { replicas: 3, agents: 0 };
        let rig = Rig::start(binary, folder.path(), &options).await.context("no cluster")?;
        let (began, arrivals) = (Clock::start(), Arc::new(Mutex::new(Vec::new())));
        let noted = arrivals.clone();
        let observer: Observer = Arc::new(move |_, message| {
            if matches!(message, down::Msg::NodeSpec(_)) {
                noted.lock().unwrap_or_else(PoisonError::into_inner).push(began.elapsed());
            }
        });
        let mut fleet = Fleet::new(Http::new(rig.access.clone())?, Some(observer));
        let (http, count) = (Http::new(rig.access.clone())?, self.size(1000));
        fleet.join(count.div_ceil(INSTANCES_PER_AGENT)).await?;
        for (name, count, delay) in [("web", count, "0s"), ("slow", 1, "3m")] {
            let spec = json!({"name": name, "count": count, "task": {"command": ["server"]}, "shutdownDelay": delay});
            rig.apply(spec, name).await?;
        }
        fleet.until("the instances run", PATIENCE, |fleet| fleet.running() > count).await?;
        let pids: Vec<u32> = rig.replicas.iter().filter_map(|replica| replica.pid()).collect();
        system::until_idle(&pids, Duration::from_secs(5)).await;

        let (meter, clock) = (Meter::start(), Clock::start());
        let job =
            finished(&http, &restart(&http, "all", json!({"workload": "web"})).await?).await?;
        let rate =
            job["steps"]["done"].as_f64().context("no steps")? / clock.elapsed().as_secs_f64();
        let line = Line::milliseconds(
            format!("restart {count} instances"),
            rate,
            Some(3000.0),
            meter.foreign(),
        );
        self.show(Line {
            unit: "steps/s",
            better: Better::Higher,
            ok: Some(rate >= 3000.0),
            ..line
        });
        system::until_idle(&pids, Duration::from_secs(5)).await;

        let (meter, mut delays) = (Meter::start(), Vec::new());
        for round in 0..self.size(200) {
            let known = arrivals.lock().unwrap_or_else(PoisonError::into_inner).len();
            let id =
                restart(&http, &format!("one-{round}"), json!({"instances": ["web-1"]})).await?;
            let ready = began.elapsed();
            finished(&http, &id).await?;
            let arrived =
                arrivals.lock().unwrap_or_else(PoisonError::into_inner).get(known).copied();
            delays.push(arrived.context("no agent got a spec")?.saturating_sub(ready));
        }
        delays.sort();
        let p99 = delays[(delays.len() - 1) * 99 / 100].as_secs_f64() * 1000.0;
        self.show(Line::milliseconds(
            "from a ready step to its agent, p99",
            p99,
            Some(20.0),
            meter.foreign(),
        ));
        self.queue(&http, &pids).await
    }

    /// The first job keeps its instance's lease for three minutes, so the others wait.
    async fn queue(&self, http: &Http, pids: &[u32]) -> Result<()> {
        let memory =
            || pids.iter().filter_map(|pid| system::resident(*pid)).map(|one| one.all as f64);
        let (before, meter, count) =
            (memory().collect::<Vec<_>>(), Meter::start(), self.size(10_000));
        let submit = |number: usize| async move {
            restart(http, &format!("queued-{number}"), json!({"instances": ["slow-1"]}))
                .await
                .map(drop)
        };
        stream::iter(0..=count)
            .map(submit)
            .buffer_unordered(SUBMITS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        system::until_idle(pids, Duration::from_secs(10)).await;
        let growth = memory().zip(before).map(|(now, before)| now - before).fold(0.0, f64::max);
        let open = http.list(&format!("{BASE}/jobs?active=true"), PATIENCE).await?;
        ensure!(open.len() == count + 1, "only {} jobs are unfinished", open.len());
        let line = Line::milliseconds(
            format!("memory for {count} queued jobs"),
            growth / 1e6,
            Some(100.0),
            meter.foreign(),
        );
        self.show(Line { unit: "MB", ..line });
        Ok(())
    }
}

/// Submits a restart, and returns its id.
async fn restart(http: &Http, key: &str, input: Value) -> Result<String> {
    let request = Request::post(format!("{BASE}/instance-operations/restart"), key, input);
    let job = http.ask(&request, PATIENCE).await?.body;
    job["id"].as_str().map(str::to_owned).context("the job has no id")
}

async fn finished(http: &Http, id: &str) -> Result<Value> {
    let request = Request::get(format!("{BASE}/jobs/{id}"));
    let ended = || async {
        let job = http.ask(&request, PATIENCE).await.ok()?.body;
        job["finishedAt"].is_string().then_some(job)
    };
    let job = clock::poll(PATIENCE, Duration::from_millis(10), ended).await;
    let job = job.with_context(|| format!("job {id} does not end"))?;
    ensure!(job["state"] == "done", "job {id} did not succeed: {}", job["error"]);
    Ok(job)
}
