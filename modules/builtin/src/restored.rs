//! Prepares a restored or recovered state. Only the records go back in time: nodes, their keys and their disks do not.

mod fates;

use std::collections::BTreeSet;

use fates::StepFate;
pub use fates::{TableFate, undeclared_steps};
use palisade_contract::{
    Result,
    node_spec::{self, NODE_SPEC_KIND},
    rebuild::Rebuild,
    restored::Trust,
};
use palisade_jobs::{Jobs, UnfinishedJob};
use palisade_state::{Tx, View};

/// Records of one transaction, few enough that large ones fit.
const BATCH: usize = 10;

const HOW_TO_KEEP: &str = "once the cluster runs, use the new context to revoke again what you revoked after the backup, \
    and keep the rest with `palisade auth keep --restored`";

/// Commits a transaction, and returns the state after it.
pub type Commit<'a> = &'a mut dyn FnMut(Tx) -> Result<View>;

fn each<T>(
    items: &[T],
    (view, commit): (&mut View, Commit<'_>),
    change: impl Fn(&mut Tx, &T) -> Result<()>,
) -> Result<()> {
    for batch in items.chunks(BATCH) {
        let mut tx = Tx::new(view.clone());
        batch.iter().try_for_each(|item| change(&mut tx, item))?;
        for table in tx.written_tables() {
            debug_assert_eq!(TableFate::of(table), Some(TableFate::Changed), "RES-4: {table}");
        }
        if !tx.is_empty() {
            *view = commit(tx)?;
        }
    }
    Ok(())
}

fn must_cancel(view: &View, job: &UnfinishedJob) -> Result<bool> {
    let (_, steps) = Jobs::default().plan(view, &job.id)?;
    let kinds: BTreeSet<&str> = steps.iter().map(|step| step.kind.as_str()).collect();
    for kind in kinds {
        let cancels = match StepFate::of(kind).unwrap_or(StepFate::Continues) {
            StepFate::Continues => false,
            StepFate::CancelsJob => true,
            StepFate::CancelsJobUntilEnded => !job.remaining_steps(view, kind)?.is_empty(),
        };
        if cancels {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Ends the jobs, commands and power changes that must not be carried out twice.
fn end_unfinished_work(view: &mut View, commit: Commit<'_>) -> Result<()> {
    let mut jobs = Vec::new();
    for job in UnfinishedJob::all(&mut Tx::new(view.clone()), None)? {
        if must_cancel(view, &job)? {
            jobs.push(job);
        }
    }
    each(&jobs, (&mut *view, &mut *commit), |tx, job| job.abort(tx, "the cluster restore"))?;

    let mut changes = palisade_commands::expire_unrepeatable(view)?;
    changes.extend(palisade_metal::abandon_operations(view)?);
    each(&changes, (view, commit), |tx, change| change.apply(tx))
}

/// Runs before the first replica of a new epoch starts. `as_of_ms` is the wall-clock time of the records, and `now_ms` the
/// present one. With `awaits_agents`, each agent gets time to find the cluster before its node is lost.
///
/// # Errors
/// A record cannot be read, or a commit fails.
pub fn prepare(
    mut view: View,
    (as_of_ms, now_ms): (u64, u64),
    awaits_agents: bool,
    commit: Commit<'_>,
) -> Result<()> {
    if awaits_agents {
        each(
            &palisade_inventory::nodes_to_await(&view)?,
            (&mut view, commit),
            palisade_inventory::await_agent,
        )?;
    }
    each(&palisade_inventory::remaining_nodes(&view)?, (&mut view, commit), |tx, node| {
        palisade_inventory::expect_newer_key(tx, node, as_of_ms)?;
        palisade_volumes::await_report(tx, node)
    })?;
    each(
        &palisade_volumes::volume_ids(&view)?,
        (&mut view, commit),
        palisade_volumes::await_confirmation,
    )?;
    end_unfinished_work(&mut view, commit)?;
    each(&palisade_batch::schedule_keys(&view)?, (&mut view, commit), |tx, key| {
        palisade_batch::skip_runs_before_restore(tx, key, now_ms)
    })?;
    // One of these rows can take half a transaction.
    for change in palisade_ingress::await_protections(&view)? {
        each(&[change], (&mut view, commit), |tx, one| one.apply(tx))?;
    }
    // `SPEC-2`: an agent ignores its spec until that has a fence of the new epoch.
    each(&node_spec::nodes(&view), (&mut view, commit), |tx, node| {
        Ok(tx.enqueue(NODE_SPEC_KIND, node)?)
    })
}

/// Runs after [`prepare`] if no node is left. It records the rebuild, and keeps the places of the former nodes for the
/// machines with these host names. Returns a line for each setting that it changes.
///
/// # Errors
/// A record cannot be read, or a commit fails.
pub fn rebuild(
    mut view: View,
    mut rebuild: Rebuild,
    hostnames: &[String],
    commit: Commit<'_>,
) -> Result<Vec<String>> {
    let with_data = palisade_workloads::nodes_with_volumes(&view)?;
    rebuild.successors = palisade_inventory::successors(&view, hostnames, &with_data)?;
    let former = palisade_inventory::remaining_nodes(&view)?;
    each(&former, (&mut view, commit), palisade_inventory::remove_former)?;
    each(&palisade_volumes::volume_ids(&view)?, (&mut view, commit), palisade_volumes::mark_lost)?;

    let mut tx = Tx::new(view);
    let notes = palisade_ingress::fit_to_successors(&mut tx, &rebuild.successors)?;
    rebuild.write(&mut tx)?;
    commit(tx)?;
    Ok(notes)
}

/// Ends or suspends the access in `backup` that `trust` does not cover at the wall-clock time `now_ms`. `view` is the
/// restored state, which may have a new admin token. Returns a line for each change, and one that says how to undo
/// suspensions.
///
/// # Errors
/// A record cannot be read, or a commit fails.
pub fn revoke(
    (backup, mut view): (&View, View),
    trust: Trust<'_>,
    now_ms: u64,
    commit: Commit<'_>,
) -> Result<Vec<String>> {
    let trust =
        if palisade_state::planted::named("revocations-forgotten") { Trust::Backup } else { trust };
    let mut all = palisade_iam::revocations(backup, trust, now_ms)?;
    all.extend(palisade_signin::revocations(backup, trust)?);
    all.extend(palisade_inventory::revocations(backup, trust, now_ms)?);
    all.extend(palisade_pki::revocations(backup, trust)?);
    each(&all, (&mut view, commit), |tx, one| one.apply(tx))?;

    let suspensions = palisade_iam::suspensions(backup, &view, trust)?;
    each(&suspensions, (&mut view, commit), |tx, one| one.apply(tx))?;
    let advice = (!suspensions.is_empty()).then(|| HOW_TO_KEEP.to_owned());

    let summaries = all.into_iter().chain(suspensions).map(|one| one.summary);
    Ok(summaries.chain(advice).filter(|line| !line.is_empty()).collect())
}
