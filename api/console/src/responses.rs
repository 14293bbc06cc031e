//! The parts of the API's responses that decide which buttons a page offers, and what they ask first.
//!
//! The leader may run another release. So an unknown field is ignored, one that is null or absent has its default, and
//! a state is kept as text. What a page only shows is read with [`crate::format::Fields`].

use palisade_contract::Error;
use palisade_state::json::from_value;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::visit::{Fetched, Problem};

/// Null, which stands for a record that does not exist, gives the default.
pub(crate) fn parse<T: DeserializeOwned + Default>(response: &Value) -> Fetched<T> {
    if response.is_null() {
        return Ok(T::default());
    }

    let mut response = response.clone();
    remove_nulls(&mut response);
    from_value(&response).map_err(|error| {
        Problem::from(Error::internal(format!("cannot read the response: {error}")))
    })
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(list) => list.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct App {
    pub name: String,
    pub tenant: String,
    pub version: u64,
    pub revision: Option<u64>,
    pub state: String,
    pub network: String,
    pub deploy: Deploy,
    pub history: Vec<Deploy>,
    pub members: Vec<Member>,
    pub urls: Vec<Url>,
}

impl App {
    /// The members that have a workload.
    pub fn services(&self) -> Vec<&Member> {
        self.members
            .iter()
            .filter(|member| member.kind == "workload" && member.state != "missing")
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Deploy {
    pub version: u64,
    pub state: String,
    pub cause: String,
}

/// A workload, a one-off step or a schedule of an app.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Member {
    pub kind: String,
    pub service: String,
    pub name: String,
    pub state: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Url {
    pub service: String,
}

/// The settings that a new app would have.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AppDefaults {
    #[serde(rename = "takesProject")]
    pub takes_project: bool,
    pub network: String,
}

/// What a deploy would do.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AppPlan {
    pub change: String,
    pub approvals: u64,
    pub members: Vec<MemberChange>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct MemberChange {
    pub service: String,
    pub change: String,
    pub differences: Vec<Difference>,
}

impl MemberChange {
    pub(crate) fn scales_to_zero(&self) -> bool {
        self.differences.iter().any(|field| field.path == "/count" && field.after == 0)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Difference {
    pub path: String,
    pub after: Value,
}

/// What applying a spec would do.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct WorkloadPlan {
    pub change: String,
    pub count: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    pub revision: u64,
    pub count: u64,
    pub wanted: String,
    pub spec: WorkloadSpec,
    pub status: WorkloadStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct WorkloadSpec {
    pub mode: String,
    pub autoscale: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct WorkloadStatus {
    pub phase: String,
    pub rollout: Rollout,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Rollout {
    pub state: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Secret {
    pub control_plane_only: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_is_absent_and_a_wrong_type_is_an_error() {
        let record = json!({ "count": 2, "status": { "rollout": null }, "unknown": true });
        assert!(parse::<Workload>(&record).is_ok_and(|workload| workload.count == 2));
        assert!(parse::<App>(&Value::Null).is_ok_and(|app| app.revision.is_none()));
        assert!(parse::<Workload>(&json!({ "count": "two" })).is_err());
    }
}
