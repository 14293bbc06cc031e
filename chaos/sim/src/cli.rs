//! `palisade-chaos sim`.

use std::time::Duration;

use palisade_chaos_common::{cli::unknown, clock::Clock};

use super::{
    Options, Ran,
    agents::failover::Episode,
    campaign::{Campaign, report_speed, summary},
    child::{self, Assignment},
    faults::Fault,
    mix::{self, Activity, Mix},
    planted::{Load, Plant},
    run,
    shrink::shrink,
};

/// Increase this whenever a seed produces a different plan. Product changes also alter runs.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "-22");
/// The number of machines for a run that needs them, unless `--agents` is given.
const AGENTS: u64 = 4;

/// Whole clusters in simulated time
#[derive(Debug, clap::Args)]
pub struct Sim {
    /// Seed that determines the whole run, `N` or `VERSION:N`; with --seeds, the first seed [default: 1; with
    /// --plant, the one that is recorded to catch the defect]
    #[arg(long, value_parser = seed_of)]
    seed: Option<u64>,
    /// Number of consecutive seeds [default: 1; with --hours, as many as fit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Simulated minutes with faults; a quiet minute follows
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    minutes: u64,
    /// Run seeds for this many hours of real time; runs in progress are finished
    #[arg(long, value_parser = hours_of)]
    hours: Option<Duration>,
    /// Print a trace of the run
    #[arg(long)]
    trace: bool,
    /// Inject only these faults of the plan, as comma-separated numbers
    #[arg(long, value_delimiter = ',', value_name = "N,…")]
    keep: Option<Vec<usize>>,
    /// End the plan after this many milliseconds
    #[arg(long, value_name = "MS")]
    until: Option<u64>,
    /// Number of clients [default: determined by the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=16))]
    clients: Option<u64>,
    /// Replace the client operations with this many writes per second, to measure the simulator's speed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    writes: Option<u64>,
    /// Number of agent machines, in addition to the replicas [default: none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(0..=20))]
    agents: Option<u64>,
    /// Let each seed pick half of all operations and faults, and print how often operations overlapped; implies --agents 4
    #[arg(long, conflicts_with_all = ["operator", "data", "deaths", "failover", "snapshots", "liveness", "writes", "clients"])]
    mixed: bool,
    /// Let an operator run jobs, drains, volumes and rollouts in two tenants; implies --agents 4 --clients 0
    #[arg(long)]
    operator: bool,
    /// Let an operator move and delete volumes, join nodes again and restore the cluster; implies --agents 4 --clients 0
    #[arg(long, conflicts_with_all = ["operator", "writes"])]
    data: bool,
    /// Cut the power or link of one of two to five machines, and inject faults that look like that, with default timers
    #[arg(long, conflicts_with_all = ["operator", "data", "writes", "faults"])]
    deaths: bool,
    /// Put a database with a standby through one episode of faults for each seed, however long that takes; 126 seeds cover all
    #[arg(long, conflicts_with_all = ["operator", "data", "deaths", "writes", "faults", "agents", "clients", "until"])]
    failover: bool,
    /// Let an operator take snapshots of an app on two of four machines, restore them, and cancel some of those jobs
    #[arg(long, conflicts_with_all = ["operator", "data", "deaths", "failover", "writes", "agents"])]
    snapshots: bool,
    /// As --snapshots, for an app that also has images and backups
    #[arg(long, conflicts_with_all = ["mixed", "operator", "data", "deaths", "failover", "snapshots", "liveness", "writes", "agents"])]
    backups: bool,
    /// Let several tenants compete for a full pool of four machines, with tasks and services
    #[arg(long, conflicts_with_all = ["mixed", "operator", "data", "deaths", "failover", "snapshots", "backups", "liveness", "writes", "agents"])]
    queue: bool,
    /// Run sweeps while machines lose their power, and then beside a machine that fails every task
    #[arg(long, conflicts_with_all = ["mixed", "operator", "data", "deaths", "failover", "snapshots", "backups", "queue", "liveness", "writes", "agents"])]
    sweeps: bool,
    /// After the usual faults, give a minority of the replicas faults that never heal; implies --agents 4
    #[arg(long, conflicts_with_all = ["operator", "data", "deaths", "failover", "snapshots"])]
    liveness: bool,
    /// Do not shrink a failure to a smaller plan
    #[arg(long)]
    no_shrink: bool,
    /// Comma-separated faults to inject, or `none` [default: all]
    #[arg(long, value_delimiter = ',', value_name = "FAULT,…")]
    faults: Option<Vec<String>>,
    /// Stop at the first seed that fails
    #[arg(long)]
    stop: bool,
    /// Defect to plant in the product, in a build with the `planted` feature; `all` tries each in turn
    #[arg(long, value_name = "DEFECT", hide = !cfg!(feature = "planted"))]
    plant: Option<String>,
    /// Number of seeds to run at a time [default: one per processor]
    #[arg(long)]
    jobs: Option<u64>,
    /// Corrupt the clients' history once a replica has stopped, to test how failures are reported
    #[arg(long, hide = true)]
    spoil: bool,
}

