//! Input types of the methods.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Problems,
    id::{NAME_RULE, is_name},
};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    http::url_problem,
    signature::{RULE, SigningKey},
};

/// The maximum number of patterns in a filter, and the maximum length of one.
const PATTERNS_MAX: usize = 32;
const PATTERN_MAX: usize = 256;
/// The maximum length of a description.
const DESCRIPTION_MAX: usize = 500;
/// The maximum time for which two secrets are both valid, in seconds.
const OVERLAP_MAX: u64 = 7 * 24 * 60 * 60;
/// The maximum number of dead letters that one call may name.
pub(super) const LETTERS_MAX: usize = 100;

fn overlap_default() -> u64 {
    24 * 60 * 60
}

/// Input of `subscriptions.create`.
// Must not derive `Debug`, because it holds a secret (`SEC-1`).
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CreateSubscription {
    /// The workload name, unique within its tenant: 1 to 63 lower-case letters, digits and hyphens,
    /// beginning and ending with a letter or digit.
    pub name: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The `https://` URL that receives events. Set either this or `sink`. Its path and query are never returned.
    #[schemars(extend("writeOnly" = true))]
    #[serde(default)]
    pub url: Option<String>,
    /// An event sink provided by a module, as `<id>@<version>`.
    #[serde(default)]
    pub sink: Option<String>,
    /// Event types to deliver, or their prefixes up to a dot. Default: all.
    #[serde(default)]
    pub types: Vec<String>,
    /// Subjects to deliver, or their prefixes up to a slash. Default: all.
    #[serde(default)]
    pub subjects: Vec<String>,
    /// For a cluster-scoped subscription, deliver only this tenant's events. An empty string
    /// selects only cluster-scoped events.
    #[serde(default)]
    pub of_tenant: Option<String>,
    /// The signing secret: `whsec_` followed by base64. Set either this or `secretRef`. It is never
    /// returned.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub secret: Option<String>,
    /// The name of a secret in the same tenant to sign with.
    #[serde(default)]
    pub secret_ref: Option<String>,
}

/// Input of `subscriptions.update`. Omitted fields are unchanged.
// Must not derive `Debug`, because its URL is secret (`SEC-19`).
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct UpdateSubscription {
    /// The subscription.
    pub subscription: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// A free-form description.
    #[serde(default)]
    pub description: Option<String>,
    /// The URL that receives events. The form in which it is returned, with `/(hidden)`, leaves it unchanged.
    #[schemars(extend("writeOnly" = true))]
    #[serde(default)]
    pub url: Option<String>,
    /// Event types to deliver. An empty list means all.
    #[serde(default)]
    pub types: Option<Vec<String>>,
    /// Subjects to deliver. An empty list means all.
    #[serde(default)]
    pub subjects: Option<Vec<String>>,
}

/// Identifies a subscription.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "SubscriptionSelector")]
pub(crate) struct OneSubscription {
    /// The name.
    pub subscription: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
}

/// Input of `subscriptions.list`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ListSubscriptions {
    /// Return only this tenant's resources. An empty string selects cluster-scoped ones.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `subscriptions.rotate`.
// Must not derive `Debug`, because it holds a secret (`SEC-1`).
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RotateSubscription {
    /// The subscription.
    pub subscription: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// The new signing secret. Set either this or `secretRef`. It is never returned.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub secret: Option<String>,
    /// The name of a secret in the same tenant.
    #[serde(default)]
    pub secret_ref: Option<String>,
    /// How long deliveries are also signed with the old secret, in seconds. Default: one day.
    /// Maximum: one week.
    #[serde(default = "overlap_default")]
    pub overlap_seconds: u64,
}

/// Input of `deadLetters.drop`. Dead letters must be listed explicitly, so that newer ones are
/// never dropped unseen, even if the call waits for approval.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "DropDeadLetters")]
pub(crate) struct DropLetters {
    /// The subscription.
    pub subscription: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// The IDs of the dead letters.
    #[serde(default)]
    pub letters: Vec<String>,
    /// Number of discarded dead letters to acknowledge, so that they are no longer reported.
    #[serde(default)]
    pub lost: u64,
}

/// Input of `deadLetters.replay`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "DeadLetterSelector")]
pub(crate) struct SomeLetters {
    /// The subscription.
    pub subscription: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// The IDs of the dead letters. Default: all, up to the limit of one call.
    #[serde(default)]
    pub letters: Vec<String>,
}

