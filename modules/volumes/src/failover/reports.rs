//! Records what nodes report about their pairs, and grants the leases of primaries.

use palisade_contract::{
    Code, Context, Error, NodeId, Result,
    ports::{Nodes, Port},
    volumes::PairReports,
};
use palisade_instances::pairs::{self, IN_SYNC_MS, Lag, PairRow, Reported, Stage};
use palisade_node_config::failover::{Answer, PairReport, Problem, Progress, Report, Role};
use palisade_state::{Tx, planted};

use super::{lease_limit, records};

const REPORT_BYTES_MAX: usize = 1 << 20;
const MESSAGE_CHARS_MAX: usize = 400;
/// The most pairs that one report changes. The next report comes soon, and has the others again.
const CHANGES_MAX: usize = 50;

pub(crate) struct Reports(pub Port<dyn Nodes>);

impl PairReports for Reports {
    fn answer(&self, cx: &Context, tx: &mut Tx, node: &NodeId, json: &[u8]) -> Result<Vec<u8>> {
        let report = parse(json)?;
        let mut answer = self.record_all(tx, node, &report)?;
        match &report.shutdown {
            None => answer.yielding = super::faults::judge(cx, tx, node, &report)?,
            Some(shutdown) => answer.awaited = super::shutdown::advance(cx, tx, node, shutdown)?,
        }
        serde_json::to_vec(&answer).map_err(Error::internal)
    }

    fn report(&self, tx: &mut Tx, node: &NodeId, json: &[u8]) -> Result<Vec<u8>> {
        serde_json::to_vec(&self.record_all(tx, node, &parse(json)?)?).map_err(Error::internal)
    }
}

fn parse(json: &[u8]) -> Result<Report> {
    if json.len() > REPORT_BYTES_MAX {
        return Err(Error::new(Code::TooLarge, "the report is too large"));
    }
    serde_json::from_slice(json)
        .map_err(|_| Error::new(Code::InvalidInput, "the report is malformed"))
}

/// What is stored of a node's message.
pub(super) fn printable(message: &str) -> String {
    message.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
}

impl Reports {
    fn record_all(&self, tx: &mut Tx, node: &NodeId, report: &Report) -> Result<Answer> {
        let (mut answer, mut changes) = (Answer::default(), 0);
        for before in pairs::on_node(tx.view(), node.as_str())? {
            let Some(own) = report.pairs.get(&before.id) else { continue };
            let mut pair = before.clone();
            if grants_lease(&before, node, own) {
                if lease_limit::allows(&before, own) {
                    answer.leases.insert(before.id.clone(), before.term);
                }
                lease_limit::follow(self.0.get()?.as_ref(), tx.view(), &mut pair, own)?;
            }

            record(&mut pair, node, report.port, own, tx.view().clock().now_ms);
            if pair != before && changes < CHANGES_MAX {
                changes += 1;
                records::save(tx, &pair)?;
                if let Stage::Switch { waker: (kind, key), .. } = &pair.stage {
                    tx.enqueue(kind, key)?;
                }
            }
        }
        Ok(answer)
    }
}

/// `PAIR-1`, `PAIR-4`
fn grants_lease(pair: &PairRow, node: &NodeId, report: &PairReport) -> bool {
    pair.primary.node == *node
        && report.role == Role::Primary
        && report.term == pair.term
        && pair.restored.is_none()
        && (pair.stage != Stage::Takeover || planted::named("lease-during-takeover"))
}

/// A late report can replace a newer one until the next arrives. That only delays a promotion: what a standby has
/// reported as sealed or switched stays true.
fn record(pair: &mut PairRow, node: &NodeId, port: u16, report: &PairReport, now_ms: u64) {
    let role = if pair.primary.node == *node { Role::Primary } else { Role::Standby };
    let is_current = report.term == pair.term && report.role == role;

    for end in pair.ends_mut().filter(|end| end.node == *node) {
        if port != 0 {
            end.port = port;
        }
        end.disk_term = end.disk_term.max(report.term);
        if is_current {
            end.reported = Some(summary(end.reported.take().unwrap_or_default(), report, now_ms));
        }
    }

    let has_kept_its_writes = report.progress != Progress::Preparing && !report.has_unsent;
    if is_current && role == Role::Standby && has_kept_its_writes {
        for member in &mut pair.members {
            member.unsent = None;
        }
    }
}

/// What to record of a report. It equals `before` unless something meaningful has changed.
fn summary(before: Reported, report: &PairReport, now_ms: u64) -> Reported {
    Reported {
        progress: report.progress,
        round_term: report.round.map(|round| round.term),
        lag: lag(before.lag, report, now_ms),
        problem: match (&report.problem, before.problem) {
            (Some(new), Some(old)) if new.kind == old.kind => Some(old),
            (Some(new), _) => Some(Problem::new(new.kind, printable(&new.message))),
            (None, _) => None,
        },
    }
}

fn lag(before: Lag, report: &PairReport, now_ms: u64) -> Lag {
    let Some(age_ms) = report.age_ms else { return Lag::Unknown };
    if report.progress == Progress::Sealed {
        return Lag::Final { ms: age_ms };
    }
    if age_ms <= IN_SYNC_MS {
        return Lag::InSync;
    }

    let since_ms = now_ms.saturating_sub(age_ms);
    match before {
        Lag::Behind { since_ms: known_ms } if known_ms.abs_diff(since_ms) <= IN_SYNC_MS => before,
        _ => Lag::Behind { since_ms },
    }
}
