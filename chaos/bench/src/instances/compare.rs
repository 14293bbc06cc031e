//! `bench nomad`: the same workload on Palisade and on Nomad, one after the other, as ratios.

use std::path::Path;

use anyhow::{Context as _, Result};
use palisade_chaos_common::clock;
use palisade_chaos_rig::{
    block_on_isolated,
    rig::{Binary, Folder},
};

use super::{
    BATCH, Cluster, FIRST, Figure, Options, SECOND, SETTLE_EMPTY, SETTLE_FULL, deploy, line,
    nomad::{self, Nomad},
    palisade::Palisade,
    processes::{self, CpuUse},
    remove, timed,
};
use crate::{
    INCOMPLETE,
    etcd::{
        report::{self, Goal, Line},
        system::{self, Disk},
    },
};

const NODES: u16 = 2;
const REQUEST_MIB: u32 = 16;
/// The number of instances for which the goals are set.
const GOAL_INSTANCES: usize = 100;

/// One system's figures in one round.
#[derive(Clone, Copy, Debug)]
struct Sample {
    start: Figure,
    empty: Figure,
    deploy: Figure,
    each: Figure,
    idle: Figure,
    update: Figure,
    remove: Figure,
}

/// Measures, and returns the exit code.
pub(crate) fn run(options: &Options, nomad: Option<&Path>) -> u8 {
    match system::find_program("nomad", nomad) {
        Ok(nomad) => block_on_isolated(compare(options, &nomad)),
        Err(error) => {
            eprintln!(
                "SKIPPED: nothing was measured: {error:#}: install Nomad (conda-forge has it: \
                 micromamba create -p DIR -c conda-forge nomad), then put it on the search path \
                 or name it with --nomad FILE"
            );
            INCOMPLETE
        }
    }
}

async fn compare(options: &Options, program: &Path) -> Result<u8> {
    let binary = Binary::find(options.bin.as_deref())?;
    let folder = || Folder::new_in(options.dir.as_deref());
    let peer = {
        let folder = folder()?;
        Disk::of(folder.path())?;
        nomad::version(program, folder.path()).await?
    };
    eprintln!("{} beside {peer}, on {}", binary.version().await?, system::machine());
    let ours = async || {
        let folder = folder()?;
        let start = Palisade::start(&binary, folder.path(), NODES.into(), REQUEST_MIB);
        sample("palisade", start, options).await.context("Palisade could not be measured")
    };
    let theirs = async || {
        let folder = folder()?;
        let start = Nomad::start(program, folder.path(), NODES, REQUEST_MIB);
        sample("nomad", start, options).await.context("Nomad could not be measured")
    };
    let mut rounds = vec![];
    for round in 0..options.rounds {
        rounds.push(if round.is_multiple_of(2) {
            (ours().await?, theirs().await?)
        } else {
            let theirs = theirs().await?;
            (ours().await?, theirs)
        });
    }
    let mut lines = lines(&rounds, options.instances);
    lines.iter_mut().for_each(|line| line.named(&peer));
    report::print(&lines, ("palisade", "nomad"), options.json.as_deref())?;
    Ok(0)
}

async fn sample<C: Cluster>(
    name: &str,
    start: impl Future<Output = Result<C>>,
    options: &Options,
) -> Result<Sample> {
    let instances = options.instances;
    let (cluster, start) = timed(start).await.context("start")?;
    clock::sleep(SETTLE_EMPTY).await;
    let empty = processes::memory(&processes::overhead()?)?;
    let deployed = deploy(&cluster, instances, FIRST).await.context("deploy")?;
    clock::sleep(SETTLE_FULL).await;
    let full = processes::memory(&processes::overhead()?)?;
    let idle = CpuUse::during(options.idle).await?.of(|_| true);
    let update = deploy(&cluster, instances, SECOND).await.context("rolling update")?;
    let remove = remove(&cluster, instances, SECOND).await.context("remove")?;
    cluster.clean_up().await.context("clean up")?;
    eprintln!(
        "  {name:<8} start {:.2} s, deploy {:.2} s, update {:.2} s, remove {:.2} s, \
         {empty:.0} to {full:.0} MiB, idle {:.2} %",
        start.value, deployed.value, update.value, remove.value, idle.value
    );
    let each = processes::for_each_instance(empty, full, instances);
    let empty = Figure { value: empty, foreign: 0.0 };
    Ok(Sample { start, empty, deploy: deployed, each, idle, update, remove })
}

fn lines(rounds: &[(Sample, Sample)], instances: usize) -> Vec<Line> {
    let goal = |most| match instances {
        GOAL_INSTANCES => Goal::RatioAtMost(most),
        _ => Goal::None,
    };
    let of = |measure: &str, unit, goal, pick: fn(&Sample) -> Figure| {
        let figures = rounds.iter().map(|(ours, peer)| (pick(ours), Some(pick(peer))));
        line((measure, unit, goal), figures).of("nomad").with("instances", instances)
    };
    vec![
        of("start a cluster", "s", goal(0.1), |it| it.start),
        of("memory of the empty cluster (PSS)", "MiB", goal(0.4), |it| it.empty),
        of(&format!("deploy {instances} instances"), "s", goal(0.02), |it| it.deploy),
        of("memory for each instance (PSS)", "MiB", goal(0.005), |it| it.each),
        of("idle CPU", "% of a core", goal(0.05), |it| it.idle),
        of(&format!("rolling update by {BATCH}"), "s", goal(0.05), |it| it.update),
        of("remove all instances", "s", Goal::None, |it| it.remove),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn sample(value: f64, foreign: f64) -> Sample {
        let it = Figure { value, foreign };
        Sample { start: it, empty: it, deploy: it, each: it, idle: it, update: it, remove: it }
    }

    fn judged(instances: usize) -> Vec<Value> {
        let lines = lines(&[(sample(1.0, 0.01), sample(20.0, 0.03))], instances);
        let lines = lines.iter().map(|line| serde_json::to_value(line).unwrap());
        let pick = |it: Value| json!([it["measure"], it["ratio"], it["ok"], it["foreignCpu"]]);
        lines.filter(|line| !line["goal"].is_null()).map(pick).collect()
    }

    #[test]
    fn goals_are_ratios_of_ours_to_nomad_at_100_instances() {
        let expected = [
            json!(["start a cluster", 0.05, true, 0.03]),
            json!(["memory of the empty cluster (PSS)", 0.05, true, 0.03]),
            json!(["deploy 100 instances", 0.05, false, 0.03]),
            json!(["memory for each instance (PSS)", 0.05, false, 0.03]),
            json!(["idle CPU", 0.05, true, 0.03]),
            json!(["rolling update by 10", 0.05, true, 0.03]),
        ];
        assert_eq!(judged(100), expected);
        assert!(judged(20).is_empty());
    }
}
