//! `task.identity`: the signed tokens that a task gets in files.

use std::{collections::BTreeSet, path::Path};

use palisade_contract::{Problems, input::pointer_segment};
use palisade_node_config::identity::{
    CONTAINER_DIR, DIR_VARIABLE, Identity, PROCESS_DIR, TTL_SECONDS_MAX, Token,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Span, TaskSpec, WorkloadSpec,
    check::{at_most, name},
};

const TOKENS_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 255;
const TTL_SECONDS_MIN: u64 = 10;
const TTL_SECONDS_DEFAULT: u64 = 60 * 60;

/// A signed JWT that says which workload an instance belongs to. The agent keeps it in a file, and renews it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IdentityTokenSpec {
    /// The token's `aud` claim: the value that the receiving system expects, such as `sts.amazonaws.com`.
    pub audience: String,
    /// The token's lifetime, from `10s` to `24h`. It is renewed when half of that has passed. Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// A variable that gets the path of the token's file, such as `AWS_WEB_IDENTITY_TOKEN_FILE`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env: Option<String>,
}

impl IdentityTokenSpec {
    fn ttl_seconds(&self) -> u64 {
        self.ttl.as_ref().map_or(TTL_SECONDS_DEFAULT, |ttl| ttl.ms() / 1000)
    }

    pub(super) fn make_canonical(&mut self) {
        self.ttl = Some(Span::of_ms(self.ttl_seconds() * 1000));
    }

    fn check(&self, at: &str, problems: &mut Problems) {
        let is_word = |text: &str| {
            (1..=TEXT_BYTES_MAX).contains(&text.len())
                && !text.contains(|letter: char| letter.is_whitespace() || letter.is_control())
        };
        if !is_word(&self.audience) {
            let message = format!(
                "must be 1 to {TEXT_BYTES_MAX} bytes without spaces, such as sts.amazonaws.com"
            );
            problems.add(format!("{at}/audience"), message);
        }
        if let Some(Err(message)) = self.ttl.as_ref().map(Span::parse) {
            problems.add(format!("{at}/ttl"), message);
        } else if !(TTL_SECONDS_MIN..=TTL_SECONDS_MAX).contains(&self.ttl_seconds()) {
            problems.add(format!("{at}/ttl"), "must be 10s to 24h");
        }
        if self.env.as_ref().is_some_and(|variable| !is_word(variable) || variable.contains('=')) {
            let message = "must be the name of a variable, such as AWS_WEB_IDENTITY_TOKEN_FILE";
            problems.add(format!("{at}/env"), message);
        }
    }
}

impl TaskSpec {
    /// `at` points to the task.
    pub(super) fn check_identity(&self, at: &str, problems: &mut Problems) {
        if self.identity.is_empty() {
            return;
        }

        at_most(problems, format!("{at}/identity"), self.identity.len(), TOKENS_MAX);
        let mut variables: BTreeSet<&str> = self.env.keys().map(String::as_str).collect();
        if !variables.insert(DIR_VARIABLE) {
            problems.add(format!("{at}/env/{DIR_VARIABLE}"), "is set by `identity`; remove it");
        }
        for (file, token) in &self.identity {
            let here = format!("{at}/identity/{}", pointer_segment(file));
            name(problems, here.clone(), file);
            token.check(&here, problems);
            if token.env.as_ref().is_some_and(|variable| !variables.insert(variable)) {
                problems.add(format!("{here}/env"), "this variable is already set; set it once");
            }
        }

        let dir = if self.image.is_some() { CONTAINER_DIR } else { PROCESS_DIR };
        let files = self.all_files().map(|(path, _)| (path, false));
        // The engine can create the directory inside a writable mount.
        let mounts = self.mounts.iter().map(|mount| (&mount.path, !mount.read_only));
        let tmpfs = self.container.tmpfs.keys().map(|path| (path, true));
        for (path, can_hold_it) in files.chain(mounts).chain(tmpfs) {
            if Path::new(path).starts_with(dir) || Path::new(dir).starts_with(path) && !can_hold_it
            {
                let message = format!("its directory {dir} overlaps the file or mount {path:?}");
                problems.add(format!("{at}/identity"), message);
            }
        }
    }
}

impl WorkloadSpec {
    /// Whether any of its tasks asks for a token.
    pub(crate) fn has_identity(&self) -> bool {
        let mut companions = self.init.iter().chain(&self.sidecars);
        !self.task.identity.is_empty() || companions.any(|companion| !companion.identity.is_empty())
    }

    /// The identity of its main task, as agents get it.
    pub(super) fn identity(&self) -> Identity {
        let mut identity = Identity::default();
        for (file, written) in &self.task.identity {
            let token = Token {
                audience: written.audience.clone(),
                env: written.env.clone(),
                ttl_seconds: written.ttl_seconds(),
            };
            identity.tokens.insert(file.clone(), token);
        }
        if !identity.tokens.is_empty() {
            identity.tenant = self.tenant.clone();
            identity.name = self.name.clone();
        }
        identity
    }
}
