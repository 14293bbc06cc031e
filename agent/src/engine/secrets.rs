//! The secret values of this node's instances. They are kept only in memory, so a restarted agent requests them again.
//!
//! The values of apps' variables are the exception. They travel as secrets only to hide them from viewers, and an app
//! must start after a reboot without a replica, so they are stored beside the spec.
//!
//! # Invariants
//! - `SEC-12` A secret's value is in none of the agent's logs, and apart from that exception in none of its files. It goes
//!   into the shim's environment, and from there into the workload's.
//! - `SEC-13` An instance starts only once the secrets in its spec have arrived, never without one or with an earlier
//!   version.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use palisade_backoff::doubled;
use palisade_node_config::wire::APP_VALUE_PREFIX;
use palisade_proto::agent::{InstanceSpec, NodeSpec, Secret, SecretUse, SecretsWanted, Wanted, up};

use super::{Engine, STORE_AGAIN};
use crate::{
    driver::{Problem, SecretValue, content::has_tokens, settings},
    health,
    mask::hide_tokens,
    spec::SpecError,
};

/// The most secrets in one request.
const ASK_MAX: usize = 256;
const PAUSE_FIRST: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long an instance waits for a secret before its status reports the wait.
const PATIENCE: Duration = Duration::from_secs(5);

/// Tenant and name.
type Key = (String, String);

fn key(secret: &SecretUse) -> Key {
    (secret.tenant.clone(), secret.name.clone())
}

/// Whether a secret has the value of an app's variable. Such a secret never changes.
fn is_app_value(name: &str) -> bool {
    name.starts_with(APP_VALUE_PREFIX)
}

/// An app's variable is masked if it is a credential, or long enough to be one. `DEBUG=0` must not hide each zero.
fn is_masked(variable: &str, secret: &SecretUse, value: &SecretValue) -> bool {
    const CREDENTIAL_BYTES_MIN: usize = 12;
    let text = String::from_utf8_lossy(value.reveal());
    !is_app_value(&secret.name)
        || text.len() >= CREDENTIAL_BYTES_MIN
        || palisade_credentials::credential_in(variable, &text).is_some()
}

/// The response received for one secret.
enum Have {
    /// The revision that was requested, and the value.
    Value(u64, SecretValue),
    /// The revision that was requested, and why it was refused.
    Refusal(u64, Problem),
}

/// The in-memory cache of secrets.
#[derive(Default)]
pub(super) struct Secrets {
    have: BTreeMap<Key, Have>,
    /// The secrets that features need.
    pub(super) own: Vec<SecretUse>,
    /// What the spec names and `have` lacks; `None` after either has changed.
    missing: Option<Vec<SecretUse>>,
    /// Since when a secret has been missing.
    since: Option<Duration>,
    ask_at: Duration,
    pause: Option<Duration>,
    /// The values of apps' variables that are on disk.
    stored: Vec<Secret>,
    /// When to compare those with `have`; `None` unless that has changed since.
    store_at: Option<Duration>,
}

impl Secrets {
    /// Requests missing secrets at once. Called for a new spec or a new session.
    pub(super) fn ask_again(&mut self) {
        self.ask_at = Duration::ZERO;
        self.pause = None;
    }

    /// Forgets what no instance of the spec names any more.
    pub(super) fn follow(&mut self, spec: &NodeSpec) {
        let named: BTreeSet<Key> = uses(spec).chain(&self.own).map(key).collect();
        self.have.retain(|of, _| named.contains(of));
        self.missing = None;
        self.since = None;
        self.store_at.get_or_insert_default();
        self.ask_again();
    }

    /// Stores a replica's response.
    pub(super) fn take(&mut self, secret: Secret) {
        let Some(asked) = secret.asked else { return };
        let have = if secret.code.is_empty() {
            Have::Value(asked.revision, SecretValue::new(secret.value))
        } else {
            let whose = if asked.tenant.is_empty() { "the cluster" } else { &asked.tenant };
            let (name, message) = (&asked.name, secret.message);
            let code = secret.code;
            let message =
                format!("the secret {name} of {whose} was not delivered: {message} ({code})");
            Have::Refusal(asked.revision, Problem::new("SECRET_REFUSED", message))
        };
        // Replace any earlier value, which belongs to another version.
        self.have.insert(key(&asked), have);
        self.missing = None;
        self.store_at.get_or_insert_default();
    }

    fn app_values(&self) -> Vec<Secret> {
        let mut values = Vec::new();
        for ((tenant, name), have) in self.have.iter().filter(|((_, name), _)| is_app_value(name)) {
            let Have::Value(revision, value) = have else { continue };
            let asked =
                SecretUse { tenant: tenant.clone(), name: name.clone(), revision: *revision };
            let value = value.reveal().to_vec();
            values.push(Secret { asked: Some(asked), value, ..Secret::default() });
        }
        values
    }

    fn value(&self, secret: &SecretUse) -> Option<&SecretValue> {
        match self.have.get(&key(secret))? {
            Have::Value(revision, value) if *revision == secret.revision => Some(value),
            _ => None,
        }
    }

