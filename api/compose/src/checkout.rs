//! Decides which inputs of a checkout are deployed. It is the one comparison for all kinds of input.
//!
//! As Git does in a merge, it compares three things: what is deployed, what the checkout has, and what the checkout had
//! when it last deployed or agreed with the cluster. Inputs have names, and come in *groups*, such as the variables of
//! one file. A checkout has a history of a whole group, or none.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Keyed hashes, by group and name. An input that a group lacks does not exist in the checkout.
pub type Hashes = BTreeMap<String, BTreeMap<String, String>>;

/// How many replaced values a checkout remembers.
const EARLIER_MAX: usize = 100;

/// How an input of a checkout relates to the deployed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// They are equal.
    Same,
    /// Only the deployed one has changed, so it stays.
    Untouched,
    /// Only the checkout's has changed, so it is deployed.
    Changed,
    /// Both have changed, to different values.
    BothChanged,
    /// They differ, and the checkout has no history that says which has changed.
    NoHistory,
}

/// Whose input a deploy gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The checkout's.
    Local,
    /// The cluster's.
    Deployed,
}

/// What a checkout has had of one app in one cluster. It holds no value.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// The random key of its hashes.
    key: String,
    /// Its inputs when it last deployed, or agreed with the cluster.
    had: Hashes,
    /// Its inputs in a deploy whose end it has not seen. Each counts once the cluster has it.
    sent: Hashes,
    /// The hashes of values that it had before those, oldest first. A rollback brings such a value back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<String>,
}

/// What a command has read in a checkout, for its [`Memory`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Seen {
    /// The groups that have nothing to deploy.
    pub agreed: Hashes,
    /// The groups that count only once they are deployed.
    pub to_deploy: Hashes,
}

/// The flags with which the user decides what the comparison cannot. They are never remembered.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Choice {
    /// `--use-local`
    pub use_local: bool,
    /// `--use-local=NAME`: the inputs to deploy whatever the comparison says.
    pub named: BTreeSet<String>,
    /// `--keep-deployed`
    pub keep_deployed: bool,
}

/// What a client says about the checkout that a project comes from.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkout {
    /// Its history.
    pub memory: Memory,
    /// Its owner's flags.
    pub choice: Choice,
    /// The files of variables and secrets that Git tracks.
    pub tracked: BTreeSet<String>,
    /// The mounted files and the overrides that Git ignores, also if the checkout lacks them. A CI job reports none.
    pub ignored: BTreeSet<String>,
}

/// The group of a file that is compared as a whole. Its only input has the file's path as its name.
#[must_use]
pub fn group_of_file(path: &str) -> String {
    format!("file {path}")
}

impl Memory {
    /// That of a checkout without history.
    #[must_use]
    pub fn new(key: String) -> Self {
        Self { key, ..Self::default() }
    }

    /// The hash under which it remembers a value.
    #[must_use]
    pub fn hash(&self, name: &str, value: &[u8]) -> String {
        let digest = Sha256::new().chain_update(format!("{}\0{name}\0", self.key));
        // Half of the digest cannot be extended into that of a longer value.
        hex::encode(&digest.chain_update(value).finalize()[..16])
    }

    /// Compares one input. `None` stands for one that does not exist.
    #[must_use]
    pub fn compare(
        &self,
        group: &str,
        name: &str,
        deployed: Option<&[u8]>,
        local: Option<&[u8]>,
    ) -> Verdict {
        let deployed = deployed.map(|value| self.hash(name, value));
        let local = local.map(|value| self.hash(name, value));
        let recalled = |hashes: &Hashes| hashes.get(group).map(|inputs| inputs.get(name).cloned());
        let arrived = recalled(&self.sent).filter(|sent| *sent == deployed);

        match arrived.or_else(|| recalled(&self.had)) {
            _ if local == deployed => Verdict::Same,
            None => Verdict::NoHistory,
            Some(last) if last == local => Verdict::Untouched,
            Some(last) if last == deployed => Verdict::Changed,
            // An edit after a rollback overwrites nothing that this checkout has not seen.
            Some(_) if deployed.is_some_and(|hash| self.earlier.contains(&hash)) => {
                Verdict::Changed
            }
            Some(_) => Verdict::BothChanged,
        }
    }

    /// Whether the checkout has had an input, or has tried to deploy it.
    #[must_use]
    pub fn knows(&self, group: &str, name: &str) -> bool {
        let has = |hashes: &Hashes| hashes.get(group).is_some_and(|all| all.contains_key(name));
        has(&self.had) || has(&self.sent)
    }

    /// Whether the checkout has a history of a group.
    #[must_use]
    pub fn knows_group(&self, group: &str) -> bool {
        self.had.contains_key(group)
    }

    /// Records groups that agree with the cluster, or whose deploy has succeeded.
    pub fn settle(&mut self, groups: &Hashes) {
        self.sent.retain(|group, _| !groups.contains_key(group));
        for (group, inputs) in groups {
            let before = self.had.insert(group.clone(), inputs.clone()).unwrap_or_default();
            let replaced = before.into_iter().filter(|(name, hash)| inputs.get(name) != Some(hash));
            self.earlier.extend(replaced.map(|(_, hash)| hash));
        }
        self.earlier.drain(..self.earlier.len().saturating_sub(EARLIER_MAX));
    }

