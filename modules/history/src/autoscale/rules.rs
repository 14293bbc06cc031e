//! How many instances a workload should have. Pure. The rules are those of Kubernetes' Horizontal Pod Autoscaler.

use std::collections::VecDeque;

use palisade_values::duration;
use palisade_workloads::{autoscale::Decision, spec::AutoscaleSpec};

/// The time between two decisions.
pub(super) const PERIOD_MS: u64 = 15_000;
/// A load this close to its target changes nothing.
const TOLERANCE: f64 = 0.1;
/// One step at most doubles the count, or adds this many if that is more.
const GROWTH_MIN: u32 = 4;
/// After this long without a decision, what the load was meanwhile is unknown.
const GAP_MS: u64 = 4 * PERIOD_MS;
/// Keeps a rounding error from adding an instance.
const EPSILON: f64 = 1e-9;

const UNHEALTHY: &str = "waiting for instances to become healthy";

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Percent of the CPU request.
    Cpu,
    /// Requests in a second.
    Requests,
}

/// One measure of a workload's load.
#[derive(Clone, Debug)]
pub(super) struct Metric {
    pub(super) kind: Kind,
    pub(super) target: u32,
    /// For each healthy instance its value, if it has one.
    pub(super) values: Vec<Option<f64>>,
    /// Why the values are missing or may be too low.
    pub(super) problem: Option<String>,
}

/// A workload at one moment.
pub(super) struct Input<'a> {
    pub(super) rule: &'a AutoscaleSpec,
    pub(super) count: u32,
    pub(super) is_up: bool,
    /// The state of a rollout that is not complete.
    pub(super) rollout: Option<&'a str>,
    pub(super) metrics: &'a [Metric],
    /// Logical milliseconds.
    pub(super) now_ms: u64,
}

/// What earlier decisions about a workload leave for later ones. An empty one shrinks nothing for a whole delay, so losing
/// it is safe.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// When which count was recommended. The counts fall from front to back, so the first is the highest.
    recommended: VecDeque<(u64, u32)>,
    /// The time of the last decision, and the count after it.
    last: Option<(u64, u32)>,
    grown_at_ms: Option<u64>,
}

impl Memory {
    /// Records the count that a decision has led to, which a quota may have lowered.
    pub(super) fn settle(&mut self, now_ms: u64, from: u32, to: u32) {
        self.last = Some((now_ms, to));
        if to > from {
            self.grown_at_ms = Some(now_ms);
        }
    }

    fn recommend(&mut self, now_ms: u64, count: u32) {
        self.recommended.retain(|(_, earlier)| *earlier > count);
        self.recommended.push_back((now_ms, count));
    }

    /// Adds a recommendation, and returns the highest within the delay.
    fn highest(&mut self, input: &Input<'_>, count: u32) -> u32 {
        let Input { now_ms, rule, .. } = *input;
        let is_continued = |(at_ms, left): (u64, u32)| {
            left == input.count && now_ms.saturating_sub(at_ms) <= GAP_MS
        };
        if !self.last.is_some_and(is_continued) {
            // A new leader, or a user has set the count.
            self.recommended = [(now_ms, input.count)].into();
        }
        self.recommend(now_ms, count);
        let delay_ms = rule.scale_down_delay_ms();
        self.recommended.retain(|(at_ms, _)| now_ms.saturating_sub(*at_ms) <= delay_ms);
        self.recommended.front().map_or(count, |(_, highest)| *highest)
    }
}

impl Metric {
    fn average(&self) -> Option<f64> {
        let measured = self.values.iter().flatten();
        let count = measured.clone().count();
        (count > 0).then(|| measured.fold(0.0, |sum, value| sum + value) / count as f64)
    }

    /// The count that brings the average to the target. `None` without any measurement.
    fn proposal(&self, count: u32) -> Option<u32> {
        let ratio = self.average()? / f64::from(self.target.max(1));
        let (healthy, measured) = (self.values.len(), self.values.iter().flatten().count());
        let load = ratio * measured as f64;
        let (load, instances) = match ratio > 1.0 {
            // Instances without a measurement, and those that are not healthy or do not exist yet, count as idle.
            true => (load, healthy.max(count as usize)),
            // Instances without a measurement count as at the target.
            false => (load + (healthy - measured) as f64, healthy),
        };
        let (adjusted, needed) = (load / instances as f64, (load - EPSILON).ceil() as u32);
        Some(match ratio > 1.0 {
            true if adjusted > 1.0 + TOLERANCE + EPSILON => needed.max(count),
            false if adjusted < 1.0 - TOLERANCE - EPSILON => needed.min(count),
            _ => count,
        })
    }

