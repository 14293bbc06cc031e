//! The warnings in the plan of a workload's change.

use serde::Deserialize;

use super::released;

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
        let with_meaning = |text: String| {
            let meaning = codes.next().unwrap_or_else(|| released::warning_meaning(&text));
            Warning { text, meaning }
        };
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
    fn the_codes_and_the_texts_of_0_6_0_have_the_same_meanings() {
        let unmounts = Meaning::UnmountsVolume { volume: "shop_data".to_owned() };
        let expected = [Meaning::Routine, Meaning::Routine, unmounts, Meaning::Other];

        let released = json!({"warnings": [
            "the update discards any files written by web-1; only files in a volume (task.mounts) are kept",
            "the plan does not ask resource plugin gpu; `palisade pool fit` does",
            "the new instances do not mount volume shop_data; its data is kept until `palisade volume rm`",
            "update.canary has no effect, because two instances must not write to one host path",
        ]});
        assert_eq!(meanings(released), expected);

        let reworded = json!({"warnings": ["a", "b", "c", "d"], "warningCodes": [
            {"code": "discardsFiles"}, {"code": "pluginNotAsked"},
            {"code": "unmountsVolume", "volume": "shop_data"}, {"code": "addedLater", "port": 1},
        ]});
        assert_eq!(meanings(reworded), expected);
    }
}