/// The name and description of every simulated fault.
pub fn fault_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    Fault::ALL.into_iter().map(|fault| (fault.name(), fault.describe()))
}

impl Sim {
    /// Which faults are allowed.
    pub(crate) fn faults(&self) -> Result<Vec<Fault>, String> {
        let Some(names) = &self.faults else { return Ok(Fault::ALL.to_vec()) };
        let known = || Fault::ALL.into_iter().map(Fault::name);
        let given = names.iter().filter(|name| !name.is_empty() && *name != "none");
        given
            .map(|name| Fault::parse(name).ok_or_else(|| unknown("fault", name, known())))
            .collect()
    }

    fn defect(&self) -> Result<Option<Plant>, String> {
        let name = match &self.plant {
            None => return Ok(None),
            Some(name) => name,
        };
        if !cfg!(feature = "planted") {
            return Err(
                "this build does not support planted defects: build it with --features planted"
                    .to_owned(),
            );
        }
        if name == "all" {
            return Ok(None);
        }
        let found = Plant::all().find(|defect| defect.name() == name);
        let known = || Plant::all().map(Plant::name);
        found.map(Some).ok_or_else(|| unknown("defect", name, known()))
    }

    fn first_seed(&self, plant: Option<Plant>) -> u64 {
        self.seed.or_else(|| plant?.catching_seed()).unwrap_or(1)
    }

    /// The operator's activities.
    fn mix(&self, seed: u64, load: Load) -> Mix {
        if self.mixed {
            Mix::random(seed)
        } else if self.data || load == Load::Data {
            Mix::DATA
        } else if self.snapshots || load == Load::Snapshots {
            Mix::SNAPSHOTS
        } else if self.backups || load == Load::Backups {
            Mix::BACKUPS
        } else if self.queue || load == Load::Queue {
            Mix::QUEUE
        } else if self.sweeps || load == Load::Sweeps {
            Mix::SWEEPS
        } else if self.operator || matches!(load, Load::Operator(_)) {
            Mix::OPERATOR
        } else {
            Mix::default()
        }
    }