    fn describe(&self) -> String {
        let (average, target) = (self.average().unwrap_or_default(), self.target);
        match self.kind {
            Kind::Cpu => format!("CPU is at {average:.0}% of the request (target {target}%)"),
            Kind::Requests => {
                let digits = usize::from(average < 10.0);
                format!("each instance gets {average:.digits$} requests/s (target {target})")
            }
        }
    }

    /// Why it cannot be trusted to shrink the workload.
    fn failure(&self) -> Option<String> {
        let what = if self.kind == Kind::Cpu { "CPU" } else { "requests" };
        match (&self.problem, self.average()) {
            (Some(problem), _) => Some(format!("cannot measure {what}: {problem}")),
            (None, None) if self.values.is_empty() => Some(UNHEALTHY.to_owned()),
            (None, None) => Some(format!("waiting for the first samples of {what}")),
            (None, Some(_)) => None,
        }
    }
}

/// Decides the count. Call [`Memory::settle`] once it has been applied.
pub(super) fn decide(input: &Input<'_>, memory: &mut Memory) -> Decision {
    let Input { rule, count, now_ms, .. } = *input;
    let mut decision = Decision { count, ..Default::default() };
    if !input.is_up {
        memory.highest(input, count);
        decision.message = "inactive while the workload is stopped".to_owned();
        return decision;
    }
    let proposals = input.metrics.iter().filter_map(|one| Some((one.proposal(count)?, one)));
    let largest = proposals.max_by_key(|(proposal, _)| *proposal);
    let needed = largest.map_or(count, |(proposal, _)| proposal);
    decision.reason = largest.map(|(_, metric)| metric.describe()).unwrap_or_default();
    let wanted = rule.bound(needed);
    let failure = input.metrics.iter().find_map(Metric::failure);
    let may_shrink = failure.is_none() && input.rollout.is_none();
    let highest =
        rule.bound(memory.highest(input, if may_shrink { wanted } else { wanted.max(count) }));
    let delay = duration::exact(rule.scale_down_delay_ms());
    let healthy = input.metrics.first().map_or(0, |metric| metric.values.len());
    decision.message = if wanted > count {
        if memory.grown_at_ms.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) >= PERIOD_MS) {
            decision.count = wanted.min(count + count.max(GROWTH_MIN));
        }
        "adding instances".to_owned()
    } else if needed > rule.max {
        decision.is_limited = true;
        format!("the load needs more than the maximum of {}; raise autoscale.max", rule.max)
    } else if let Some(failure) = failure {
        failure
    } else if let Some(state) = input.rollout.filter(|_| wanted < count) {
        format!("the load is low, but no instance is removed while the rollout is {state}")
    } else if highest < count {
        decision.count = highest;
        decision.reason += &format!(", and no more were needed for {delay}");
        "removing instances".to_owned()
    } else if wanted < count {
        format!("the load is low; instances are removed once it has been low for {delay}")
    } else if healthy < count as usize {
        UNHEALTHY.to_owned()
    } else if needed < rule.min {
        "at the minimum".to_owned()
    } else {
        "the number of instances fits the load".to_owned()
    };
    decision
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn metric(values: &[Option<f64>]) -> Metric {
        Metric { kind: Kind::Requests, target: 100, values: values.to_vec(), problem: None }
    }

    /// A workload from 1 to 20 instances, which start at once.
    struct Loop {
        rule: AutoscaleSpec,
        memory: Memory,
        count: u32,
        now_ms: u64,
        rollout: Option<&'static str>,
        is_up: bool,
    }

    impl Loop {
        fn new(count: u32) -> Self {
            let rule = serde_json::from_value(json!({"max": 20, "requests": 100})).unwrap();
            Self { rule, memory: Memory::default(), count, now_ms: 0, rollout: None, is_up: true }
        }

        fn decide(&mut self, metrics: &[Metric]) -> Decision {
            self.now_ms += PERIOD_MS;
            let Self { count, now_ms, rollout, is_up, .. } = *self;
            let input = Input { rule: &self.rule, count, is_up, rollout, metrics, now_ms };
            let decision = decide(&input, &mut self.memory);
            self.memory.settle(now_ms, count, decision.count);
            self.count = decision.count;
            decision
        }

        fn under(&mut self, total: f64) -> Decision {
            self.decide(&[metric(&vec![Some(total / f64::from(self.count)); self.count as usize])])
        }

        /// The periods for which the count stays as it is under this load, up to 100.
        fn holds(&mut self, total: f64) -> usize {
            let count = self.count;
            (0..100).take_while(|_| self.under(total).count == count).count()
        }
    }

    #[test]
    fn the_proposal_is_the_load_over_the_target_outside_the_tolerance() {
        for (value, expected) in
            [(0.0, 0), (50.0, 5), (89.0, 9), (90.0, 10), (110.0, 10), (111.0, 12), (300.0, 30)]
        {
            assert_eq!(metric(&[Some(value); 10]).proposal(10), Some(expected), "{value}");
        }
        assert_eq!(metric(&[None, None]).proposal(2), None);
    }

    #[test]
    fn missing_and_unhealthy_instances_only_ever_damp_a_change() {
        let (high, low) = (Some(300.0), Some(10.0));
        for (values, count, expected, why) in [
            (&[high, high, None, None][..], 4, 6, "missing is idle when growing"),
            (&[low, low, None, None], 4, 3, "missing is at the target when shrinking"),
            (&[high, None, None, None], 4, 4, "the direction would reverse"),
            (&[high], 3, 3, "the instances that are starting will take the load"),
            (&[high, high], 3, 6, "they will not be enough"),
            (&[low], 5, 1, "instances that never started are not needed"),
            (&[Some(80.0); 6], 4, 4, "the surge of a rollout is no reason to grow"),
        ] {
            assert_eq!(metric(values).proposal(count), Some(expected), "{why}");
        }
    }

    #[test]
    fn growth_is_at_most_double_or_four_in_a_period_and_ends_at_the_maximum() {
        let mut web = Loop::new(1);
        let first = web.under(5000.0);
        assert_eq!(
            (first.count, &*first.reason),
            (5, "each instance gets 5000 requests/s (target 100)")
        );
        web.now_ms -= PERIOD_MS - 1;
        assert_eq!(web.under(5000.0).count, 5, "woken early");
        assert_eq!([(); 2].map(|()| web.under(5000.0).count), [10, 20]);
        let last = web.under(5000.0);
        assert!(last.is_limited && last.count == 20 && last.message.contains("maximum of 20"));
    }

    #[test]
    fn it_shrinks_to_the_highest_recommendation_within_the_delay() {
        let mut web = Loop::new(10);
        web.under(1000.0);
        (0..4).for_each(|_| drop(web.under(600.0)));
        assert_eq!((web.holds(0.0), web.count), (16, 6));
        assert_eq!((web.holds(0.0), web.count), (3, 1));
        assert_eq!(web.under(0.0).message, "at the minimum");
    }

    #[test]
    fn a_load_that_swings_does_not_make_the_count_flap() {
        let mut web = Loop::new(1);
        let counts = (0..400).map(|n| web.under(if n % 16 < 3 { 790.0 } else { 120.0 }).count);
        let mut counts: Vec<u32> = counts.collect();
        counts.dedup();
        assert_eq!(counts, [5, 8]);
    }

    #[test]
    fn a_new_leader_a_gap_and_a_users_count_each_start_the_delay_again() {
        let changes: [fn(&mut Loop); 3] = [
            |web| web.memory = Memory::default(),
            |web| web.now_ms += 10 * 60_000,
            |web| web.count = 7,
        ];
        for change in changes {
            let mut web = Loop::new(10);
            (0..19).for_each(|_| drop(web.under(0.0)));
            change(&mut web);
            assert_eq!((web.holds(0.0), web.count), (21, 1));
        }
    }

    #[test]
    fn the_largest_metric_wins_and_a_failing_one_prevents_only_shrinking() {
        let cpu = |value| Metric { kind: Kind::Cpu, target: 50, ..metric(&[Some(value); 4]) };
        let decision = Loop::new(4).decide(&[cpu(75.0), metric(&[Some(10.0); 4])]);
        assert_eq!(
            (decision.count, &*decision.reason),
            (6, "CPU is at 75% of the request (target 50%)")
        );
        let failing = Metric { problem: Some("node a is away".into()), ..metric(&[Some(0.0); 4]) };
        let mut web = Loop::new(4);
        for _ in 0..50 {
            let decision = web.decide(&[cpu(0.0), failing.clone()]);
            assert_eq!(
                (decision.count, &*decision.message),
                (4, "cannot measure requests: node a is away")
            );
        }
        assert_eq!(web.decide(&[cpu(100.0), failing]).count, 8);
    }

    #[test]
    fn a_rollout_prevents_shrinking_and_a_stop_prevents_everything() {
        let mut web = Loop { rollout: Some("halted"), ..Loop::new(4) };
        assert_eq!(web.under(600.0).count, 6);
        assert_eq!(web.holds(0.0), 100);
        assert!(web.under(0.0).message.ends_with("while the rollout is halted"));
        (web.rollout, web.is_up) = (None, false);
        assert_eq!((web.holds(9000.0), web.holds(0.0)), (100, 100));
        web.is_up = true;
        assert_eq!((web.holds(0.0), web.count), (20, 1));
    }
}