    /// A secret's value, or why it is not here.
    pub(super) fn value_or_reason(&self, secret: &SecretUse) -> Result<SecretValue, String> {
        self.value(secret).cloned().ok_or_else(|| match self.have.get(&key(secret)) {
            Some(Have::Refusal(_, problem)) => problem.message.clone(),
            _ => format!("waiting for a replica to send the secret {}", secret.name),
        })
    }

    fn lacking(&self, spec: Option<&NodeSpec>) -> Vec<SecretUse> {
        let lacks = |one: &&SecretUse| self.value(one).is_none();
        let lacking = spec.into_iter().flat_map(uses).chain(&self.own).filter(lacks);
        lacking
            .map(|one| (key(one), one.clone()))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect()
    }

    /// When a waiting instance starts to report the missing secret.
    pub(super) fn late_at(&self) -> Option<Duration> {
        self.since.map(|since| since + PATIENCE)
    }

    /// The next time at which the engine must wake up for secrets.
    pub(super) fn due(&self, now: Duration) -> Option<Duration> {
        // Once this deadline has passed, it must not wake the engine repeatedly.
        let late_at = self.late_at()?;
        Some(if late_at > now { self.ask_at.min(late_at) } else { self.ask_at })
    }

    /// The values of an instance's secret variables, by name.
    pub(super) fn of(&self, spec: &InstanceSpec) -> BTreeMap<String, SecretValue> {
        let value = |(variable, secret): (&String, &SecretUse)| {
            Some((variable.clone(), self.value(secret)?.clone()))
        };
        spec.secret_env.iter().filter_map(value).collect()
    }

    /// Those of an instance's values that must not appear in its messages.
    pub(super) fn to_mask(&self, spec: &InstanceSpec) -> Vec<SecretValue> {
        let masked = spec.secret_env.iter().filter_map(|(variable, secret)| {
            self.value(secret).filter(|value| is_masked(variable, secret, value))
        });
        masked.cloned().collect()
    }

    /// `SEC-13` Checks that an instance's secrets have arrived. The error has the problem to report, if there is one
    /// yet.
    pub(super) fn ready(&self, spec: &InstanceSpec, now: Duration) -> Result<(), Option<Problem>> {
        let Some(lacking) = spec.secret_env.values().find(|one| self.value(one).is_none()) else {
            return Ok(());
        };
        if let Some(Have::Refusal(revision, problem)) = self.have.get(&key(lacking))
            && *revision == lacking.revision
        {
            return Err(Some(problem.clone()));
        }
        let is_late = self.since.is_some_and(|since| now >= since + PATIENCE);
        let why = format!(
            "waiting for the secret {}: agents keep secrets only in memory, and no replica has responded yet; retrying",
            lacking.name
        );
        Err(is_late.then(|| Problem::new("SECRET_AWAITED", why)))
    }
}

/// The secrets used by the instances that should run, or may have to without the control plane (`ENG-3`).
fn uses(spec: &NodeSpec) -> impl Iterator<Item = &SecretUse> {
    let is_paused = settings::paused(spec);
    let up =
        spec.instances.iter().filter(move |one| one.wanted() != Wanted::Offline || is_paused(one));
    up.flat_map(|instance| instance.secret_env.values())
}

impl Engine {
    /// Takes the stored values as if a replica had sent them. Those that cannot be read are requested again.
    pub(super) async fn load_values(&mut self) {
        match self.parts.store.load_values().await {
            Ok(values) => self.secrets.stored = values,
            Err(SpecError::Damaged { path, reason }) => {
                tracing::warn!(path = %path.display(), reason, "the stored values of variables are corrupt");
            }
            Err(error) => tracing::warn!(%error, "cannot read the stored values of variables"),
        }
        for value in self.secrets.stored.clone() {
            self.take_secret(value);
        }
    }

    /// Saves the values of apps' variables if they have changed. A failure keeps no instance from starting.
    pub(super) async fn store_values(&mut self) {
        let now = self.parts.rt.now();
        // A suspension leaves the stored spec as it is, and that still needs them.
        if self.suspended.is_some() || self.secrets.store_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let values = self.secrets.app_values();
        if values == self.secrets.stored {
            return;
        }

        match self.parts.store.save_values(&values).await {
            Ok(()) => self.secrets.stored = values,
            Err(error) => {
                tracing::warn!(%error, "cannot save the values of variables; retrying");
                self.secrets.store_at = Some(now + STORE_AGAIN);
            }
        }
    }

    /// Stores a replica's response, and masks its value for the instances that use it.
    pub(super) fn take_secret(&mut self, secret: Secret) {
        let asked = secret.asked.clone();
        self.secrets.take(secret);
        let Some(value) = asked.as_ref().and_then(|asked| self.secrets.value(asked)) else {
            return;
        };
        for instance in self.spec.iter().flat_map(|spec| &spec.instances) {
            let mut uses =
                instance.secret_env.iter().filter(|(_, one)| Some(*one) == asked.as_ref());
            if uses.any(|(variable, one)| is_masked(variable, one, value)) {
                self.handle.mask.add(&instance.id, value);
            }
        }
    }

