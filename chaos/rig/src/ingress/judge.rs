//! The checks of an ingress run.

use std::collections::BTreeMap;

use anyhow::Result;
use palisade_chaos_common::{
    checks::{self, Verdict, Violation},
    history::History,
};

use super::load::{Batch, Client};
use crate::{fault::Fault, inject::Injected, report::Checked};

/// A check's id and claim.
pub(crate) type Check = (&'static str, &'static str);

pub(crate) const REQUESTS: Check = ("requests", "no request fails");
pub(super) const ONE_ORDER: Check =
    ("ING-3", "the CA gets one order and issues one certificate for each name and renewal");
pub(super) const KEPT: Check = ("ING-4", "a failed renewal keeps the certificate that is served");
pub(super) const UPLOAD_KEPT: Check =
    ("ING-7", "an uploaded certificate is served until it has a successor");
pub(super) const GUARDED: Check = ("ROUTER-3", "a protected path is never served");
pub(super) const WEBSOCKETS: Check = ("websocket", "an open WebSocket stays open");
pub(crate) const STEPS: Check = ("steps", "each step has its required result");

/// What the checks have found so far. A check that no step needed is not reported.
#[derive(Default)]
pub(crate) struct Findings(BTreeMap<Check, Verdict>);

impl Findings {
    pub(crate) fn record(&mut self, check: Check, subject: &str, result: Result<()>) {
        self.0.entry(check).or_default().subjects += 1;
        if let Err(error) = result {
            self.violate(check, format!("{subject}: {error:#}"), &[]);
        }
    }

    fn violate(&mut self, check: Check, message: String, evidence: &[&str]) {
        let evidence = evidence.iter().map(|line| (*line).into()).collect();
        let violation = Violation { check: check.0.to_owned(), message, evidence };
        self.0.entry(check).or_default().violations.push(violation);
    }

    pub(super) fn judge_load(&mut self, batches: &[Batch], steps: &[Injected]) {
        for batch in batches {
            let (succeeded, failures) = batch.result();
            self.0.entry(REQUESTS).or_default().subjects += succeeded;
            let (began_ms, ended_ms) = (batch.began / 1000, batch.ended / 1000);
            let during =
                steps.iter().filter(|step| step.began_ms <= ended_ms && began_ms <= step.ended_ms);
            let during: Vec<_> = during.map(|step| step.planned.fault.name()).collect();
            // An old router sends GOAWAY. h2load does not reconnect, and counts the requests that it has left as failed.
            let is_excused = batch.client == Client::H2load
                && during.contains(&Fault::UpgradeRouter.name())
                && batch.output.contains(" 0 4xx, 0 5xx");
            if !failures.is_empty() && !is_excused {
                let (client, host, during) = (batch.client, &batch.host, during.join(", "));
                let message =
                    format!("{client:?} at {host}, {began_ms} to {ended_ms} ms ({during})");
                self.violate(REQUESTS, message, &failures);
            }
        }
    }

    pub(crate) fn into_checks(self, history: &History) -> Vec<Checked> {
        let own = self.0.into_iter().map(|((id, claim), verdict)| Checked { id, claim, verdict });
        let exits = checks::ALL.into_iter().filter(|check| check.id == "exits");
        own.chain(exits.map(|check| Checked::new(&check, history))).collect()
    }
}
