//! `bench idle`: what many idle instances cost one machine. It runs as many agents as they need.

use anyhow::{Context as _, Result};
use palisade_chaos_common::clock;
use palisade_chaos_rig::{
    block_on_isolated,
    rig::{Binary, Folder},
};

use super::{
    Cluster as _, FIRST, Figure, Options, SETTLE_EMPTY, SETTLE_FULL, deploy, line,
    palisade::Palisade,
    processes::{self, CpuUse},
    remove,
};
use crate::etcd::{
    report::{self, Goal, Line},
    system::{self, Disk},
};

/// Small, so that reservations do not limit how many instances fit on the node.
const REQUEST_MIB: u32 = 4;
/// The number of instances for which the goals are set.
const GOAL_INSTANCES: usize = 1000;

/// The figures of one round.
struct Sample {
    deploy: Figure,
    node_cpu: Figure,
    each: Figure,
    replica_cpu: Figure,
    remove: Figure,
}

/// Measures, and returns the exit code.
pub(crate) fn run(options: &Options) -> u8 {
    block_on_isolated(async {
        let binary = Binary::find(options.bin.as_deref())?;
        eprintln!("{}, on {}", binary.version().await?, system::machine());
        let mut rounds = vec![];
        for _ in 0..options.rounds {
            rounds.push(sample(&binary, options).await?);
        }
        let lines = lines(&rounds, options.instances);
        report::print(&lines, ("palisade", ""), options.json.as_deref())?;
        Ok(0)
    })
}

/// A node takes a limited number of instances.
fn agents_for(instances: usize) -> Result<usize> {
    Ok(instances.div_ceil(usize::try_from(palisade_scheduler::placement::ALLOCATIONS_MAX)?))
}

async fn sample(binary: &Binary, options: &Options) -> Result<Sample> {
    let instances = options.instances;
    let folder = Folder::new_in(options.dir.as_deref())?;
    Disk::of(folder.path())?;
    let agents = agents_for(instances)?;
    let cluster =
        Palisade::start(binary, folder.path(), agents, REQUEST_MIB).await.context("start")?;
    let replicas = cluster.replica_pids();
    let node_memory = || {
        let mut pids = processes::overhead()?;
        pids.retain(|pid| !replicas.contains(pid));
        processes::memory(&pids)
    };
    clock::sleep(SETTLE_EMPTY).await;
    let empty = node_memory()?;
    let deploy = deploy(&cluster, instances, FIRST).await.context("deploy")?;
    eprintln!("  {instances} instances run after {:.2} s", deploy.value);
    clock::sleep(SETTLE_FULL).await;
    let each = processes::for_each_instance(empty, node_memory()?, instances);
    let cpu = CpuUse::during(options.idle).await?;
    let remove = remove(&cluster, instances, FIRST).await.context("remove")?;
    cluster.clean_up().await.context("clean up")?;
    let node_cpu = cpu.of(|pid| !replicas.contains(&pid));
    let replica_cpu = cpu.of(|pid| replicas.contains(&pid));
    Ok(Sample { deploy, node_cpu, each, replica_cpu, remove })
}

fn lines(rounds: &[Sample], instances: usize) -> Vec<Line> {
    let goal = |most| match instances {
        GOAL_INSTANCES => Goal::ValueAtMost(most),
        _ => Goal::None,
    };
    let of = |measure: &str, unit, goal, pick: fn(&Sample) -> Figure| {
        let figures = rounds.iter().map(|round| (pick(round), None));
        line((measure, unit, goal), figures).of("idle").with("instances", instances)
    };
    vec![
        of(&format!("start {instances} instances on one machine"), "s", goal(20.0), |it| it.deploy),
        of("idle CPU of agent and shims", "% of a core", goal(2.0), |it| it.node_cpu),
        of("memory of agent and shims for each instance (PSS)", "MiB", goal(1.0), |it| it.each),
        of("idle CPU of the three replicas", "% of a core", Goal::None, |it| it.replica_cpu),
        of("remove all instances", "s", Goal::None, |it| it.remove),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn goals_are_values_at_1000_instances() {
        let it = Figure { value: 1.5, foreign: 0.0 };
        let rounds = [Sample { deploy: it, node_cpu: it, each: it, replica_cpu: it, remove: it }];
        let verdicts = |instances| -> Value {
            lines(&rounds, instances).iter().map(|line| json!(line)["ok"].clone()).collect()
        };
        assert_eq!(verdicts(1000), json!([true, true, false, null, null]));
        assert_eq!(verdicts(20), json!([null, null, null, null, null]));
    }
}