    /// A failed probe's output as it may be reported: short, and without the instance's secrets.
    pub(super) fn summarise(&self, id: &str, output: &str) -> String {
        // An instance that an earlier agent started may hold earlier versions, which this one cannot fetch.
        let has_secrets = |spec: &InstanceSpec| {
            let is_known =
                |one: &SecretUse| is_app_value(&one.name) && self.secrets.value(one).is_some();
            !spec.secret_env.values().all(is_known)
        };
        if !self.handle.mask.has_started(id) && self.instance_spec(id).is_some_and(has_secrets) {
            return "the check failed; its output is hidden until the instance restarts, as it may hold a secret"
                .to_owned();
        }
        let hidden = self.instance_spec(id).is_some_and(has_tokens).then(|| hide_tokens(output));
        let output = hidden.as_deref().unwrap_or(output);
        health::summarise(output, self.handle.mask.values_of(id).iter().map(SecretValue::reveal))
    }

    /// Requests missing secrets on the attached session, with backoff.
    pub(super) fn ask_for_secrets(&mut self, now: Duration) {
        if self.secrets.missing.is_none() {
            self.secrets.missing = Some(self.secrets.lacking(self.spec.as_ref()));
        }
        let lacking = self.secrets.missing.as_deref().unwrap_or_default();
        if lacking.is_empty() {
            self.secrets.since = None;
            return;
        }
        self.secrets.since.get_or_insert(now);
        if now < self.secrets.ask_at {
            return;
        }
        for some in lacking.chunks(ASK_MAX) {
            let wanted = SecretsWanted { secrets: some.to_vec() };
            self.reporter.send(up::Msg::SecretsWanted(wanted));
        }
        let pause = self.secrets.pause.unwrap_or(PAUSE_FIRST);
        self.secrets.ask_at = now + pause;
        self.secrets.pause = Some(doubled(pause, PAUSE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn spec(revision: u64) -> NodeSpec {
        let named = SecretUse { tenant: "acme".into(), name: "db".into(), revision };
        let instance = InstanceSpec {
            id: "in_1".into(),
            secret_env: [("DB".to_owned(), named)].into(),
            ..InstanceSpec::default()
        };
        NodeSpec { instances: vec![instance], ..NodeSpec::default() }
    }

    fn answered(spec: &NodeSpec, value: &str, code: &str) -> Secret {
        Secret {
            asked: uses(spec).next().cloned(),
            value: value.into(),
            code: code.to_owned(),
            message: String::new(),
        }
    }

    #[test]
    fn nothing_is_started_without_the_version_that_its_spec_names() {
        let mut secrets = Secrets::default();
        let (one, two) = (spec(1), spec(2));
        secrets.follow(&one);
        assert_eq!(secrets.lacking(Some(&one)).len(), 1);
        assert_eq!(secrets.ready(&one.instances[0], NOW), Err(None), "SEC-13");
        secrets.take(answered(&one, "canary", ""));
        assert_eq!(secrets.ready(&one.instances[0], NOW), Ok(()));
        assert_eq!(secrets.of(&one.instances[0])["DB"].reveal(), b"canary");
        // Another version.
        secrets.follow(&two);
        assert_eq!(secrets.ready(&two.instances[0], NOW), Err(None), "SEC-13");
        assert!(secrets.of(&two.instances[0]).is_empty());
        secrets.take(answered(&two, "", "UNAVAILABLE"));
        let said = secrets.ready(&two.instances[0], NOW).unwrap_err().unwrap();
        assert!(said.code == "SECRET_REFUSED" && said.message.contains("db of acme"));
        secrets.take(answered(&two, "other", ""));
        assert_eq!(secrets.of(&two.instances[0])["DB"].reveal(), b"other");
        // Secrets that the spec no longer uses are dropped.
        secrets.follow(&NodeSpec::default());
        assert_eq!(secrets.lacking(Some(&two)).len(), 1);
    }

    #[test]
    fn what_is_waited_for_leaves_the_engine_its_rest() {
        let since = Some(NOW);
        let secrets = Secrets { since, ask_at: NOW + PAUSE_MAX, ..Secrets::default() };
        assert_eq!(Secrets::default().due(NOW), None);
        assert_eq!(secrets.due(NOW), Some(NOW + PATIENCE));
        assert_eq!(secrets.due(NOW + PATIENCE), Some(NOW + PAUSE_MAX));
        let said = secrets.ready(&spec(1).instances[0], NOW + PATIENCE).unwrap_err().unwrap();
        assert_eq!(said.code, "SECRET_AWAITED");
    }

    #[test]
    fn what_is_here_is_not_shown() {
        let shown = format!("{:?}", SecretValue::new(b"canary".to_vec()));
        assert!(!shown.contains("canary") && !shown.contains("99, 97"), "SEC-12: {shown}");
    }
}
