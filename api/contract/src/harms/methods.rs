//! The consent that comes with a method or with one of its flags. A method that is not listed here has none.

use serde_json::Value;

use self::Grant::{Flag, Implies};
use super::{
    Consent,
    HarmKind::{self, DeleteData, OpenRoute, StopIngress, StrandData},
};

enum Grant {
    /// The user asks for it by name, as by removing a volume. It does not cover a harm that needs explicit
    /// consent, as an opened route does.
    Implies,
    /// This field of the input stands for `--allow`.
    Flag(&'static str),
}

const GRANTS: &[(&str, Grant, &[HarmKind])] = &[
    ("apps.deploy", Implies, &[DeleteData, OpenRoute]),
    ("apps.down", Implies, &[OpenRoute]),
    ("apps.down", Flag("volumes"), &[DeleteData, StrandData]),
    ("apps.rollback", Flag("version"), &[DeleteData]),
    // A return to earlier data is meant to set the later data aside.
    ("apps.rollback", Flag("snapshot"), &[StrandData]),
    ("apps.rollback", Flag("withData"), &[StrandData]),
    ("apps.up", Implies, &[DeleteData, OpenRoute]),
    ("apps.up", Flag("switchVolumes"), &[StrandData]),
    ("ingress.disable", Flag("force"), &[StopIngress]),
    ("machines.remove", Flag("force"), &[DeleteData, StopIngress]),
    ("machines.stop", Flag("force"), &[StopIngress]),
    ("nodes.remove", Flag("force"), &[StopIngress, StrandData]),
    ("volumes.promote", Flag("force"), &[StrandData]),
    ("volumes.remove", Implies, &[DeleteData]),
    ("workloads.apply", Implies, &[DeleteData, OpenRoute]),
    ("workloads.deploy", Implies, &[DeleteData, OpenRoute]),
    ("workloads.remove", Implies, &[OpenRoute]),
    ("workloads.rollback", Flag("to"), &[DeleteData]),
];

impl Consent {
    /// The consent of a call by a caller who has given this one.
    pub(crate) fn for_call(&self, method: &str, input: &Value) -> Self {
        let mut consent = Self::allowing(&self.explicit_kinds());
        for (_, grant, kinds) in GRANTS.iter().filter(|(name, ..)| *name == method) {
            match grant {
                Implies => consent.implied.extend(*kinds),
                Flag(field) if matches!(input[*field], Value::Null | Value::Bool(false)) => {}
                Flag(_) => consent.explicit.extend(*kinds),
            }
        }
        consent
    }
}
