//! The methods that read and set how the cluster treats harmful changes.

use palisade_contract::{
    Check, Method, MethodContext, Nothing, Resource, Result, Verb,
    harms::{POLICY, POLICY_KEY, Policy},
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{CLUSTER_READ, members::CLUSTER_WRITE};

/// Input of `cluster.setHarmPolicy`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SetHarmPolicy {
    /// Refuse the harms that would get a warning, unless the call allows them.
    strict: bool,
}

impl Check for SetHarmPolicy {}

pub(super) fn methods() -> Vec<Method> {
    let cluster = |_: &Value| Resource::cluster("cluster", "");
    vec![
        Method::query("cluster", "harmPolicy", CLUSTER_READ, get)
            .summary("Show whether every harmful change needs consent.")
            .rest(Verb::Get, "/cluster/harm-policy")
            .on(cluster),
        Method::mutation("cluster", "setHarmPolicy", CLUSTER_WRITE, set)
            .summary("Set whether every harmful change needs consent.")
            .rest(Verb::Put, "/cluster/harm-policy")
            .on(cluster),
    ]
}

fn get(_: &MethodContext, view: &View, _: Nothing) -> Result<Policy> {
    Ok(POLICY.get(view, &POLICY_KEY.to_owned())?.map(|row| row.value).unwrap_or_default())
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetHarmPolicy) -> Result<Policy> {
    let key = POLICY_KEY.to_owned();
    let mut policy = tx.get(&POLICY, &key)?.unwrap_or_default();
    if policy.strict != input.strict {
        policy.strict = input.strict;
        tx.put(&POLICY, &key, &policy)?;
        let data = json!({ "strict": policy.strict, "by": cx.principal.name });
        tx.publish("cluster.policy.changed", "", "cluster".to_owned(), &data);
    }
    Ok(policy)
}
