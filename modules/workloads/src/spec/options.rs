//! The settings that a driver must declare support for: mounts, file options, expansion and health options.

use palisade_contract::{
    Problems,
    input::pointer_segment,
    instance_options::{HealthOptions, Task},
    node::RestartMode,
};

use super::{Span, WorkloadSpec};

const HEADERS_MAX: usize = 32;
const HEADER_BYTES_MAX: usize = 1024;

impl WorkloadSpec {
    fn health_options(&self) -> Option<HealthOptions> {
        let health = self.health.as_ref()?;
        let mut options = HealthOptions {
            restart_after_ms: health.restart_after.as_ref().map_or(0, Span::ms),
            ..Default::default()
        };
        if let Some(http) = &health.http {
            options.tls = http.tls;
            options.headers = http.headers.clone();
        }
        (options != HealthOptions::default()).then_some(options)
    }

    /// The options that all of its instances share. Mounts differ by instance and are not among them.
    pub(crate) fn shared_options(&self) -> Task {
        Task {
            files: self.task.other_files(),
            expand: self.task.expand,
            health: self.health_options(),
            stop_after_ms: self.stop_after_ms(),
            settings: self.settings(),
            ..Default::default()
        }
    }

    pub(super) fn has_options(&self) -> bool {
        !self.task.mounts.is_empty()
            || self.task.build.is_some()
            || self.shared_options() != Task::default()
    }

    pub(super) fn check_options(&self, at: &str, problems: &mut Problems) {
        self.check_mounts(at, problems);
        self.check_in_place(at, problems);
        self.check_references(&format!("{at}/task"), problems);

        let Some(health) = &self.health else { return };
        if let Some(after) = &health.restart_after {
            let here = format!("{at}/health/restartAfter");
            if self.restart.mode == RestartMode::Never {
                problems.add(here.clone(), "cannot be used with restart.mode never");
            }
            super::check::span(problems, here, after, 100);
        }

        let Some(http) = &health.http else { return };
        let at = format!("{at}/health/http/headers");
        super::check::at_most(problems, at.clone(), http.headers.len(), HEADERS_MAX);
        for (name, value) in &http.headers {
            let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
            let message = if name.is_empty() || !name.chars().all(is_token) {
                "is not a valid header name".to_owned()
            } else if value.contains(char::is_control)
                || name.len() + value.len() > HEADER_BYTES_MAX
            {
                format!("must be one line of at most {HEADER_BYTES_MAX} bytes")
            } else {
                continue;
            };
            problems.add(format!("{at}/{}", pointer_segment(name)), message);
        }
    }
}
