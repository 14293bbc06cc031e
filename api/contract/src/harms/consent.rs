//! What a caller has agreed to, and the policy that decides about one harm.

use std::{collections::BTreeSet, ops::Not};

use serde::{Deserialize, Serialize};

use super::harm::{Harm, HarmKind, Needs};

/// The harms that a call may do. A job stores that of the call which submitted it. The default allows none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Consent {
    /// Given with `--allow`, or with a flag that stands for it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) explicit: BTreeSet<HarmKind>,
    /// What the method is for.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) implied: BTreeSet<HarmKind>,
    /// Only stored jobs have this. It allows nothing.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    tolerated: BTreeSet<HarmKind>,
    #[serde(skip_serializing_if = "Not::not")]
    is_automatic: bool,
    #[serde(skip_serializing_if = "Not::not")]
    is_rehearsed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Allow,
    Warn,
    Refuse,
}

impl Consent {
    /// That of a caller who allows these kinds.
    #[must_use]
    pub fn allowing(kinds: &[HarmKind]) -> Self {
        Self { explicit: kinds.iter().copied().collect(), ..Self::default() }
    }

    /// That of a change which no user has asked for, such as a revert. It covers no severe harm.
    #[must_use]
    pub fn automatic() -> Self {
        Self { is_automatic: true, ..Self::default() }
    }

    /// For the steps of a job whose result was checked as a whole. They may also do
    /// [temporary](Harm::possibly_temporary) harm.
    #[must_use]
    pub fn rehearsed(self) -> Self {
        Self { is_rehearsed: true, ..self }
    }

    /// The kinds that the caller has allowed with a flag.
    #[must_use]
    pub fn explicit_kinds(&self) -> Vec<HarmKind> {
        self.explicit.iter().copied().collect()
    }

    /// Whether the caller has allowed a kind with a flag.
    #[must_use]
    pub fn allows(&self, kind: HarmKind) -> bool {
        self.explicit.contains(&kind)
    }

    pub(super) fn decide(&self, harm: &Harm) -> Decision {
        let is_covered = match harm.needs {
            Needs::Nothing => true,
            Needs::AnyConsent => self.implied.contains(&harm.kind),
            Needs::ExplicitConsent => false,
        };
        let is_temporary = self.is_rehearsed && harm.may_be_temporary;
        if is_covered || is_temporary || self.explicit.contains(&harm.kind) {
            return Decision::Allow;
        }
        // Maintenance must stay possible, also for a job that reboots each node in turn.
        if harm.kind == HarmKind::EndFailover {
            return Decision::Warn;
        }
        // A failed deploy must come back, and nobody is there to consent. `doctor` reports what that leaves.
        if self.is_automatic && !harm.kind.is_severe() {
            return Decision::Warn;
        }
        Decision::Refuse
    }
}
