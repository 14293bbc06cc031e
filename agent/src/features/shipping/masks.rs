//! Hides secrets in the output of credential commands. A database's client quotes a statement that fails, with its password.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use palisade_proto::agent::InstanceSpec;

use crate::{
    features::logs::{archive::Kept, lines::Line},
    mask::{Parts, SecretValue},
    system::lock,
};

const WITHHELD: &str = "*** (not shipped: it may hold a secret from before the agent restarted)";

/// The values that a log can hold from some time on.
#[derive(Clone, Default)]
struct Known {
    since_ms: u64,
    values: Vec<SecretValue>,
}

/// By the id of a log. A command is usually gone before its output is shipped, so its values last as long as its log.
#[derive(Clone, Default)]
pub(super) struct Masks(Arc<Mutex<BTreeMap<String, Known>>>);

/// The name is all that a kept log has to go by.
fn has_command_name(name: &str, workload: &str) -> bool {
    matches!(name.strip_prefix(workload), Some(".issue" | ".revoke"))
}

fn is_command(spec: &InstanceSpec) -> bool {
    has_command_name(&spec.name, &spec.workload) && spec.env.contains_key("CREDENTIAL_CONSUMER")
}

impl Masks {
    /// Forgets the logs that are gone, and exempts the instances of bundles that only have a command's name.
    pub fn follow(&self, instances: &[InstanceSpec], is_left: impl Fn(&str) -> bool) {
        let mut all = lock(&self.0);
        all.retain(|id, _| is_left(id));
        let named = instances.iter().filter(|one| has_command_name(&one.name, &one.workload));
        all.extend(
            named.filter(|one| !is_command(one)).map(|one| (one.id.clone(), Known::default())),
        );
    }

    /// An instance is about to start with these values.
    pub fn starts(&self, spec: &InstanceSpec, mut values: Vec<SecretValue>, now_ms: u64) {
        if is_command(spec) {
            let mut all = lock(&self.0);
            let first = Known { since_ms: now_ms, values: Vec::new() };
            let known = all.entry(spec.id.clone()).or_insert(first);
            values.retain(|value| !known.values.contains(value));
            known.values.append(&mut values);
        }
    }

    /// Masks lines of a log, if it is that of a command.
    pub fn apply(&self, log: &Kept, lines: &mut [Line]) {
        if lines.is_empty() || !has_command_name(&log.owner.name, &log.owner.workload) {
            return;
        }
        let known = lock(&self.0).get(&log.id).cloned();
        let known = known.unwrap_or(Known { since_ms: u64::MAX, values: Vec::new() });
        let parts = Parts::of(known.values.iter().map(SecretValue::reveal));
        for line in lines {
            if line.at_ms < known.since_ms {
                line.text = WITHHELD.into();
            } else if !known.values.is_empty() {
                line.text = parts.hide(&String::from_utf8_lossy(&line.text)).into_bytes();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::logs::archive::Owner;

    const OUTPUT: &str = "ERROR: CREATE USER u1 PASSWORD '0123456789abcd... as hunter2";

    fn spec(name: &str) -> InstanceSpec {
        let (id, name, workload) = (name.to_owned(), name.to_owned(), "db".to_owned());
        InstanceSpec { id, name, workload, ..InstanceSpec::default() }
    }

    fn shipped(masks: &Masks, name: &str, at_ms: u64) -> String {
        let owner = Owner { name: name.into(), workload: "db".into(), ..Owner::default() };
        let log = Kept { id: name.into(), dir: name.into(), owner: owner.into(), is_live: false };
        let mut lines = [Line { at_ms, text: OUTPUT.into(), ..Line::default() }];
        masks.apply(&log, &mut lines);
        String::from_utf8_lossy(&lines[0].text).into_owned()
    }

    #[test]
    fn a_commands_output_is_masked_after_it_has_gone_and_withheld_if_its_values_are_unknown() {
        let (masks, mut issue) = (Masks::default(), spec("db.issue"));
        issue.env.insert("CREDENTIAL_CONSUMER".into(), "web".into());
        assert_eq!(shipped(&masks, "db.issue", 9), WITHHELD);
        masks.starts(&issue, vec![SecretValue::new("0123456789abcdef0011".into())], 10);
        masks.starts(&issue, vec![SecretValue::new("hunter2\n".into())], 20);
        masks.follow(&[spec("db.revoke")], |_| true);
        assert_eq!(
            shipped(&masks, "db.issue", 10),
            "ERROR: CREATE USER u1 PASSWORD '***... as ***"
        );
        assert_eq!(shipped(&masks, "db.issue", 9), WITHHELD);
        for other in ["db-1", "db-1.issue", "db.revoke"] {
            assert_eq!(shipped(&masks, other, 9), OUTPUT);
        }
        masks.follow(&[], |_| false);
        assert!(lock(&masks.0).is_empty());
    }
}
