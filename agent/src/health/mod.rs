//! Health checks: the probes, and the pure logic that evaluates their results.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_proto::agent::{HealthCheck, InstanceSpec, health_check::Kind};

mod endpoint;
mod http;
mod image;
mod output;
mod probe;

pub(crate) use image::with_image_check;
pub(crate) use output::summarise;
pub use probe::NetProber;

const INTERVAL_MS: u64 = 5_000;
const TIMEOUT_MS: u64 = 2_000;
const HEALTHY_THRESHOLD: u32 = 1;
const UNHEALTHY_THRESHOLD: u32 = 3;
/// The first probes after a start come quickly, so that health is noticed quickly.
/// Each delay is a quarter longer than the one before.
const QUICK_INITIAL: Duration = Duration::from_millis(10);
/// The same for probes that start a process, which cost far more.
const QUICK_INITIAL_EXEC: Duration = Duration::from_millis(40);
const QUICK_MAX: Duration = Duration::from_secs(1);
/// How often the output of a check that keeps failing is updated. Each change is a write to the replicated log.
const OUTPUT_EVERY: Duration = Duration::from_secs(10);
/// How often a probe that is due checks whether its instance is still paused.
const PAUSE_POLL: Duration = Duration::from_millis(100);

/// How long a run stays healthy while nobody can confirm that it continues. A quick restart of an engine fits in it.
pub(crate) const UNCONFIRMED_GRACE: Duration = Duration::from_secs(5);

/// What is known about an instance that has a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// Not known yet.
    Unknown {
        /// The last probe's error; empty before the first probe.
        last_error: String,
    },
    /// It passes.
    Healthy,
    /// It fails.
    Unhealthy {
        /// The last probe's error.
        last_error: String,
    },
}

/// What to probe.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The instance.
    pub id: String,
    /// The driver that runs it.
    pub driver: String,
    /// The kind of probe.
    pub kind: Kind,
}

/// Runs probes. The caller enforces the timeout.
pub trait Prober: Send + Sync + 'static {
    /// Runs one probe. The error is a human-readable message.
    fn probe(&self, probe: Probe) -> BoxFuture<'static, Result<(), String>>;
}

/// Counts the results of one run's probes.
#[derive(Clone, Debug)]
pub(crate) struct Monitor {
    run: u32,
    kind: Kind,
    interval: Duration,
    timeout: Duration,
    start_period_end: Duration,
    healthy_threshold: u32,
    unhealthy_threshold: u32,
    health: Health,
    passed: u32,
    failed: u32,
    quick: Duration,
    next_at: Duration,
    probing: bool,
    restart_after: Option<Duration>,
    unhealthy_since: Option<Duration>,
    /// When the output of an unhealthy run was last updated.
    output_at: Duration,
    /// Since when probes have been discarded for lack of the driver.
    skipped_since: Option<Duration>,
    /// The last probe failed, and was discarded because of a pause.
    was_excused: bool,
}

impl Monitor {
    /// For a run that began at `now`; `None` when the spec has no check.
    #[must_use]
    pub(crate) fn new(spec: &InstanceSpec, run: u32, now: Duration) -> Option<Self> {
        let check: &HealthCheck = spec.health.as_ref()?;
        let mut kind = check.kind.clone()?;
        let first_port = spec.ports.first().map_or(0, |port| port.port);
        match &mut kind {
            Kind::Http(http) if http.port == 0 => http.port = first_port,
            Kind::Tcp(tcp) if tcp.port == 0 => tcp.port = first_port,
            _ => {}
        }
        let or = |value: u64, default: u64| if value == 0 { default } else { value };
        let interval = Duration::from_millis(or(check.interval_ms, INTERVAL_MS));
        let unhealthy_threshold = match check.unhealthy_threshold {
            0 => UNHEALTHY_THRESHOLD,
            threshold => threshold,
        };
        // Without a start period, a program still gets as long as its regular probes would take. The fast initial
        // probes must not mark it unhealthy.
        let start_period = match check.start_period_ms {
            0 => interval.saturating_mul(unhealthy_threshold),
            ms => Duration::from_millis(ms),
        };
        let quick = if matches!(kind, Kind::Exec(_)) { QUICK_INITIAL_EXEC } else { QUICK_INITIAL };
        Some(Self {
            run,
            kind,
            interval,
            timeout: Duration::from_millis(or(check.timeout_ms, TIMEOUT_MS)),
            start_period_end: now + start_period,
            healthy_threshold: match check.healthy_threshold {
                0 => HEALTHY_THRESHOLD,
                threshold => threshold,
            },
            unhealthy_threshold,
            health: Health::Unknown { last_error: String::new() },
            passed: 0,
            failed: 0,
            quick: quick.min(interval),
            next_at: now,
            probing: false,
            restart_after: Some(Duration::from_millis(check.restart_after_ms))
                .filter(|after| !after.is_zero()),
            unhealthy_since: None,
            output_at: now,
            skipped_since: None,
            was_excused: false,
        })
    }

