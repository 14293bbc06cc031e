//! Cuts each machine's power in turn, checks the app without it, and brings it back.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use palisade_chaos_common::{
    clock,
    history::{Micros, Operation},
    random::Random,
};

use super::{
    losses::{Loss, Losses, NO_GAPS},
    site::{DATABASE, MACHINES, PUBLIC_ADDRESS, Site, UPLOADS, numbers},
    state::{State, Volume},
    writer::Writer,
};
use crate::{
    app::images::POSTGRES,
    ingress::{judge::Check, scenario::until},
    rig::node_name,
};

const BACK: Check =
    ("back", "the app works without the machine, and has standbys after its return");
const UNSENT: Check = ("unsent", "lost rows are in a copy that doctor names");
const ALONE: Check =
    ("alone", "a machine that returns takes back neither a volume nor the address");

const OUTAGE_AIM: Duration = Duration::from_secs(22);
const LOSS_AIM: Duration = Duration::from_secs(10);
/// Longer than a lease and its grace, so that a primary which stops without its standby shows as an outage.
const OFF_MIN: Duration = Duration::from_secs(20);
/// Enough for an agent to start its router, and for that to listen for claims.
const CUT_OFF_AFTER_BOOT: Duration = Duration::from_secs(12);
/// Recovers the database in a container's data directory, and prints its notes.
const READ_NOTES: &str = r#"sh -ec "rm -f \$PGDATA/postmaster.pid
echo \"COPY notes (name) TO '/tmp/names'\" | postgres --single postgres >&2
cat /tmp/names""#;

/// What one cut has cost.
struct Cut {
    machine: String,
    duties: Vec<&'static str>,
    outage: Duration,
    rows: Loss,
    files: Loss,
    outage_at_return: Duration,
}

pub(super) struct Cuts<'s, 'a> {
    site: &'s mut Site<'a>,
    writer: Writer,
    random: Random,
    lost_rows: Losses,
    lost_files: Losses,
}

impl<'s, 'a> Cuts<'s, 'a> {
    pub async fn start(site: &'s mut Site<'a>, random: Random) -> Result<Self> {
        let writer = site.start_writer().await?;
        Ok(Self {
            site,
            writer,
            random,
            lost_rows: Losses::default(),
            lost_files: Losses::default(),
        })
    }

    /// Returns the writes. Each cut builds on the ones before it, so the first failure ends the run.
    pub async fn run(mut self, count: usize) -> Result<Vec<Operation>> {
        let first = self.site.wait(State::check_protected).await?.volume(DATABASE)?.node()?;
        let mut cuts = Vec::new();
        for turn in 0..count {
            self.site.subject = format!("cut {}", turn + 1);
            let result = Box::pin(self.cut((first + turn) % MACHINES)).await;
            self.site.record(BACK, result.map(|cut| cuts.push(cut)));
            if self.site.has_failed {
                break;
            }
        }
        if !cuts.is_empty() {
            print_table(&cuts);
        }
        Ok(self.writer.operations())
    }

    async fn cut(&mut self, index: usize) -> Result<Cut> {
        // Two rounds, and any part of a third.
        clock::sleep_ms(self.random.within(10_000, 15_000)).await;
        let before = self.site.wait(State::check_protected).await?;
        let machine = node_name(index);
        let duties = before.duties(&machine);

        self.site.say(&format!("{}: {machine} loses power, with {duties:?}", self.site.subject));
        let off = self.site.machines.cut_power(index).await?;
        let cut_at = self.site.clock.micros().saturating_sub(off.micros());
        self.site
            .wait(|state| {
                let left = state.duties(&machine);
                ensure!(left.is_empty(), "{machine} still has {left:?}");
                Ok(())
            })
            .await?;
        clock::sleep(OFF_MIN.saturating_sub(off.elapsed())).await;
        self.site.until_written(&self.writer).await?;
        self.until_worker_counts().await?;
        let outage = self.writer.outage_since(cut_at);

        let database_cut = (before.volume(DATABASE)?.node_name == machine).then_some(cut_at);
        let uploads_cut = (before.volume(UPLOADS)?.node_name == machine).then_some(cut_at);
        let (rows, files) = self.count_losses(database_cut, uploads_cut).await?;
        self.site.say(&format!(
            "down for {outage:.1?}; lost rows: {}, files: {}",
            shown(&rows),
            shown(&files)
        ));
        self.site.check_database().await;

        let outage_at_return =
            Box::pin(self.bring_back(index, duties.contains(&"address"))).await?;
        if !rows.numbers.is_empty() {
            let kept = Box::pin(self.check_unsent(&before, &rows)).await;
            self.site.record(UNSENT, kept);
        }
        self.count_losses(None, None).await?;
        Ok(Cut { machine, duties, outage, rows, files, outage_at_return })
    }

    async fn until_worker_counts(&self) -> Result<()> {
        let last = self.writer.acknowledged().last().context("nothing was written")?.number;
        let is_counted = format!("words IS NOT NULL AND name::bigint >= {last}");
        until(async || {
            ensure!(!self.site.rows(&is_counted).await?.is_empty(), "the worker counts no words");
            Ok(())
        })
        .await
    }

    /// Returns the rows and the files that are newly lost. The arguments say when each volume's machine lost power.
    async fn count_losses(
        &mut self,
        database_cut: Option<Micros>,
        uploads_cut: Option<Micros>,
    ) -> Result<(Loss, Loss)> {
        let writes = self.writer.acknowledged();
        let (rows, files) = (self.site.rows("true").await?, self.site.files().await?);
        let rows = self.lost_rows.judge(&writes, &rows, database_cut).context(DATABASE);
        let files = self.lost_files.judge(&writes, &files, uploads_cut).context(UPLOADS);

        match (rows, files) {
            (Ok(rows), Ok(files)) => {
                self.site.record(NO_GAPS, Ok(()));
                Ok((rows, files))
            }
            (Err(error), _) | (_, Err(error)) => {
                self.site.record(NO_GAPS, Err(error));
                bail!("the app has lost writes that it must have")
            }
        }
    }

