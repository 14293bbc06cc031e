//! The consent that comes with a method or with one of its flags. A method that is not listed here has none.

use serde_json::Value;

use self::Grant::{Flag, Implies, Tolerates};
use super::{
    Consent,
    HarmKind::{self, BreakAuth, DeleteData, OpenRoute, StopIngress, StrandData},
};

enum Grant {
    /// The user asks for it by name, as by removing a volume. For `OpenRoute` this counts only until an upgrade is
    /// complete, because that harm then needs explicit consent.
    Implies,
    /// This field of the input stands for `--allow`.
    Flag(&'static str),
    /// It succeeds without consent, with a warning, because scripts rely on that. Do not use this for a new method.
    Tolerates,
}

const GRANTS: &[(&str, Grant, &[HarmKind])] = &[
    ("apps.deploy", Implies, &[DeleteData, OpenRoute]),
    ("apps.down", Implies, &[OpenRoute]),
    ("apps.down", Flag("volumes"), &[DeleteData, StrandData]),
    ("apps.down", Tolerates, &[StrandData]),
    ("apps.rollback", Flag("version"), &[DeleteData]),
    ("apps.rollback", Tolerates, &[StrandData]),
    ("apps.up", Implies, &[DeleteData, OpenRoute]),
    ("apps.up", Flag("switchVolumes"), &[StrandData]),
    ("apps.up", Tolerates, &[StrandData]),
    ("ingress.disable", Flag("force"), &[StopIngress]),
    ("machines.remove", Flag("force"), &[DeleteData, StopIngress]),
    ("machines.stop", Flag("force"), &[StopIngress]),
    ("nodes.remove", Flag("force"), &[StopIngress]),
    ("nodes.remove", Tolerates, &[StrandData]),
    ("volumes.promote", Flag("force"), &[StrandData]),
    ("volumes.remove", Implies, &[DeleteData]),
    ("workloads.apply", Implies, &[DeleteData, OpenRoute]),
    ("workloads.apply", Tolerates, &[StrandData, BreakAuth]),
    ("workloads.deploy", Implies, &[DeleteData, OpenRoute]),
    ("workloads.deploy", Tolerates, &[StrandData, BreakAuth]),
    ("workloads.remove", Implies, &[OpenRoute]),
    ("workloads.remove", Tolerates, &[StrandData]),
    ("workloads.rollback", Flag("to"), &[DeleteData]),
    ("workloads.rollback", Tolerates, &[StrandData, BreakAuth]),
];

impl Consent {
    /// The consent of a call by a caller who has given this one.
    pub(crate) fn for_call(&self, method: &str, input: &Value) -> Self {
        let mut consent = Self::allowing(&self.explicit_kinds());
        for (_, grant, kinds) in GRANTS.iter().filter(|(name, ..)| *name == method) {
            match grant {
                Implies => consent.implied.extend(*kinds),
                Tolerates => consent.tolerated.extend(*kinds),
                Flag(field) if matches!(input[*field], Value::Null | Value::Bool(false)) => {}
                Flag(_) => consent.explicit.extend(*kinds),
            }
        }
        consent
    }
}