    /// Combines the options derived from a seed with the command-line flags.
    fn options(&self, seed: u64, allowed: &[Fault], plant: Option<Plant>) -> Options {
        // A planted defect shows only under its own kind of load.
        // The mixed mode keeps its own, to show which defects it finds by itself.
        let load = plant.filter(|_| !self.mixed).map_or(Load::Clients, |plant| plant.aim().load);
        let mix = self.mix(seed, load);
        let has_lasting_faults = self.liveness || load == Load::Liveness;
        let needs_agents = !mix.is_empty() || has_lasting_faults || load == Load::Users;
        let agents = self.agents.unwrap_or(if needs_agents { AGENTS } else { 0 });
        let aimed = plant.and_then(Plant::faults).filter(|_| self.faults.is_none());
        let mut allowed = aimed.unwrap_or(allowed).to_vec();
        allowed.retain(|fault| mix.admits(*fault));
        if self.mixed && self.faults.is_none() {
            mix::choose_faults(seed, &mut allowed);
        } else if mix == Mix::DATA || mix == Mix::SWEEPS {
            // These runs spend their time on machines, so the replicas get only simple faults.
            allowed.retain(|fault| {
                fault.needs_machines() || matches!(fault, Fault::Kill | Fault::Isolate)
            });
        }

        let length = Duration::from_secs(self.minutes * 60);
        let mut options = Options::with(seed, length, &allowed, agents);
        if self.mixed || mix == Mix::QUEUE {
            mix::thin_out(seed, &mut options.plan);
        } else if mix.has(Activity::Snapshots) {
            // A job needs two given nodes for several seconds. At the usual rate of faults, few would even start.
            options.plan.retain(|planned| {
                planned.at >= Duration::from_secs(8) && planned.seed.is_multiple_of(3)
            });
        }
        options.mix = mix;
        options.has_lasting_faults = has_lasting_faults;
        options.plant = plant;
        options.is_spoiled = self.spoil;
        options.writes = self.writes;
        if !mix.is_empty() {
            // Consensus has its own runs. These spend their time on the modules.
            (options.replicas, options.clients) = (3, 0);
        }
        if self.deaths || load == Load::Deaths {
            options.is_about_deaths = true;
            options.plan.clear();
            options.agents = crate::agents::deaths::machines(seed);
            (options.replicas, options.clients) = (3, 0);
        }
        options.episode = match load {
            Load::Failover(episode) => Some(episode),
            _ => self.failover.then(|| Episode::of(seed)),
        };
        if options.episode.is_some() {
            options.plan.clear();
            (options.replicas, options.agents, options.clients) = (3, 3, 0);
        }
        if load == Load::Liveness {
            // Only the lasting faults expose these defects.
            (options.length, options.clients) = (Duration::ZERO, 0);
        }
        options.clients = self.clients.unwrap_or(options.clients);
        options.length = self.until.map_or(options.length, Duration::from_millis);
        options
    }

    /// Runs the command and returns the exit code.
    pub fn run(self) -> Result<u8, String> {
        let allowed = self.faults()?;
        let plant = self.defect()?;
        if (self.operator || self.data) && self.agents == Some(0) {
            return Err("--operator requires agent machines: pass --agents 1 or more".to_owned());
        }
        if self.mixed && self.agents.is_some_and(|agents| agents < 3) {
            return Err("--mixed requires three agent machines: pass --agents 3 or more".to_owned());
        }
        let only_machines = !self.operator
            && !self.mixed
            && !self.data
            && !self.snapshots
            && !self.backups
            && !self.queue
            && !self.sweeps
            && !self.liveness
            && allowed.iter().all(|fault| fault.needs_machines());
        if let (Some(fault), true, None, None) =
            (allowed.first(), only_machines, self.agents, &self.plant)
        {
            let name = fault.name();
            return Err(format!("{name} requires agent machines: pass --agents N"));
        }
        // A panic in a task is reported as a violation instead.
        std::panic::set_hook(Box::new(|_| {}));
        if let Some(Assignment { seed, plant }) = Assignment::own() {
            child::report(&run(&self.options(seed, &allowed, plant)))?;
            return Ok(0);
        }

        let begun = Clock::start();
        if self.plant.as_deref() == Some("all") {
            return Ok(self.plants());
        }
        if self.seeds.unwrap_or(1) == 1 && self.hours.is_none() {
            return Ok(self.one(&allowed, plant, &begun));
        }
        Ok(self.many(plant, &begun))
    }

    fn one(&self, allowed: &[Fault], plant: Option<Plant>, begun: &Clock) -> u8 {
        let seed = self.first_seed(plant);
        let mut options = self.options(seed, allowed, plant);
        options.is_traced = self.trace;
        if let Some(keep) = &self.keep {
            options.plan = keep.iter().filter_map(|at| options.plan.get(*at).cloned()).collect();
        }
        let ran = run(&options);
        print!("{}", self.shown(seed, &ran, true));
        report_speed(1, ran.time, begun.elapsed().as_secs_f64());
        if ran.breaches.is_empty() {
            return 0;
        }
        if !self.no_shrink && self.keep.is_none() && !self.trace && options.episode.is_none() {
            self.shrunk(&options, ran);
        }
        1
    }

