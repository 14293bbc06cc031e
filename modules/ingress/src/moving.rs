//! Keeps the nodes that the ingress is moved away from, until a chosen node listens and reaches the instances.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_node_config::ingress::{Backend, Candidate, Report, Target};
use palisade_state::{Tx, View};

use crate::{
    addresses::status,
    members::{self, Problem},
    records::{BACKENDS, ONLY, REPORTS, SETTINGS, SettingsRow, get},
    reports::Reported,
};

pub(crate) const KIND: &str = "ingress.move";
/// These keep the settings and the routers' reports within their sizes.
const LEAVING_MAX: usize = 256;
const BACKENDS_MAX: usize = 50;
const TARGETS_MAX: usize = 5;
/// How long a new node's tunnel may take before a failed test is reported.
const PATIENCE_SECONDS: u64 = 20;

/// Notes in new settings which nodes keep serving. Call it before they are stored.
pub(crate) fn begin(cx: &Context, tx: &mut Tx, row: &mut SettingsRow) -> Result<()> {
    let chosen = members::selected(cx, tx.view(), row)?;
    let serving = members::active(cx, tx.view())?;
    keep_others(tx, row, &chosen, serving)
}

/// Keeps a node that is about to lose the selector's labels.
pub(crate) fn relabel(cx: &Context, tx: &mut Tx, before: &Node, after: &Node) -> Result<()> {
    let mut row = tx.get(&SETTINGS, &ONLY.to_owned())?.unwrap_or_default();
    // A node that gets its labels back ends a move.
    if !row.leaving.is_empty() {
        row.leaving.clear();
        tx.enqueue(KIND, ONLY)?;
    }
    if !members::selects(&row, before) || members::selects(&row, after) {
        return Ok(());
    }

    let mut chosen = members::selected(cx, tx.view(), &row)?;
    chosen.retain(|node| node.id != after.id);
    // A restarted agent brings its labels with its session, which the view does not have yet.
    let mut serving = members::active(cx, tx.view())?;
    serving.retain(|(node, _)| node.id != after.id);
    let report = get(&REPORTS, tx.view(), after.id.as_str())?;
    if let Some(report) = report {
        serving.push((Arc::new(after.clone()), Arc::new(report)));
    }

    keep_others(tx, &mut row, &chosen, serving)?;
    if !row.leaving.is_empty() {
        tx.put(&SETTINGS, &ONLY.to_owned(), &row)?;
    }
    Ok(())
}

fn keep_others(
    tx: &mut Tx,
    row: &mut SettingsRow,
    chosen: &[Node],
    mut leaving: Vec<Reported>,
) -> Result<()> {
    let view = tx.view();
    // Nodes on one machine cannot listen at the same time.
    let is_local = row.listen.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if is_local {
        return Ok(());
    }

    let addresses = BTreeSet::from_iter(chosen.iter().map(|node| &node.facts.address));
    leaving.retain(|(node, report)| {
        report.listening && node.has_current_reports() && !addresses.contains(&node.facts.address)
    });
    if leaving.is_empty() {
        return Ok(());
    }

    let mut seen = BTreeSet::new();
    for (key, stored) in BACKENDS.all(view)? {
        let known = seen.len();
        seen.extend(tests(&stored.value.backend).into_iter().map(|(_, test)| test.address));
        if seen.len() > known && row.sample.len() < BACKENDS_MAX {
            row.sample.insert(key);
        }
    }

    if !row.sample.is_empty() {
        row.leaving = leaving.iter().take(LEAVING_MAX).map(|(node, _)| node.id.key()).collect();
        tx.enqueue(KIND, ONLY)?;
    }
    Ok(())
}

/// The candidates that a backend of the sample gets, by name.
pub(crate) fn tests(backend: &Backend) -> Vec<(String, Candidate)> {
    let test = |target: &Target| {
        let mut candidate = Candidate::default();
        candidate.address.clone_from(&target.address);
        candidate.ports = backend
            .routes
            .iter()
            .filter_map(|route| target.ports.get(&route.port).copied())
            .collect();
        (format!("{}/move", target.instance), candidate)
    };
    backend.targets.iter().take(TARGETS_MAX).map(test).collect()
}

/// A candidate that a chosen node must reach.
struct RequiredTest {
    backend: String,
    name: String,
}

