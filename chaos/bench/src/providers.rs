//! `bench providers`: a real cluster against the Hetzner Cloud emulator, on loopback.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use futures::future::{Either, select};
use palisade_chaos_common::clock::Clock;
use palisade_chaos_rig::rig::{self, Binary, Folder, Rig};
use palisade_provider_emulator::{Emulator, TOKEN, hcloud::Hcloud, serve};
use serde_json::{Value, json};

use crate::{INCOMPLETE, Line, Meter, median, print};

/// Flags of `bench providers`.
#[derive(Debug, clap::Args)]
pub(crate) struct Providers {
    /// Number of machines; the goal applies to the default
    #[arg(long, default_value_t = 500, default_value_if("quick", "true", "5"), value_parser = clap::value_parser!(u16).range(1..=600))]
    machines: u16,
    /// Use few machines, to check that it works
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// The palisade binary [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
}

const ROUNDS: usize = 5;
const SWEEPS_PER_HOUR: f64 = 20.0;
const QUIET: Duration = Duration::from_secs(10);

struct Scene {
    rig: Rig,
    api: Arc<Emulator<Hcloud>>,
}

#[expect(clippy::disallowed_methods, reason = "a benchmark waits in real time")]
async fn pause(time: Duration) {
    tokio::time::sleep(time).await;
}

impl Scene {
    /// Runs a command. `FILE` stands for a file with this content.
    async fn run(&self, line: &str, content: &str) -> Result<String> {
        let file = self.rig.dir.join("input.yaml");
        std::fs::write(&file, content)?;
        let word = |word: &str| if word == "FILE" { file.clone().into() } else { word.into() };
        let args: Vec<_> = line.split(' ').map(word).collect();
        self.rig.binary.run(&self.rig.dir.join("contexts.toml"), &args).await
    }

    async fn apply(&self, kind: &str, spec: &Value) -> Result<()> {
        self.run(&format!("{kind} apply -f FILE"), &spec.to_string()).await.map(drop)
    }

    async fn prepare(&self, endpoint: &str) -> Result<()> {
        self.run("secret set token --from-file FILE", TOKEN).await?;
        let config = json!({"endpoint": endpoint, "token": {"secret": "token"}});
        let account = json!({"name": "a", "provider": "dev-cloud", "config": config, "requestsPerHour": 100_000});
        self.apply("provider", &account).await
    }

    /// Each round has a pool of its own, so that no machine is on its way.
    async fn latency(&self) -> Result<Line> {
        let (meter, mut times) = (Meter::start(), vec![]);
        for round in 0..ROUNDS {
            let name = format!("p{round}");
            let mut pool = pool(&name, 1);
            pool["autoscale"] = json!(true);
            pool["bootstrap"] =
                json!({"binaryUrl": "https://unused.invalid/", "sha256": "0".repeat(64)});
            self.apply("provider-pool", &pool).await?;
            let spec =
                json!({"name": name, "pool": name, "task": {"command": ["true"]}}).to_string();
            let clock = Clock::start();
            let created = async {
                while self.api.count("POST /v1/servers") <= round && clock.elapsed().as_secs() < 30
                {
                    pause(Duration::from_millis(1)).await;
                }
                clock.elapsed()
            };
            let (applied, time) =
                futures::join!(self.run("workload apply -f FILE --no-wait", &spec), created);
            applied?;
            ensure!(time.as_secs() < 30, "no machine was created");
            times.push(time.as_secs_f64() * 1000.0);
        }
        let measure = format!("apply to the create call, median of {ROUNDS}");
        Ok(Line::milliseconds(measure, median(&times), Some(1000.0), meter.foreign()))
    }

    /// The requests of one sweep at its rate, plus those of a quiet period at theirs.
    async fn at_rest(&self, machines: u16) -> Result<Line> {
        self.apply("provider-pool", &pool("rest", machines)).await?;
        for number in 0..machines {
            self.run(&format!("machine create m{number} --pool rest --no-wait"), "").await?;
        }
        let clock = Clock::start();
        let is_busy = |list: String| list.contains("creating") || list.contains("pending");
        while is_busy(self.run("machine ls", "").await?) {
            ensure!(clock.elapsed().as_secs() < 120, "the machines were not created");
            pause(Duration::from_millis(500)).await;
        }
        let before = self.api.count("");
        self.run("provider check a", "").await?;
        let swept = self.api.count("");
        pause(QUIET).await;
        let quiet = (self.api.count("") - swept) as f64 * 3600.0 / QUIET.as_secs_f64();
        // A forced check also reads the currency, which a periodic sweep does not.
        let per_hour = (swept - before) as f64 * SWEEPS_PER_HOUR + quiet;
        let measure = format!("requests an hour for {machines} machines at rest");
        Ok(Line { unit: "requests", ..Line::milliseconds(measure, per_hour, Some(360.0), 0.0) })
    }
}

fn pool(name: &str, max: u16) -> Value {
    let flavor = json!({"name": "small", "offer": "small", "image": "debian-12"});
    json!({"name": name, "account": "a", "max": max, "flavors": [flavor]})
}

impl Providers {
    async fn measure(&self) -> Result<()> {
        let (binary, folder) = (Binary::find(self.bin.as_deref())?, Folder::new()?);
        rig::adopt_orphans()?;
        let rig =
            Rig::start(&binary, folder.path(), &rig::Options { replicas: 3, agents: 0 }).await?;
        let clock = Clock::start();
        let api = Emulator::new(Hcloud::new(0), move || clock.elapsed().as_secs() * 1000);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}/v1", listener.local_addr()?);
        let scene = Scene { rig, api: api.clone() };
        let work = async {
            scene.prepare(&endpoint).await?;
            let latency = scene.latency().await?;
            for line in [latency, scene.at_rest(self.machines).await?] {
                print(&Line { bench: "providers", ..line }, self.json);
            }
            Ok(())
        };
        match select(Box::pin(work), Box::pin(serve(api, listener, None))).await {
            Either::Left((measured, _)) => measured,
            Either::Right((error, _)) => Err(error).context("the emulator stopped"),
        }
    }

    pub(crate) fn run(self) -> u8 {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let measured =
            runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(self.measure()));
        rig::end_descendants();
        measured.map_or_else(
            |error| {
                eprintln!("could not measure: {error:#}");
                INCOMPLETE
            },
            |()| 0,
        )
    }
}
