//! The command line.

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};
use palisade_chaos_bench::Bench;
use palisade_chaos_common::{checks, cli::USAGE};
use palisade_chaos_rig::{
    App, Database, Failover, Ingress, Life, Network, Run, Snapshots, Soak, Sweeps, Vm,
};
use palisade_chaos_sim::Sim;

/// Drives real Palisade clusters into trouble and judges what they did.
#[derive(Debug, Parser)]
#[command(
    name = "palisade-chaos",
    version,
    arg_required_else_help = true,
    max_term_width = 100,
    after_help = "Exit codes of run, app, database, failover, ingress, life, network, snapshots, sweeps, vm and soak: 0 passed, 1 a check failed, 2 usage, 3 incomplete\n(a fault was skipped or a \
     check had nothing to check, for lack of privileges or time).\nExit codes of sim: 0 passed, 1 a check \
     failed, 2 usage.\nExit codes of bench: 0 measured, 2 usage, 3 something could not be measured."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Inject faults into real processes under client load, then check the results
    Run(Run),
    /// Update, restart and drain PostgreSQL in containers under faults, and check that no row is lost
    Database(Database),
    /// Order certificates and serve HTTPS through kills, updates and reboots, and check that no request fails
    Ingress(Ingress),
    /// Run apps on the cluster network through restarts, NAT and a small MTU, and check that it stays closed
    Network(Network),
    /// Deploy and change the example application with `palisade up`, and check that no request fails
    App(App),
    /// Live through months of a small team's work, mistakes and outages, and check that nothing is lost
    Life(Life),
    /// Cut the power of three machines in turn, and check that the example application comes back by itself
    Failover(Failover),
    /// Take and restore snapshots of an app with three databases under faults, and check that each shows one moment
    Snapshots(Snapshots),
    /// Cut the power under a sweep with a workspace, and check the files and logs of the tasks that were done
    Sweeps(Sweeps),
    /// Update, restore and move the example's virtual machine, cut its power, and check its synced records
    Vm(Vm),
    /// Run a steady load for a long time and check for resource leaks
    Soak(Soak),
    /// Simulate whole clusters in virtual time, with faults determined by a seed
    Sim(Sim),
    /// Run benchmarks
    Bench(Bench),
    /// List the faults and the checks
    List,
}

/// Runs the program with these arguments (the first is its name).
#[must_use]
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { USAGE } else { 0 });
        }
    };
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(cli.verb.filter()));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    ExitCode::from(match cli.verb {
        Verb::Run(run) => run.run(),
        Verb::Database(database) => database.run(),
        Verb::Ingress(ingress) => ingress.run(),
        Verb::App(app) => app.run(),
        Verb::Network(network) => network.run(),
        Verb::Life(life) => life.run(),
        Verb::Failover(failover) => failover.run(),
        Verb::Snapshots(snapshots) => snapshots.run(),
        Verb::Sweeps(sweeps) => sweeps.run(),
        Verb::Vm(vm) => vm.run(),
        Verb::Soak(soak) => soak.run(),
        Verb::Sim(sim) => sim.run().unwrap_or_else(|message| {
            eprintln!("error: {message}");
            USAGE
        }),
        Verb::Bench(bench) => bench.run(),
        Verb::List => list(),
    })
}

impl Verb {
    /// What is logged unless the environment says otherwise.
    fn filter(&self) -> &'static str {
        // Thousands of runs, each with its broken connections; `--trace` tells of one.
        if matches!(self, Self::Sim(_)) { "off" } else { "warn" }
    }
}

fn list() -> u8 {
    println!("faults");
    for (name, description) in palisade_chaos_rig::fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("database steps");
    for (name, description) in palisade_chaos_rig::database_fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("ingress steps");
    for (name, description) in palisade_chaos_rig::ingress_fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("app steps");
    for (name, description) in palisade_chaos_rig::app_fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("network steps");
    for (name, description) in palisade_chaos_rig::network_fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("life operations");
    for (name, description) in palisade_chaos_rig::life_operation_list() {
        println!("  {name:<13} {description}");
    }
    println!("simulated faults");
    for (name, description) in palisade_chaos_sim::fault_list() {
        println!("  {name:<13} {description}");
    }
    println!("simulated checks");
    for (id, claim) in palisade_chaos_sim::check_list() {
        println!("  {id:<13} {claim}");
    }
    println!("checks");
    for check in checks::ALL {
        println!("  {:<13} {}", check.id, check.claim);
    }
    0
}
