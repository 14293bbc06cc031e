//! The example application on three machines, as its user sees it.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};

use super::{say, state::State, writer::Writer};
use crate::{
    app::images,
    ingress::{
        judge::{Check, Findings},
        scenario::until,
    },
    machines::Machines,
    rig::tool,
};

pub(crate) const MACHINES: usize = 3;
pub(crate) const PUBLIC_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 50);
/// The app's two volumes. No service mounts both, so they fail over separately.
pub(super) const DATABASE: &str = "notes_dir-data";
pub(super) const UPLOADS: &str = "notes_uploads";

const INTACT: Check = ("amcheck", "pg_amcheck finds no corruption");
/// Four times the aim, so that a busy machine passes.
const DEADLINE: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(1500);

pub(super) struct Site<'a> {
    pub machines: Machines<'a>,
    pub clock: Clock,
    pub findings: Findings,
    pub has_failed: bool,
    /// What the checks are about at present.
    pub subject: String,
    /// The lines of the last state.
    shown: BTreeSet<String>,
}

/// Reads the names of notes, one on each line.
pub(crate) fn numbers(text: &str) -> Result<BTreeSet<u64>> {
    text.lines()
        .map(|line| line.parse::<u64>().with_context(|| format!("{line:?} is not a note")))
        .collect()
}

impl<'a> Site<'a> {
    pub fn new(machines: Machines<'a>, clock: Clock) -> Self {
        Self {
            machines,
            clock,
            findings: Findings::default(),
            has_failed: false,
            subject: String::new(),
            shown: BTreeSet::new(),
        }
    }

    pub(crate) fn say(&self, text: &str) {
        say(self.clock, text);
    }

    pub async fn deploy(&mut self, example: &Path) -> Result<()> {
        self.say("creating the images");
        let laptop = self.machines.start_laptop().await?;
        images::install(&laptop, &self.machines.engines()).await?;

        let set_address = format!("ingress set-address {PUBLIC_ADDRESS}");
        for args in ["network enable", "ingress enable --local-ca", set_address.as_str()] {
            let line = format!("palisade {args} --timeout 90s");
            self.say(&line);
            until(async || self.machines.run(&line).await).await?;
        }

        let project = self.machines.dir().join("notes");
        fs::create_dir(&project)?;
        tool::run("cp", &[&"-r", &example.join("app"), &project]).await?;
        let compose = fs::read_to_string(example.join("compose.yaml"))?;
        fs::write(project.join("compose.yaml"), compose + "\nx-palisade: {failover: true}\n")?;

        self.say("palisade up");
        let printed =
            self.machines.run("cd notes && palisade up --quiet-build --timeout 3m 2>&1").await?;
        self.say(&format!("up has returned:\n{}", printed.trim_end()));
        self.wait(State::check_protected).await.map(drop)
    }

    /// Starts the numbered writes, and waits for the first.
    pub(crate) async fn start_writer(&mut self) -> Result<Writer> {
        let ca_pem = until(async || self.machines.run("palisade ingress ca").await).await?;
        let writer = Writer::start("notes.localhost", &ca_pem, self.clock)?;
        self.until_written(&writer).await?;
        Ok(writer)
    }

    /// Waits until a write succeeds that is sent from now on.
    pub(crate) async fn until_written(&mut self, writer: &Writer) -> Result<()> {
        let now = self.clock.micros();
        self.wait(|_| {
            let is_written = writer.acknowledged().last().is_some_and(|write| write.sent > now);
            ensure!(is_written, "the site takes no writes");
            Ok(())
        })
        .await
        .map(drop)
    }

    /// Waits for a state in which `check` succeeds, and prints what changes meanwhile.
    pub async fn wait(&mut self, check: impl Fn(&State) -> Result<()>) -> Result<State> {
        let waiting = Clock::start();
        loop {
            self.machines.check_running()?;
            let state = State::read(&self.machines.shell).await;
            let lines = match &state {
                Ok(state) => state.lines(),
                Err(error) => BTreeSet::from([format!("{error:#}")]),
            };
            for line in lines.difference(&self.shown) {
                self.say(&format!("  {line}"));
            }
            self.shown = lines;

            match state.and_then(|state| check(&state).map(|()| state)) {
                Err(_) if waiting.elapsed() < DEADLINE => clock::sleep(POLL).await,
                result => return result.with_context(|| format!("after {DEADLINE:?}")),
            }
        }
    }

    pub async fn exec(&self, service: &str, command: &str) -> Result<String> {
        self.machines.run(&format!("palisade exec --app notes {service} -- {command}")).await
    }

    /// The notes in the database that meet an SQL condition.
    pub async fn rows(&self, condition: &str) -> Result<BTreeSet<u64>> {
        let query = format!("psql -U postgres -Atc 'SELECT name FROM notes WHERE {condition}'");
        numbers(&until(async || self.exec("db", &query).await).await?)
    }

    /// The notes that have a file.
    pub async fn files(&self) -> Result<BTreeSet<u64>> {
        numbers(&until(async || self.exec("web", "ls -1 /uploads").await).await?)
    }

    pub(crate) async fn check_database(&mut self) {
        let command = "pg_amcheck -U postgres --install-missing --heapallindexed postgres";
        // Corruption stays, so a repeat excuses only a broken connection.
        let result = until(async || self.exec("db", command).await).await;
        self.record(INTACT, result.map(drop));
    }

    pub fn record(&mut self, check: Check, result: Result<()>) {
        if let Err(error) = &result {
            self.say(&format!("FAILED {}: {error:#}", check.0));
            self.has_failed = true;
        }
        self.findings.record(check, &self.subject, result);
    }

    /// Prints what helps to find the cause of a failure.
    pub(crate) async fn explain(&self) {
        for args in [
            "node ls",
            "ps --app notes",
            "volume ls",
            "ingress addresses",
            "job ls",
            "doctor",
            "logs --app notes --tail 15",
        ] {
            let line = format!("timeout 30 palisade --timeout 10s {args}");
            match self.machines.shell.attempt(&line).await {
                Ok((_, printed)) => eprintln!("\n$ palisade {args}\n{}", printed.trim_end()),
                Err(error) => eprintln!("\n{error:#}"),
            }
        }
        let dir = self.machines.dir().display();
        eprintln!(
            "\nThe logs are in {dir}/logs, where laptop.log has the commands and their output."
        );
        eprintln!(
            "A machine's files are in {dir}/chaos-N/disk, or in the ext4 image disk.img beside it.\n"
        );
    }
}
