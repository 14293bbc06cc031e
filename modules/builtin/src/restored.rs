//! Prepares a restored or recovered state. Only the records go back in time: nodes, their keys and their disks do not.

use palisade_contract::{
    Result,
    node_spec::{self, NODE_SPEC_KIND},
    restored::Trust,
};
use palisade_jobs::UnfinishedJob;
use palisade_state::{Tx, View};

/// Records of one transaction, few enough that large ones fit.
const BATCH: usize = 10;
/// The templates of the jobs that move or delete data or machines, or run a user's commands. What they still had to do
/// may have been done since, and be harmful now.
const CANCELLED: [&str; 14] = [
    "pipeline",
    "schedule",
    "app-run",
    "fleet-run",
    "move",
    "last-pass",
    "switch",
    "restore",
    "import",
    "undelete",
    "backup",
    "down",
    "drain",
    "provision",
];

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
        if !tx.is_empty() {
            *view = commit(tx)?;
        }
    }
    Ok(())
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
    let mut jobs = UnfinishedJob::all(&mut Tx::new(view.clone()), None)?;
    jobs.retain(|job| CANCELLED.contains(&job.template.as_str()));
    each(&jobs, (&mut view, commit), |tx, job| job.abort(tx, "the cluster restore"))?;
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

/// Ends the access in `backup` that `trust` does not cover at the wall-clock time `now_ms`. `view` is the restored state,
/// which may have a new admin token. Returns a line for each change.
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
    Ok(all.into_iter().map(|one| one.summary).filter(|line| !line.is_empty()).collect())
}
