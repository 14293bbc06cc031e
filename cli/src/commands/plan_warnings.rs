//! The warnings in the plan of a workload's change.

use serde::Deserialize;

/// What a warning is about, as far as a command acts on it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "code", rename_all = "camelCase")]
pub(super) enum Meaning {
    /// It applies to most changes, so only `diff` shows it.
    #[serde(rename = "discardsFiles", alias = "pluginNotAsked")]
    Routine,
    /// The new instances do not mount this volume.
    UnmountsVolume { volume: String },
    #[serde(other)]
    Other,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Warning {
    pub text: String,
    pub meaning: Meaning,
}

/// The warnings of a plan. It is deserialised from the whole plan.
#[derive(Default, Deserialize)]
#[serde(from = "Lists")]
pub(super) struct Warnings(pub Vec<Warning>);

/// A response has the texts and their codes as two lists, in the same order.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Lists {
    warnings: Vec<String>,
    warning_codes: Vec<Meaning>,
}

impl From<Lists> for Warnings {
    fn from(lists: Lists) -> Self {
        let mut codes = lists.warning_codes.into_iter();
        let with_meaning = |text| Warning { text, meaning: codes.next().unwrap_or(Meaning::Other) };
        Self(lists.warnings.into_iter().map(with_meaning).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn meanings(plan: Value) -> Vec<Meaning> {
        let Warnings(all) = serde_json::from_value(plan).unwrap();
        all.into_iter().map(|warning| warning.meaning).collect()
    }

    #[test]
    fn each_warning_has_the_meaning_of_its_code() {
        let unmounts = Meaning::UnmountsVolume { volume: "shop_data".to_owned() };
        let expected = [Meaning::Routine, Meaning::Routine, unmounts, Meaning::Other];

        let plan = json!({"warnings": ["a", "b", "c", "d"], "warningCodes": [
            {"code": "discardsFiles"}, {"code": "pluginNotAsked"},
            {"code": "unmountsVolume", "volume": "shop_data"}, {"code": "addedLater", "port": 1},
        ]});
        assert_eq!(meanings(plan), expected);
    }
}
