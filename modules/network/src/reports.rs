//! Stores what nodes report.

use std::net::IpAddr;

use palisade_contract::{
    Code, Context, Error, NodeId, Result, feed::NetworkReports, node::NodeStatus,
};
use palisade_node_config::network::{ProbeState, Report};
use palisade_state::Tx;

use crate::{
    node,
    records::{APPLIED, NODES, REPORTS, ReportRow, get},
};

const PROBLEMS_MAX: usize = 20;
const ROUTES_MAX: usize = 1000;
const PEERS_MAX: usize = 300;
const MESSAGE_BYTES_MAX: usize = 500;
const NAME_BYTES_MAX: usize = 253;

/// Keeps at most `bytes` of a text, without control characters.
fn shorten(text: &mut String, bytes: usize) {
    text.retain(|character| !character.is_control());
    while text.len() > bytes {
        text.pop();
    }
}

fn is_key(text: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/".contains(&byte);
    text.strip_suffix('=').is_some_and(|rest| rest.len() == 43 && rest.bytes().all(is_base64))
}

/// Parses a report, and limits it to what fits into a row.
fn parse(json: &[u8]) -> Result<Report> {
    let malformed = |why: String| {
        Error::new(Code::InvalidInput, format!("the network report is malformed: {why}"))
    };
    let mut report: Report = serde_json::from_slice(json).map_err(|e| malformed(e.to_string()))?;
    if !report.public_key.is_empty() && !is_key(&report.public_key) {
        return Err(malformed("publicKey must be 32 bytes in base64".to_owned()));
    }
    shorten(&mut report.implementation, 20);
    report.problems.truncate(PROBLEMS_MAX);
    report.problems.iter_mut().for_each(|problem| shorten(problem, MESSAGE_BYTES_MAX));
    let mut routes = Vec::from_iter(std::mem::take(&mut report.routes));
    routes.sort_by_key(|route| route.prefix());
    report.routes.extend(routes.into_iter().take(ROUTES_MAX));
    let mut peers = Vec::from_iter(std::mem::take(&mut report.peers));
    peers.sort_by_key(|(_, probe)| probe.state == ProbeState::Ok);
    for (mut name, mut probe) in peers.into_iter().take(PEERS_MAX) {
        shorten(&mut name, NAME_BYTES_MAX);
        shorten(&mut probe.endpoint, 64);
        shorten(&mut probe.message, MESSAGE_BYTES_MAX);
        report.peers.insert(name, probe);
    }
    Ok(report)
}

pub(crate) struct Reports;

impl NetworkReports for Reports {
    fn report(
        &self,
        _: &Context,
        tx: &mut Tx,
        node: &NodeId,
        source: Option<IpAddr>,
        report: &[u8],
    ) -> Result<()> {
        let (row, key) = (ReportRow { report: parse(report)?, source }, node.key());
        let before = tx.get(&REPORTS, &key)?;
        if before.as_ref() == Some(&row) {
            return Ok(());
        }
        let identity = |row: &ReportRow| (row.report.public_key.clone(), row.source);
        if before.as_ref().map(identity) != Some(identity(&row)) {
            tx.enqueue(node::KIND, &key)?;
        }
        Ok(tx.put(&REPORTS, &key, &row)?)
    }
}

/// Records which spec a node with a subnet has applied, for `MESH-2`.
pub(crate) fn record_generation(
    _: &Context,
    tx: &mut Tx,
    node: &NodeId,
    status: &NodeStatus,
) -> Result<()> {
    let (view, key) = (tx.view(), node.key());
    let has_subnet = get(&NODES, view, &key)?.is_some_and(|row| !row.subnets.is_empty());
    if has_subnet && get(&APPLIED, view, &key)? != Some(status.generation) {
        tx.put(&APPLIED, &key, &status.generation)?;
    }
    Ok(())
}
