//! A harm, and its kinds.

use std::{fmt, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Code, Error, abridged, effects::Effect};

/// A kind of harm, by the name under which a user allows it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HarmKind {
    /// Data stays on a disk, but its service no longer gets it.
    StrandData,
    /// Volumes or backups are deleted.
    DeleteData,
    /// A route loses a protection.
    OpenRoute,
    /// A route loses the route of its forward auth.
    BreakAuth,
    /// No ingress node is left to serve the routes.
    StopIngress,
    /// An app returns to a deploy that did not succeed.
    FailedDeploy,
    /// A preview or a staging copy gets access to the data of the app that it copies.
    ShareData,
    /// A volume that would fail over no longer does. This is never more than a warning.
    EndFailover,
    /// An app that is apart from others gets a network with them.
    JoinNetwork,
    /// A one-off step runs although no snapshot could be taken before it.
    NoUndo,
}

impl HarmKind {
    /// Every kind.
    pub const ALL: &'static [Self] = &[
        Self::StrandData,
        Self::DeleteData,
        Self::OpenRoute,
        Self::BreakAuth,
        Self::StopIngress,
        Self::FailedDeploy,
        Self::ShareData,
        Self::EndFailover,
        Self::JoinNetwork,
        Self::NoUndo,
    ];

    /// Its name in `--allow` and in responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::StrandData => "strand-data",
            Self::DeleteData => "delete-data",
            Self::OpenRoute => "open-route",
            Self::BreakAuth => "break-auth",
            Self::StopIngress => "stop-ingress",
            Self::FailedDeploy => "failed-deploy",
            Self::ShareData => "share-data",
            Self::EndFailover => "end-failover",
            Self::JoinNetwork => "join-network",
            Self::NoUndo => "no-undo",
        }
    }

    /// Whether it destroys data or opens access. A warning is never enough for that.
    #[must_use]
    pub fn is_severe(self) -> bool {
        match self {
            Self::DeleteData | Self::OpenRoute | Self::JoinNetwork => true,
            Self::StrandData
            | Self::BreakAuth
            | Self::StopIngress
            | Self::FailedDeploy
            | Self::ShareData
            | Self::EndFailover
            | Self::NoUndo => false,
        }
    }
}

impl fmt::Display for HarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for HarmKind {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name).ok_or_else(|| {
            let names = Vec::from_iter(Self::ALL.iter().map(|kind| kind.name())).join(", ");
            let detail = format!("{:?} is not a kind of harm; use {names}", abridged(name));
            Error::new(Code::InvalidInput, detail)
        })
    }
}

/// Which consent a harm needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Needs {
    Nothing,
    AnyConsent,
    ExplicitConsent,
}

/// What a change would damage.
#[derive(Clone, Debug)]
pub struct Harm {
    pub(super) kind: HarmKind,
    subject: String,
    pub(super) message: String,
    pub(super) hint: String,
    pub(super) code: Code,
    pub(super) needs: Needs,
    pub(super) may_be_temporary: bool,
    pub(super) effects: Vec<Effect>,
}

impl Harm {
    /// A harm to a resource such as `volume/db-1.data`. The caller reads the message, so it must name nothing of
    /// another tenant.
    #[must_use]
    pub fn new(kind: HarmKind, subject: String, message: String) -> Self {
        Self {
            kind,
            subject,
            message,
            hint: String::new(),
            code: Code::InvalidState,
            needs: Needs::AnyConsent,
            may_be_temporary: false,
            effects: Vec::new(),
        }
    }

    /// Says how to avoid it.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: hint.into(), ..self }
    }

    /// Sets the code of its refusal. The default is `INVALID_STATE`.
    #[must_use]
    pub fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    /// Adds an effect to the plan that approvers see, which decides whether the call is held for them.
    #[must_use]
    pub fn with_effect(mut self, effect: Effect) -> Self {
        self.effects.push(effect);
        self
    }

    /// Marks a likely mistake. A call needs a flag for it, even if its method implies its kind.
    #[must_use]
    pub fn needing_explicit_consent(self) -> Self {
        Self { needs: Needs::ExplicitConsent, ..self }
    }

    /// Marks a mere risk, which is listed and never refused.
    #[must_use]
    pub fn needing_no_consent(self) -> Self {
        Self { needs: Needs::Nothing, ..self }
    }

    /// Marks a harm that a later step of the same job can end, such as a route that one service gives up before
    /// another takes it. See [`Consent::rehearsed`](super::Consent::rehearsed).
    #[must_use]
    pub fn possibly_temporary(self) -> Self {
        Self { may_be_temporary: true, ..self }
    }

    pub(super) fn reported(self, allowed: bool) -> ReportedHarm {
        let Self { kind, subject, message, hint, .. } = self;
        ReportedHarm { kind, subject, message, hint, allowed }
    }
}

/// A harm that a call has done, or in a dry run would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Harm")]
#[non_exhaustive]
pub struct ReportedHarm {
    /// Its kind.
    pub kind: HarmKind,
    /// The resource, such as `volume/db-1.data`.
    pub subject: String,
    /// What happens.
    pub message: String,
    /// How to avoid it. It may be empty.
    pub hint: String,
    /// Whether the caller has consented. Otherwise this is a warning.
    pub allowed: bool,
}
