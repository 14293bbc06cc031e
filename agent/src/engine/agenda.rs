//! Which instances need the engine's attention, and when. An idle instance is not in here.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// At most one deadline for each instance.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    by_id: BTreeMap<String, Duration>,
    by_time: BTreeSet<(Duration, String)>,
}

impl Agenda {
    /// Makes the instance due at once.
    pub(super) fn now(&mut self, id: &str) {
        self.at(id, Duration::ZERO);
    }

    /// Makes the instance due at `at`, unless it is due earlier.
    pub(super) fn at(&mut self, id: &str, at: Duration) {
        if self.by_id.get(id).is_some_and(|earlier| *earlier <= at) {
            return;
        }
        if let Some(later) = self.by_id.insert(id.to_owned(), at) {
            self.by_time.remove(&(later, id.to_owned()));
        }
        self.by_time.insert((at, id.to_owned()));
    }

    /// The earliest deadline.
    pub(super) fn next(&self) -> Option<Duration> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes and returns the instances that are due.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<String> {
        let mut due = Vec::new();
        while self.next().is_some_and(|at| at <= now)
            && let Some((_, id)) = self.by_time.pop_first()
        {
            self.by_id.remove(&id);
            due.push(id);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_is_due_once_at_its_earliest_deadline() {
        let at = Duration::from_secs;
        let mut agenda = Agenda::default();
        for (id, second) in [("a", 5), ("b", 3), ("a", 2), ("a", 9)] {
            agenda.at(id, at(second));
        }
        assert_eq!(agenda.next(), Some(at(2)));
        assert_eq!(agenda.take_due(at(2)), ["a"]);
        assert_eq!(agenda.take_due(at(10)), ["b"]);
        assert_eq!(agenda.next(), None);
    }
}