    /// Records groups whose deploy is about to start. If it fails, they still count as the owner's changes.
    pub fn send(&mut self, groups: &Hashes) {
        self.sent.extend(groups.clone());
    }

    /// As [`Self::send`], for one input of a group.
    pub fn send_one(&mut self, group: &str, name: &str, value: &[u8]) {
        let (hash, had) =
            (self.hash(name, value), self.had.get(group).cloned().unwrap_or_default());
        self.sent.entry(group.to_owned()).or_insert(had).insert(name.to_owned(), hash);
    }
}

impl Choice {
    /// Whose input to deploy. `None` if the deploy must be refused until the user chooses.
    #[must_use]
    pub fn side(&self, name: &str, verdict: Verdict) -> Option<Side> {
        match verdict {
            _ if self.named.contains(name) => Some(Side::Local),
            Verdict::Same | Verdict::Changed => Some(Side::Local),
            Verdict::Untouched => Some(Side::Deployed),
            Verdict::BothChanged | Verdict::NoHistory if self.use_local => Some(Side::Local),
            Verdict::BothChanged | Verdict::NoHistory => {
                self.keep_deployed.then_some(Side::Deployed)
            }
        }
    }

    /// The hint of each such refusal.
    pub const HINT: &str = "pass --keep-deployed to keep what is deployed, or --use-local to deploy what this checkout has";
}

impl Verdict {
    /// Whether the checkout has nothing to deploy, and its owner nothing to choose.
    #[must_use]
    pub fn is_settled(self) -> bool {
        matches!(self, Self::Same | Self::Untouched)
    }

    /// Why the user must choose. It follows the input's name.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::NoHistory => {
                "differs from what is deployed, and this checkout has no history of it"
            }
            _ => "has changed both here and in the cluster",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(memory: &Memory, value: Option<&str>) -> Hashes {
        let hash = value.map(|value| ("A".to_owned(), memory.hash("A", value.as_bytes())));
        Hashes::from([("file".to_owned(), hash.into_iter().collect())])
    }

    fn verdict(memory: &Memory, deployed: Option<&str>, local: Option<&str>) -> Verdict {
        memory.compare("file", "A", deployed.map(str::as_bytes), local.map(str::as_bytes))
    }

    #[test]
    fn only_what_the_owner_has_changed_is_deployed() {
        for (had, deployed, local, expected) in [
            (Some("1"), Some("2"), Some("2"), Verdict::Same),
            (Some("1"), Some("2"), Some("1"), Verdict::Untouched),
            (Some("1"), None, Some("1"), Verdict::Untouched),
            (None, Some("2"), None, Verdict::Untouched),
            (Some("1"), Some("1"), Some("2"), Verdict::Changed),
            (Some("1"), Some("1"), None, Verdict::Changed),
            (None, None, Some("2"), Verdict::Changed),
            (Some("1"), Some("2"), Some("3"), Verdict::BothChanged),
            (Some("1"), Some("2"), None, Verdict::BothChanged),
        ] {
            let mut memory = Memory::new("key".to_owned());
            let unknown = if deployed == local { Verdict::Same } else { Verdict::NoHistory };
            assert_eq!(verdict(&memory, deployed, local), unknown);

            memory.settle(&group(&memory, had));
            assert_eq!(
                verdict(&memory, deployed, local),
                expected,
                "{had:?} {deployed:?} {local:?}"
            );
        }
    }

    #[test]
    fn a_deploy_whose_end_was_not_seen_counts_only_if_it_has_arrived() {
        let mut memory = Memory::new("key".to_owned());
        memory.settle(&group(&memory, Some("1")));
        memory.send(&group(&memory, Some("2")));
        assert_eq!(verdict(&memory, Some("1"), Some("2")), Verdict::Changed);
        assert_eq!(verdict(&memory, Some("2"), Some("3")), Verdict::Changed);
        assert_eq!(verdict(&memory, Some("2"), Some("1")), Verdict::Changed);
    }

    #[test]
    fn a_rollback_stays_until_the_owner_edits_the_value_again() {
        let mut memory = Memory::new("key".to_owned());
        for value in ["1", "2", "3"] {
            memory.settle(&group(&memory, Some(value)));
        }
        assert_eq!(verdict(&memory, Some("1"), Some("3")), Verdict::Untouched);
        assert_eq!(verdict(&memory, Some("1"), Some("4")), Verdict::Changed);
        assert_eq!(verdict(&memory, Some("other"), Some("4")), Verdict::BothChanged);
    }

    #[test]
    fn a_flag_decides_only_what_the_comparison_cannot() {
        let choice = Choice { use_local: true, ..Choice::default() };
        assert_eq!(choice.side("A", Verdict::BothChanged), Some(Side::Local));
        assert_eq!(choice.side("A", Verdict::Untouched), Some(Side::Deployed));
        assert_eq!(Choice::default().side("A", Verdict::NoHistory), None);
    }
}
