//! `APP-2`: no instance of a release starts before that release's one-off step has succeeded.

use std::collections::BTreeSet;

use palisade_proto::agent::InstanceSpec;

use super::{
    super::{super::observer::Observer, programs::variable},
    Process, RELEASE,
};

/// The variable that marks a workload which waits for its app's step.
pub(crate) const MIGRATED: &str = "SIM_MIGRATED";

/// The releases whose steps have exited with code 0.
#[derive(Default)]
pub(super) struct Migrations(BTreeSet<String>);

impl Migrations {
    pub(super) fn succeeded(&mut self, spec: &InstanceSpec) {
        if variable(spec, "PALISADE_STEP") == "migrate" {
            self.0.insert(variable(spec, RELEASE).to_owned());
        }
    }

    pub(super) fn begun(&self, eyes: &Observer, new: &Process) {
        let release = variable(&new.spec, RELEASE);
        if new.spec.env.contains_key(MIGRATED) {
            eyes.verify("APP-2", self.0.contains(release), || {
                format!("{new} runs release {release}, whose step has not succeeded")
            });
        }
    }
}