    /// Counts the start period from the start of a run that began before this agent did.
    pub(crate) fn with_age(mut self, age: Duration) -> Self {
        self.start_period_end = self.start_period_end.saturating_sub(age);
        self
    }

    /// The number of the monitored run.
    #[must_use]
    pub(crate) fn run(&self) -> u32 {
        self.run
    }

    /// The current health.
    #[must_use]
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }

    /// How long a probe may take.
    #[must_use]
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// When the next probe is due; `None` while one is under way.
    #[must_use]
    pub(crate) fn next_at(&self) -> Option<Duration> {
        (!self.probing).then_some(self.next_at)
    }

    /// When the run is to be restarted if it stays unhealthy.
    #[must_use]
    pub(crate) fn restart_at(&self) -> Option<Duration> {
        Some(self.unhealthy_since?.saturating_add(self.restart_after?))
    }

    /// The probe to make now, if one is due.
    pub(crate) fn begin(&mut self, now: Duration) -> Option<Kind> {
        if self.probing || now < self.next_at {
            return None;
        }
        self.probing = true;
        Some(self.kind.clone())
    }

    /// Discards the probe under way if it needed the instance's driver, which is not available. Returns whether it did.
    /// A run that cannot be probed soon stops being healthy, but is not restarted for that.
    pub(crate) fn skip_without_driver(&mut self, now: Duration) -> bool {
        let needs_driver = matches!(self.kind, Kind::Exec(_));
        if needs_driver {
            (self.probing, self.next_at) = (false, now + self.interval);
            self.unhealthy_since = None;
            let since = *self.skipped_since.get_or_insert(now);
            // After an agent restart, the control plane may still consider a run of unknown health to be healthy.
            let may_serve = match self.health {
                Health::Healthy => true,
                Health::Unknown { .. } => now >= self.start_period_end,
                Health::Unhealthy { .. } => false,
            };
            if may_serve && now >= since + UNCONFIRMED_GRACE {
                let last_error = "the check cannot run, because its driver is not available";
                self.health = Health::Unhealthy { last_error: last_error.to_owned() };
            }
        }
        needs_driver
    }

    /// Holds back the next probe for a moment, because the run is paused.
    pub(crate) fn postpone(&mut self, now: Duration) {
        self.next_at = self.next_at.max(now + PAUSE_POLL);
    }

    /// Discards a failed probe that a pause may have overlapped, and returns whether it did. The next result counts in any
    /// case, so that frequent pauses cannot hide a failure.
    pub(crate) fn excuse_failure(&mut self, since_pause: Option<Duration>, now: Duration) -> bool {
        if self.was_excused || since_pause.is_none_or(|since| since > self.timeout) {
            return false;
        }
        self.was_excused = true;
        self.probing = false;
        self.postpone(now);
        true
    }

    /// Takes the result of the probe under way.
    pub(crate) fn finish(&mut self, result: Result<(), String>, now: Duration) {
        (self.probing, self.skipped_since) = (false, None);
        self.was_excused = false;
        match result {
            Ok(()) => {
                self.failed = 0;
                self.passed = self.passed.saturating_add(1);
                if self.passed >= self.healthy_threshold {
                    self.health = Health::Healthy;
                    self.unhealthy_since = None;
                }
            }
            Err(_) if self.unhealthy_since.is_some() && now < self.output_at + OUTPUT_EVERY => {
                self.passed = 0;
            }
            Err(last_error) => {
                self.passed = 0;
                let starting =
                    matches!(self.health, Health::Unknown { .. }) && now < self.start_period_end;
                if !starting {
                    self.failed = self.failed.saturating_add(1);
                }
                self.health = match self.health {
                    Health::Healthy if self.failed < self.unhealthy_threshold => Health::Healthy,
                    Health::Unknown { .. } if self.failed < self.unhealthy_threshold => {
                        Health::Unknown { last_error }
                    }
                    _ => {
                        self.unhealthy_since.get_or_insert(now);
                        self.output_at = now;
                        Health::Unhealthy { last_error }
                    }
                };
            }
        }
        let settled = !matches!(self.health, Health::Unknown { .. });
        let delay = if settled || (self.passed == 0 && now >= self.start_period_end) {
            self.interval
        } else {
            let quick = self.quick;
            self.quick = (quick * 5 / 4).min(QUICK_MAX).min(self.interval);
            quick
        };
        self.next_at = now + delay;
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::agent::TcpCheck;

    use super::*;

    const fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn monitor(start_period_ms: u64) -> Monitor {
        let check = HealthCheck {
            kind: Some(Kind::Tcp(TcpCheck { port: 1 })),
            interval_ms: 1000,
            start_period_ms,
            healthy_threshold: 1,
            unhealthy_threshold: 2,
            ..HealthCheck::default()
        };
        let spec = InstanceSpec { health: Some(check), ..InstanceSpec::default() };
        Monitor::new(&spec, 1, at(0)).unwrap()
    }

    #[test]
    fn failures_in_the_start_period_do_not_count_and_probes_come_quickly() {
        let mut monitor = monitor(10_000);
        let mut now = at(0);
        for _ in 0..5 {
            assert!(monitor.begin(now).is_some());
            monitor.finish(Err("refused".into()), now);
            assert!(matches!(monitor.health(), Health::Unknown { .. }));
            now = monitor.next_at().unwrap();
        }
        assert!(now < at(1000), "{now:?}");
        monitor.begin(now);
        monitor.finish(Ok(()), now);
        assert_eq!(monitor.health(), &Health::Healthy);
        assert_eq!(monitor.next_at(), Some(now + at(1000)));
    }

    #[test]
    fn a_program_that_becomes_ready_is_probed_within_a_quarter_of_its_start_time() {
        let mut monitor = monitor(10_000);
        let mut now = at(0);
        while now < at(9000) {
            monitor.finish(Err("refused".into()), now);
            let next = monitor.next_at().unwrap();
            assert!(next <= now + now / 4 + at(11), "{next:?} after {now:?}");
            now = next;
        }
    }

    #[test]
    fn so_many_failures_in_a_row_make_it_unhealthy_and_one_success_healthy_again() {
        let mut monitor = monitor(1);
        monitor.finish(Ok(()), at(10));
        monitor.finish(Err("x".into()), at(20));
        assert_eq!(monitor.health(), &Health::Healthy);
        monitor.finish(Err("x".into()), at(30));
        assert!(matches!(monitor.health(), Health::Unhealthy { .. }));
        monitor.finish(Ok(()), at(40));
        assert_eq!(monitor.health(), &Health::Healthy);
    }

    #[test]
    fn after_the_start_period_failures_count() {
        let mut monitor = monitor(100);
        monitor.finish(Err("x".into()), at(200));
        monitor.finish(Err("x".into()), at(1200));
        assert!(matches!(monitor.health(), Health::Unhealthy { .. }));
    }

    #[test]
    fn a_run_that_an_earlier_agent_started_gets_no_second_start_period() {
        let mut failing = monitor(600_000).with_age(at(700_000));
        failing.finish(Err("x".into()), at(0));
        failing.finish(Err("x".into()), at(1000));
        assert!(matches!(failing.health(), Health::Unhealthy { .. }));

        let kind = Kind::Exec(Default::default());
        let mut unchecked = Monitor { kind, ..monitor(600_000) }.with_age(at(700_000));
        unchecked.skip_without_driver(at(0));
        unchecked.skip_without_driver(UNCONFIRMED_GRACE);
        assert!(matches!(unchecked.health(), Health::Unhealthy { .. }), "SAFE-8");
    }

    #[test]
    fn restart_after_counts_from_the_start_of_the_failure_and_output_changes_slowly() {
        let mut monitor = Monitor { restart_after: Some(at(30_000)), ..monitor(1) };
        let failing = |output: &str| Health::Unhealthy { last_error: output.to_owned() };
        monitor.finish(Err("one".into()), at(1000));
        assert_eq!(monitor.restart_at(), None);
        monitor.finish(Err("two".into()), at(2000));
        monitor.finish(Err("three".into()), at(3000));
        assert_eq!(monitor.health(), &failing("two"));
        monitor.finish(Err("four".into()), at(12_000));
        assert_eq!((monitor.health(), monitor.restart_at()), (&failing("four"), Some(at(32_000))));
        monitor.finish(Ok(()), at(13_000));
        assert_eq!(monitor.restart_at(), None);
    }

    #[test]
    fn a_check_that_cannot_run_ends_health_and_causes_no_restart() {
        let kind = Kind::Exec(Default::default());
        let mut monitor = Monitor { kind, restart_after: Some(at(1)), ..monitor(1) };
        monitor.finish(Ok(()), at(0));
        assert!(monitor.skip_without_driver(at(1000)));
        assert_eq!(monitor.health(), &Health::Healthy);
        monitor.skip_without_driver(at(1000) + UNCONFIRMED_GRACE);
        assert!(matches!(monitor.health(), Health::Unhealthy { .. }), "SAFE-8");
        assert_eq!(monitor.restart_at(), None);
        monitor.finish(Ok(()), at(9000));
        assert_eq!(monitor.health(), &Health::Healthy);
    }

    #[test]
    fn a_pause_excuses_one_failure_at_a_time() {
        let mut monitor = monitor(1);
        monitor.begin(at(0));
        assert!(!monitor.excuse_failure(None, at(0)));
        assert!(!monitor.excuse_failure(Some(at(60_000)), at(0)));
        assert!(monitor.excuse_failure(Some(at(5)), at(0)));
        assert!(monitor.begin(PAUSE_POLL).is_some());
        assert!(!monitor.excuse_failure(Some(at(5)), PAUSE_POLL));
    }

    #[test]
    fn a_probe_under_way_is_not_begun_twice() {
        let mut monitor = monitor(100);
        assert!(monitor.begin(at(0)).is_some());
        assert!(monitor.begin(at(5000)).is_none());
    }
}
