//! `palisade approval request`: several destructive calls at once.

use std::time::Duration;

use palisade_client::{BASE, Call};
use palisade_contract::scope;
use palisade_values::duration;
use serde_json::{Map, Value, json};

use super::{Approvals, progress};
use crate::{
    Session,
    commands::node::print_change,
    output::{self, Failure, Outcome, text},
};

/// Flags of `approval request`.
#[derive(Debug, clap::Args)]
pub(super) struct Request {
    /// Workload to remove; repeatable
    #[arg(long = "remove-workload", value_name = "WORKLOAD")]
    workloads: Vec<String>,
    /// Node to remove; repeatable
    #[arg(long = "remove-node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Secret to remove; repeatable
    #[arg(long = "remove-secret", value_name = "SECRET")]
    secrets: Vec<String>,
    /// Another destructive call, such as 'workloads.remove {"workload": "web"}'; repeatable
    #[arg(long = "call", value_name = "METHOD INPUT", value_parser = call)]
    calls: Vec<Value>,
    /// Tenant that owns the targets
    #[arg(long)]
    tenant: Option<String>,
    /// Reason, shown to approvers
    #[arg(long, default_value_t, hide_default_value = true)]
    reason: String,
    /// How long the request waits before it expires, at least 1m [default: set by the policy]
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_flag)]
    life: Option<Duration>,
    /// Require this many approvals if the policy requires fewer
    #[arg(long, value_name = "COUNT")]
    required: Option<u32>,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Reads `METHOD INPUT`.
fn call(text: &str) -> Result<Value, String> {
    let (method, input) = text.split_once(char::is_whitespace).unwrap_or((text, "{}"));
    let input: Map<String, Value> = serde_json::from_str(input.trim())
        .map_err(|error| format!("the input of {method} is not a JSON object: {error}"))?;
    Ok(json!({"method": method, "input": input}))
}

/// The tenant that every call states, if they all state the same.
fn shared_tenant(calls: &[Value]) -> Option<&str> {
    let mut tenants = calls.iter().map(|call| {
        let mut fields = call["input"].as_object()?.iter();
        let name = fields.find(|(field, _)| scope::is_per_tenant(field));
        text(call, "/input/tenant").or_else(|| Some(name?.1.as_str()?.split_once('/')?.0))
    });
    let first = tenants.next()??;
    tenants.all(|one| one == Some(first)).then_some(first)
}

impl Request {
    fn all(&self) -> Vec<Value> {
        let each = |method: &'static str, field: &'static str, names: &[String]| {
            names
                .iter()
                .map(move |name| {
                    let mut input = json!({});
                    input[field] = json!(name);
                    json!({"method": method, "input": input})
                })
                .collect::<Vec<_>>()
        };
        let mut all = each("workloads.remove", "workload", &self.workloads);
        all.extend(each("nodes.remove", "node", &self.nodes));
        all.extend(each("secrets.remove", "secret", &self.secrets));
        all.extend(self.calls.iter().cloned());
        all
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let calls = self.all();
        if calls.is_empty() {
            return Err(Failure::usage("the request contains no operations")
                .hint("palisade approval request --remove-workload web --remove-workload db"));
        }
        let mut input = json!({ "calls": calls, "reason": self.reason });
        if let Some(tenant) = self.tenant.as_deref().or_else(|| shared_tenant(&calls)) {
            input["tenant"] = json!(tenant);
        }
        if let Some(life) = self.life {
            input["lifeSeconds"] = json!(life.as_secs());
        }
        if let Some(required) = self.required {
            input["required"] = json!(required);
        }
        let call = Call::post(format!("{BASE}/approvals")).json(input).dry_run(self.dry_run);
        let record = session.client()?.call(call).await?.body;
        let is_held = text(&record, "/state") == Some("held");
        let done = if is_held { "held" } else { "released" };
        print_change::<Approvals>(session, &record, "-", done, self.dry_run)?;
        if is_held && !self.dry_run {
            output::say(progress(&record));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_a_method_and_its_input() {
        let read = call(r#"workloads.remove {"workload": "web"}"#).unwrap();
        assert_eq!(read, json!({"method": "workloads.remove", "input": {"workload": "web"}}));
        assert!(call("workloads.remove web").unwrap_err().contains("not a JSON object"));
    }

    #[test]
    fn a_request_is_in_the_tenant_that_all_its_names_state() {
        for (secret, expected) in [("acme/pw", Some("acme")), ("beta/pw", None), ("pw", None)] {
            let calls =
                [json!({"input": {"workload": "acme/web"}}), json!({"input": {"secret": secret}})];
            assert_eq!(shared_tenant(&calls), expected);
        }
    }
}