    /// The part of the command to reproduce a seed that all its runs share.
    fn command(&self, seed: u64) -> String {
        let mut text =
            format!("palisade-chaos sim --seed {VERSION}:{seed} --minutes {}", self.minutes);
        if let Some(faults) = &self.faults {
            text.push_str(&format!(" --faults {}", faults.join(",")));
        }
        if let Some(writes) = self.writes {
            text.push_str(&format!(" --writes {writes}"));
        }
        if let Some(plant) = &self.plant {
            text.push_str(&format!(" --plant {plant}"));
        }
        if self.mixed {
            text.push_str(" --mixed");
        }
        if self.operator {
            text.push_str(" --operator");
        }
        if self.data {
            text.push_str(" --data");
        }
        if self.deaths {
            text.push_str(" --deaths");
        }
        if self.failover {
            text.push_str(" --failover");
        }
        if self.snapshots {
            text.push_str(" --snapshots");
        }
        if self.backups {
            text.push_str(" --backups");
        }
        if self.queue {
            text.push_str(" --queue");
        }
        if self.sweeps {
            text.push_str(" --sweeps");
        }
        if self.liveness {
            text.push_str(" --liveness");
        }
        if self.spoil {
            text.push_str(" --spoil");
        }
        text
    }

    /// Shrinks a failing run and prints the result.
    fn shrunk(&self, options: &Options, ran: Ran) {
        let all = options.plan.len();
        let small = shrink(options, ran);
        println!("{} of {all} faults are enough ({} runs):", small.kept.len(), small.runs);
        for (at, planned) in small.kept.iter().zip(&small.options.plan) {
            let (fault, at_ms) = (planned.fault.name(), planned.at.as_millis());
            println!("  {at:>3} at {at_ms} ms: {fault}");
        }
        for breach in small.ran.breaches.iter().take(3) {
            println!("  {}: {}", breach.check, breach.message);
        }
        // The modes that choose these themselves refuse the flags.
        let flag = |name, count, is_refused| {
            if is_refused { String::new() } else { format!(" --{name} {count}") }
        };
        let clients = flag("clients", small.options.clients.to_string(), self.mixed);
        let has_own_machines = self.snapshots || self.backups || self.queue || self.sweeps;
        let agents = flag("agents", small.options.agents.to_string(), has_own_machines);
        let kept: Vec<String> = small.kept.iter().map(usize::to_string).collect();
        println!(
            "replay: {} --keep {} --until {}{clients}{agents} --trace",
            self.command(self.first_seed(options.plant)),
            if kept.is_empty() { "9999".to_owned() } else { kept.join(",") },
            small.options.length.as_millis(),
        );
    }

