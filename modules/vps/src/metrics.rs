//! Provider calls, accounts and machines, for Prometheus.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use palisade_contract::{Context, Result};
use palisade_metrics::{Collectors, Samples, Scrape, Tally};
use palisade_provider::Class;

use crate::{
    clients::Clients,
    records::{ACCOUNTS, MACHINES, Standing},
};

/// This replica's calls and errors, by provider.
#[derive(Default)]
pub(crate) struct Calls(Mutex<BTreeMap<&'static str, (u64, u64)>>);

impl Calls {
    /// Counts a call. A machine that is gone and an operation in progress are ordinary results.
    pub(crate) fn count(&self, provider: &'static str, error: Option<Class>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (calls, errors) = all.entry(provider).or_default();
        *calls += 1;
        *errors += u64::from(!matches!(error, None | Some(Class::NotFound | Class::InProgress)));
    }

    fn collect(&self, providers: &[&'static str], samples: &mut Samples) {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = || providers.iter().map(|id| (id, all.get(id).copied().unwrap_or_default()));
        let metric = samples.counter("palisade_provider_calls", "Operations at a provider.");
        counts().for_each(|(id, (calls, _))| metric.add(&[("provider", id)], calls as f64));
        let metric =
            samples.counter("palisade_provider_errors", "Failed operations at a provider.");
        counts().for_each(|(id, (_, errors))| metric.add(&[("provider", id)], errors as f64));
    }
}

pub(crate) fn register(cx: &Context, clients: &Clients) -> Result<()> {
    let Some(collectors) = cx.optional_service::<Collectors>() else { return Ok(()) };
    let providers: Vec<_> = clients.providers(cx)?.iter().map(|one| one.definition().id).collect();
    let calls = Arc::clone(&clients.calls);
    collectors.replica("provider-calls", move |_, samples| -> Result<()> {
        calls.collect(&providers, samples);
        Ok(())
    });
    let mut tally = Tally::default();
    collectors.cluster("providers", move |scrape, out| collect(&mut tally, scrape, out));
    Ok(())
}

fn collect(tally: &mut Tally<&'static str>, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    let accounts = ACCOUNTS.all(&scrape.view)?;
    let states = accounts.iter().map(|(_, row)| match row.value.standing {
        Standing::Rejected => "rejected",
        _ if !row.value.message.is_empty() => "failing",
        Standing::Checking => "checking",
        Standing::Ready => "ready",
    });
    let known = ["checking", "ready", "failing", "rejected"].map(|state| (state, state));
    let metric = samples.gauge("palisade_provider_accounts", "Provider accounts by state.");
    metric.count("state", &known, states);
    let mut phases = BTreeMap::from(["running", "failed", "lost"].map(|phase| (phase, 0.0)));
    for phase in tally.update(&scrape.view, &MACHINES, |row| row.phase())? {
        *phases.entry(*phase).or_default() += 1.0;
    }
    let metric = samples.gauge("palisade_provider_machines", "Rented machines by phase.");
    phases.into_iter().for_each(|(phase, count)| metric.add(&[("phase", phase)], count));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_results_are_not_errors() {
        let (calls, mut samples) = (Calls::default(), Samples::default());
        for error in [None, Some(Class::InProgress), Some(Class::NotFound), Some(Class::SoldOut)] {
            calls.count("a", error);
        }
        calls.collect(&["a", "b"], &mut samples);
        let value = |name, id| samples.value(name, &[("provider", id)]).unwrap();
        assert_eq!(["a", "b"].map(|id| value("palisade_provider_calls", id)), [4.0, 0.0]);
        assert_eq!(["a", "b"].map(|id| value("palisade_provider_errors", id)), [1.0, 0.0]);
    }
}