    /// Returns the longest outage meanwhile.
    async fn bring_back(&mut self, index: usize, had_address: bool) -> Result<Duration> {
        self.site.say(&format!("{} boots", node_name(index)));
        let booted_at = self.site.clock.micros();
        if had_address {
            self.site.machines.switch_on_cut_off(index).await?;
            let alone = self.check_address_is_left(index).await;
            self.site.record(ALONE, alone);
            self.site.machines.reconnect(index).await?;
        } else {
            self.site.machines.switch_on(index).await?;
        }
        self.site.wait(State::check_protected).await?;
        self.site.until_written(&self.writer).await?;

        let alone = self.check_alone(index).await;
        self.site.record(ALONE, alone);
        Ok(self.writer.outage_since(booted_at))
    }

    async fn has_address(&self, index: usize) -> Result<bool> {
        let show = format!("ip -oneline address show to {PUBLIC_ADDRESS}");
        Ok(!self.site.machines.run_on(index, &show).await?.trim().is_empty())
    }

    /// Without the control plane, only the new holder's claims tell the machine that its stored spec is outdated.
    async fn check_address_is_left(&self, returned: usize) -> Result<()> {
        let booted = clock::Clock::start();
        while booted.elapsed() < CUT_OFF_AFTER_BOOT {
            let name = node_name(returned);
            ensure!(!self.has_address(returned).await?, "{name} has taken the address back");
            clock::sleep_ms(500).await;
        }
        Ok(())
    }

    /// Asks the machines themselves. The agent that returns still has a spec with its old instances.
    async fn check_alone(&self, returned: usize) -> Result<()> {
        let machines = &self.site.machines;
        for service in ["db", "web", "worker"] {
            let filters = format!("-f event=start -f label=palisade.workload=notes-{service}");
            let events = format!("events --since 1 --until {} {filters}", clock::unix_seconds());
            let starts = machines.docker(returned, &events).await?;
            ensure!(starts.trim().is_empty(), "{service} has started on its old volume: {starts}");
        }

        until(async || {
            let mut holders = Vec::new();
            for index in 0..MACHINES {
                if self.has_address(index).await? {
                    holders.push(node_name(index));
                }
            }
            ensure!(holders.len() == 1, "the public address is on {holders:?}");
            Ok(())
        })
        .await
    }

    /// Only rows must be kept, because the app does not sync its files.
    async fn check_unsent(&mut self, before: &State, lost: &Loss) -> Result<()> {
        self.site.say("looking for the lost rows");
        let state = self.site.wait(|state| new_unsent_copy(before, state).map(drop)).await?;
        let copy = new_unsent_copy(before, &state)?;

        let rows = self.read_copy(&copy).await?;
        let missing: Vec<&u64> = lost.numbers.difference(&rows).collect();
        ensure!(missing.is_empty(), "{} lacks the writes {missing:?}", copy.name);

        let machines = &self.site.machines;
        let is_named = format!("palisade -o json doctor | grep -F '{}'", copy.name);
        until(async || machines.run(&is_named).await).await?;
        machines.run(&format!("palisade volume rm --purge {}", copy.id)).await.map(drop)
    }

    /// Downloads a copy of the database, and opens it on the user's own engine.
    async fn read_copy(&self, copy: &Volume) -> Result<BTreeSet<u64>> {
        let machines = &self.site.machines;
        let download = format!("rm -rf unsent && palisade volume cp '{}:' ./unsent", copy.name);
        until(async || machines.run(&download).await).await?;

        let mount = "--volume \"$PWD/unsent:/var/lib/postgresql/data\"";
        let read = format!("docker run --rm --network none {mount} {POSTGRES} {READ_NOTES}");
        numbers(&machines.run(&read).await?)
    }
}

fn new_unsent_copy(before: &State, now: &State) -> Result<Volume> {
    let node = &before.volume(DATABASE)?.node_name;
    let found = now.volumes.iter().find(|volume| {
        volume.is_unsent_copy_of(DATABASE)
            && volume.node_name == *node
            && before.volume(&volume.name).is_err()
    });
    found.cloned().with_context(|| format!("{node} has no copy with the unsent writes"))
}

fn shown(loss: &Loss) -> String {
    format!("{} in {:.1} s", loss.numbers.len(), loss.span.as_secs_f64())
}

fn print_table(cuts: &[Cut]) {
    println!("cut  machine    outage      lost rows     lost files  at its return  it had");
    for (index, cut) in cuts.iter().enumerate() {
        println!(
            "{:>3}  {}  {:>6.1} s  {:>13}  {:>13}  {:>11.1} s  {}",
            index + 1,
            cut.machine,
            cut.outage.as_secs_f64(),
            shown(&cut.rows),
            shown(&cut.files),
            cut.outage_at_return.as_secs_f64(),
            cut.duties.join(", ")
        );
    }

    let outage = cuts.iter().map(|cut| cut.outage.max(cut.outage_at_return)).max();
    let loss = cuts.iter().map(|cut| cut.rows.span.max(cut.files.span)).max();
    for (name, worst, aim) in [("outage", outage, OUTAGE_AIM), ("lost", loss, LOSS_AIM)] {
        let worst = worst.unwrap_or_default();
        let verdict = if worst <= aim { "met" } else { "MISSED" };
        println!(
            "{name:<10} {:.1} s at most; the aim of {} s is {verdict}",
            worst.as_secs_f64(),
            aim.as_secs()
        );
    }
}