fn patterns(all: &[String], at: &str, problems: &mut Problems) {
    if all.len() > PATTERNS_MAX {
        problems.add(at, format!("must have at most {PATTERNS_MAX} entries"));
    }
    for (position, pattern) in all.iter().enumerate() {
        let is_word = |c: char| c.is_ascii_graphic() && c != '*';
        if pattern.is_empty() || pattern.len() > PATTERN_MAX || !pattern.chars().all(is_word) {
            let rule = "must be 1 to 256 visible ASCII characters without *; a prefix such as `instance` \
                 already matches instance.failed";
            problems.add(format!("{at}/{position}"), rule);
        }
    }
}

fn description(text: &str, at: &str, problems: &mut Problems) {
    if text.chars().count() > DESCRIPTION_MAX || text.chars().any(char::is_control) {
        let rule = format!("must have at most {DESCRIPTION_MAX} characters, on one line");
        problems.add(format!("{at}/description"), rule);
    }
}

fn url(text: &str, at: &str, problems: &mut Problems) {
    if let Some(problem) = url_problem(text) {
        problems.add(format!("{at}/url"), problem);
    }
}

fn secret(made: Option<&String>, named: Option<&String>, at: &str, problems: &mut Problems) {
    if made.is_some_and(|secret| SigningKey::parse(secret.as_bytes()).is_none()) {
        problems.add(format!("{at}/secret"), RULE);
    }
    if named.is_some_and(|name| !is_name(name)) {
        problems.add(format!("{at}/secretRef"), format!("must have {NAME_RULE}"));
    }
    if made.is_some() == named.is_some() {
        problems.add(
            at,
            "set exactly one of secret and secretRef (the CLI generates a secret for you)",
        );
    }
}

impl Check for CreateSubscription {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_name(&self.name) {
            problems.add(format!("{at}/name"), format!("must have {NAME_RULE}"));
        }
        description(&self.description, at, problems);
        patterns(&self.types, &format!("{at}/types"), problems);
        patterns(&self.subjects, &format!("{at}/subjects"), problems);
        if self.of_tenant.is_some() && !self.tenant.is_empty() {
            let rule = "is only for cluster-scoped subscriptions; a tenant's subscription receives that \
                 tenant's events";
            problems.add(format!("{at}/ofTenant"), rule);
        }
        match (&self.url, &self.sink) {
            (Some(text), None) => {
                url(text, at, problems);
                secret(self.secret.as_ref(), self.secret_ref.as_ref(), at, problems);
            }
            (None, Some(_)) if self.secret.is_some() || self.secret_ref.is_some() => {
                problems
                    .add(at, "a sink receives events in-process, so it takes no signing secret");
            }
            (None, Some(_)) => {}
            _ => problems.add(at, "set exactly one of url and sink"),
        }
    }
}

impl Check for UpdateSubscription {
    fn check(&self, at: &str, problems: &mut Problems) {
        description(self.description.as_deref().unwrap_or_default(), at, problems);
        patterns(self.types.as_deref().unwrap_or_default(), &format!("{at}/types"), problems);
        let subjects = self.subjects.as_deref().unwrap_or_default();
        patterns(subjects, &format!("{at}/subjects"), problems);
        if let Some(text) = &self.url {
            url(text, at, problems);
        }
    }
}

impl Check for OneSubscription {}

impl Check for ListSubscriptions {}

impl Check for RotateSubscription {
    fn check(&self, at: &str, problems: &mut Problems) {
        secret(self.secret.as_ref(), self.secret_ref.as_ref(), at, problems);
        if self.overlap_seconds > OVERLAP_MAX {
            problems.add(format!("{at}/overlapSeconds"), format!("must be at most {OVERLAP_MAX}"));
        }
    }
}

fn letters(named: &[String], at: &str, problems: &mut Problems) {
    if named.len() > LETTERS_MAX {
        problems.add(format!("{at}/letters"), format!("must have at most {LETTERS_MAX} entries"));
    }
}

impl Check for SomeLetters {
    fn check(&self, at: &str, problems: &mut Problems) {
        letters(&self.letters, at, problems);
    }
}

impl Check for DropLetters {
    fn check(&self, at: &str, problems: &mut Problems) {
        letters(&self.letters, at, problems);
        if self.letters.is_empty() && self.lost == 0 {
            let rule = "must list the IDs of the dead letters to drop, so that newer ones are not \
                 dropped unseen";
            problems.add(format!("{at}/letters"), rule);
        }
        let mut seen = BTreeSet::new();
        for (position, letter) in self.letters.iter().enumerate() {
            if !seen.insert(letter) {
                problems.add(format!("{at}/letters/{position}"), "is a duplicate");
            }
        }
    }
}