    fn campaign(&self, plant: Option<Plant>) -> Campaign<'static> {
        let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
        Campaign {
            first: self.first_seed(plant),
            seeds: self.seeds.unwrap_or(if self.hours.is_some() { u64::MAX } else { 1 }),
            limit: self.hours,
            stops: self.stop,
            jobs: self.jobs.unwrap_or(processors).max(1),
            wanted: &[],
            plant,
        }
    }

    fn many(&self, plant: Option<Plant>, begun: &Clock) -> u8 {
        let told = |seed, ran: &Ran| print!("{}", self.shown(seed, ran, false));
        let sum = self.campaign(plant).run(begun, Some(&told));
        print!("{}", summary(&sum.ran));
        if self.mixed {
            print!("{}", sum.ran.overlaps);
        }
        report_speed(sum.runs, sum.ran.time, begun.elapsed().as_secs_f64());
        println!("{} of {} seeds failed", sum.failed, sum.runs);
        u8::from(sum.failed > 0)
    }

    /// Plants each defect and reports which check caught it.
    fn plants(&self) -> u8 {
        let mut missed = 0;
        for defect in Plant::all().filter(|one| one.is_harmful()) {
            let begun = Clock::start();
            let wanted = defect.aim().checks;
            let sum = Campaign { wanted, ..self.campaign(Some(defect)) }.run(&begun, None);
            let (name, seconds) = (defect.name(), begun.elapsed().as_secs_f64());
            match sum.caught {
                Some((seed, checks)) => {
                    let checks = Vec::from_iter(checks).join(", ");
                    let is_recorded = defect.catching_seed() == Some(seed);
                    let note = if is_recorded { "" } else { "; that is not the recorded seed" };
                    println!("{name}: caught by {checks} with seed {seed} ({seconds:.1} s){note}");
                }
                None => {
                    missed += 1;
                    let wanted = wanted.join(" or ");
                    println!(
                        "{name}: NOT caught by {wanted} in {} seeds ({seconds:.1} s)",
                        sum.runs
                    );
                }
            }
        }
        u8::from(missed > 0)
    }

    fn shown(&self, seed: u64, ran: &Ran, is_whole: bool) -> String {
        let mut text = format!(
            "seed {VERSION}:{seed}: hash {:016x} over {} events: {}\n",
            ran.hash,
            ran.events,
            if ran.breaches.is_empty() { "passed" } else { "FAILED" }
        );
        if self.mixed {
            text.push_str(&format!("  activities: {}\n", Mix::random(seed)));
        }
        for breach in ran.breaches.iter().take(8) {
            text.push_str(&format!("  {}: {}\n", breach.check, breach.message));
        }
        if ran.breaches.len() > 8 {
            text.push_str(&format!("  and {} more\n", ran.breaches.len() - 8));
        }
        if !ran.breaches.is_empty() && !is_whole {
            text.push_str(&format!("  replay: {}", self.command(seed)));
            let given = [("until", self.until), ("clients", self.clients), ("agents", self.agents)];
            text.extend(given.iter().filter_map(|(name, n)| n.map(|n| format!(" --{name} {n}"))));
            text.push('\n');
        }
        if is_whole {
            text.push_str(&summary(ran));
            if self.mixed {
                text.push_str(&ran.overlaps.to_string());
            }
            for stop in &ran.stops {
                text.push_str(&format!("  stopped: {stop}\n"));
            }
        }
        text
    }
}

/// Parses a seed. A seed is reproducible only within one simulator version.
fn seed_of(text: &str) -> Result<u64, String> {
    let (version, number) = text.split_once(':').unwrap_or((VERSION, text));
    if version != VERSION {
        return Err(format!(
            "the seed is for simulator version {version}, but this is version {VERSION}"
        ));
    }
    number.parse().map_err(|_| "a seed must be a whole number below 2^64".to_owned())
}

/// Parses a number of hours, which may be fractional.
fn hours_of(text: &str) -> Result<Duration, String> {
    let hours: f64 = text.parse().map_err(|_| "hours must be a number".to_owned())?;
    if hours > 0.0 && hours <= 1_000.0 {
        Ok(Duration::from_secs_f64(hours * 3600.0))
    } else {
        Err("hours must be greater than 0 and at most 1000".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_of_another_version_is_refused_with_both() {
        assert_eq!(seed_of("7"), Ok(7));
        assert_eq!(seed_of(&format!("{VERSION}:7")), Ok(7));
        let error = seed_of("0.0.9-3:7").unwrap_err();
        assert_eq!(
            error,
            format!("the seed is for simulator version 0.0.9-3, but this is version {VERSION}")
        );
        assert!(seed_of("x").is_err());
    }

    #[test]
    fn hours_may_be_parts_of_one() {
        assert_eq!(hours_of("0.5"), Ok(Duration::from_secs(1800)));
        for wrong in ["0", "-1", "x", "NaN", "1e9"] {
            assert!(hours_of(wrong).is_err(), "{wrong}");
        }
    }
}