/// The tests of the sample, except those that fail on all leaving nodes too.
fn required(view: &View, row: &SettingsRow) -> Result<Vec<RequiredTest>> {
    let mut leaving_reports = Vec::new();
    for id in &row.leaving {
        leaving_reports.extend(get(&REPORTS, view, id)?);
    }

    let mut required = Vec::new();
    for key in &row.sample {
        for (name, _) in tests(&get(&BACKENDS, view, key)?.unwrap_or_default().backend) {
            let fails = |report: &Report| {
                report.unreachable.get(key).is_some_and(|names| names.contains_key(&name))
            };
            if !leaving_reports.iter().all(fails) {
                required.push(RequiredTest { backend: key.clone(), name });
            }
        }
    }
    Ok(required)
}

enum Verdict {
    Serves,
    Starting,
    Fails(String),
}

fn judge(view: &View, row: &SettingsRow, node: &Node, tests: &[RequiredTest]) -> Result<Verdict> {
    let report = get(&REPORTS, view, node.id.as_str())?.unwrap_or_default();
    if !report.listening || !node.has_current_reports() {
        let problem = members::problems(view, row, node)?
            .into_iter()
            .find(|problem| *problem != Problem::Starting);
        return Ok(match problem {
            Some(why) => Verdict::Fails(format!("{}: {why}", node.name)),
            None => Verdict::Starting,
        });
    }
    if !report.probes {
        return Ok(Verdict::Serves);
    }

    let mut verdict = Verdict::Serves;
    for RequiredTest { backend, name } in tests {
        let failure = report.unreachable.get(backend).and_then(|names| names.get(name));
        if let Some(failure) = failure.filter(|failure| failure.seconds >= PATIENCE_SECONDS) {
            return Ok(Verdict::Fails(format!(
                "{} cannot connect to {}",
                node.name, failure.reason
            )));
        }
        if !report.reached.get(backend).is_some_and(|names| names.contains(name)) {
            verdict = Verdict::Starting;
        }
    }
    Ok(verdict)
}

/// Why no chosen node can serve yet, as the leaving nodes' problem.
pub(crate) fn obstacle(cx: &Context, view: &View, row: &SettingsRow) -> Result<Option<Problem>> {
    if row.leaving.is_empty() || !row.enabled {
        return Ok(None);
    }

    let chosen = SettingsRow { leaving: BTreeSet::new(), ..row.clone() };
    let tests = required(view, row)?;
    let mut is_starting = false;
    let mut why = "there is none".to_owned();
    for node in members::selected(cx, view, &chosen)? {
        match judge(view, row, &node, &tests)? {
            Verdict::Serves => return Ok(None),
            Verdict::Starting => is_starting = true,
            Verdict::Fails(reason) => why = reason,
        }
    }

    if is_starting {
        return Ok(Some(Problem::Starting));
    }
    Ok(Some(Problem::Other(format!("it keeps serving until a chosen node can ({why})"))))
}

/// Why the leaving nodes must keep serving: an [`obstacle`], or a public address that has not followed yet.
pub(crate) fn delay(cx: &Context, view: &View, row: &SettingsRow) -> Result<Option<Problem>> {
    if let Some(why) = obstacle(cx, view, row)? {
        return Ok(Some(why));
    }
    for node in &row.leaving {
        if row.enabled && status::is_on(view, node)? {
            let stuck = "it keeps serving until the public address can move; see `palisade ingress addresses`";
            let is_moving = status::awaited(cx, view, node)?.is_some();
            return Ok(Some(if is_moving {
                Problem::Starting
            } else {
                Problem::Other(stuck.to_owned())
            }));
        }
    }
    Ok(None)
}

fn converge(cx: &Context, tx: &mut Tx) -> Result<()> {
    let mut row = tx.get(&SETTINGS, &ONLY.to_owned())?.unwrap_or_default();
    if row.leaving.is_empty() || delay(cx, tx.view(), &row)?.is_some() {
        return Ok(());
    }

    row.leaving.clear();
    row.sample.clear();
    tx.put(&SETTINGS, &ONLY.to_owned(), &row)?;
    crate::spread::wake(tx)?;
    crate::addresses::wake(tx)?;
    palisade_capacity::reserved::changed(tx)
}

/// Ends a move. Each report of a router wakes it.
pub(crate) struct Move;

impl Reconciler for Move {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        if SettingsRow::read(view)?.leaving.is_empty() {
            return Ok(Vec::new());
        }
        Ok(vec![ONLY.to_owned()])
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| converge(&cx.context, tx)).await?;
            Ok(Run::Done)
        })
    }
}
