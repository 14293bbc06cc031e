//! The functions that compute a replica's metrics.
//!
//! # Invariants
//! - `METRICS-1` Only the leader exports the metrics of the replicated state.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Mutex, PoisonError},
};

use palisade_state::View;

use crate::Samples;

/// What a collector reads.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scrape {
    /// The state. All collectors of one scrape see the same revision.
    pub view: View,
    /// The time of the scrape, in Unix milliseconds.
    pub wall_ms: u64,
}

type Collect = dyn FnMut(&Scrape, &mut Samples) -> Result<(), String> + Send;

struct Entry {
    is_cluster_wide: bool,
    collect: Box<Collect>,
}

/// The service to which modules add their metrics in `start`: `cx.optional_service::<Collectors>()`. A process that serves
/// no metrics does not provide it.
///
/// Collectors run one at a time, on a thread that may block. Adding a name again replaces its collector.
#[derive(Default)]
pub struct Collectors(Mutex<BTreeMap<&'static str, Entry>>);

impl Collectors {
    /// Adds metrics of the replicated state. Only the leader computes and exports them.
    pub fn cluster<E: Display>(
        &self,
        name: &'static str,
        collect: impl FnMut(&Scrape, &mut Samples) -> Result<(), E> + Send + 'static,
    ) {
        self.add(name, true, collect);
    }

    /// Adds metrics that each replica exports about itself.
    pub fn replica<E: Display>(
        &self,
        name: &'static str,
        collect: impl FnMut(&Scrape, &mut Samples) -> Result<(), E> + Send + 'static,
    ) {
        self.add(name, false, collect);
    }

    fn add<E: Display>(
        &self,
        name: &'static str,
        is_cluster_wide: bool,
        mut collect: impl FnMut(&Scrape, &mut Samples) -> Result<(), E> + Send + 'static,
    ) {
        let collect: Box<Collect> = Box::new(move |scrape, samples| {
            collect(scrape, samples).map_err(|error| error.to_string())
        });
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(name, Entry { is_cluster_wide, collect });
    }

    /// Runs the collectors. One that fails exports nothing, and `palisade_collector_success` shows that.
    #[must_use]
    pub fn collect(&self, view: View, wall_ms: u64, is_leader: bool) -> Samples {
        let (scrape, mut samples) = (Scrape { view, wall_ms }, Samples::default());
        let mut outcomes = Vec::new();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // METRICS-1
        for (name, entry) in all.iter_mut().filter(|(_, one)| is_leader || !one.is_cluster_wide) {
            let mut own = Samples::default();
            let outcome = (entry.collect)(&scrape, &mut own);
            outcomes.push((*name, outcome.is_ok()));
            match outcome {
                Ok(()) => samples.append(own),
                Err(error) => tracing::warn!(collector = name, error, "cannot collect metrics"),
            }
        }
        let help = "Whether a group of metrics could be computed for this scrape.";
        let success = samples.gauge("palisade_collector_success", help);
        for (name, is_ok) in outcomes {
            success.add(&[("collector", name)], is_ok.into());
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, memory::MemoryStore};

    use super::*;

    #[test]
    fn only_the_leader_exports_the_state_and_a_failure_costs_one_group() {
        let all = Collectors::default();
        let one = |name, outcome: Result<(), &'static str>| {
            move |_: &Scrape, samples: &mut Samples| {
                samples.gauge(name, "").set(1.0);
                outcome
            }
        };
        all.cluster("state", one("state", Ok(())));
        all.replica("broken", one("broken", Err("corrupt")));
        all.replica("own", one("own", Ok(())));
        for (is_leader, state) in [(true, Some(1.0)), (false, None)] {
            let samples = all.collect(MemoryStore::default().view(), 0, is_leader);
            let values = ["state", "own", "broken"].map(|name| samples.value(name, &[]));
            assert_eq!(values, [state, Some(1.0), None], "METRICS-1");
            let success =
                |name| samples.value("palisade_collector_success", &[("collector", name)]);
            assert_eq!(["state", "own", "broken"].map(success), [state, Some(1.0), Some(0.0)]);
        }
    }
}
