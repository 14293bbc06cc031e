//! `palisade approval request`: several destructive calls at once.

use std::time::Duration;

use palisade_approvals::api::{CREATE_APPROVAL, CallInput, CreateApproval, State};
use palisade_client::typed;
use palisade_contract::scope;
use palisade_values::duration;
use serde_json::{Map, Value};

use super::{Approvals, progress};
use crate::{
    Session,
    commands::node::print_change,
    output::{self, Failure, Outcome},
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
    calls: Vec<CallInput>,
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
fn call(text: &str) -> Result<CallInput, String> {
    let (method, input) = text.split_once(char::is_whitespace).unwrap_or((text, "{}"));
    let input: Map<String, Value> = serde_json::from_str(input.trim())
        .map_err(|error| format!("the input of {method} is not a JSON object: {error}"))?;
    Ok(CallInput { method: method.to_owned(), input, if_match: None })
}

/// The tenant that every call states, if they all state the same.
fn shared_tenant(calls: &[CallInput]) -> Option<&str> {
    let mut tenants = calls.iter().map(|call| {
        let stated =
            call.input.get("tenant").and_then(Value::as_str).filter(|name| !name.is_empty());
        let name = call.input.iter().find(|(field, _)| scope::is_per_tenant(field));
        stated.or_else(|| Some(name?.1.as_str()?.split_once('/')?.0))
    });
    let first = tenants.next()??;
    tenants.all(|one| one == Some(first)).then_some(first)
}

impl Request {
    fn all(&self) -> Vec<CallInput> {
        let mut all = Vec::new();
        for (kind, names) in
            [("workload", &self.workloads), ("node", &self.nodes), ("secret", &self.secrets)]
        {
            all.extend(names.iter().map(|name| CallInput {
                method: format!("{kind}s.remove"),
                input: Map::from_iter([(kind.to_owned(), name.as_str().into())]),
                if_match: None,
            }));
        }
        all.extend(self.calls.iter().cloned());
        all
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let calls = self.all();
        if calls.is_empty() {
            return Err(Failure::usage("the request contains no operations")
                .hint("palisade approval request --remove-workload web --remove-workload db"));
        }
        let approval = CreateApproval {
            tenant: self
                .tenant
                .as_deref()
                .or_else(|| shared_tenant(&calls))
                .map(scope::label)
                .unwrap_or_default()
                .to_owned(),
            calls,
            reason: self.reason,
            life_seconds: self.life.map(|life| life.as_secs()),
            required: self.required,
        };
        let request = typed::Request::new(CREATE_APPROVAL, &approval)?
            .with(|call| call.dry_run(self.dry_run));
        let created = session.client()?.request(request).await?;

        let is_held = created.record.state == State::Held;
        let done = if is_held { "held" } else { "released" };
        print_change::<Approvals>(session, &created.body, "-", done, self.dry_run)?;
        if is_held && !self.dry_run {
            output::say(progress(&created));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_call_is_a_method_and_its_input() {
        let read = call(r#"workloads.remove {"workload": "web"}"#).unwrap();
        assert_eq!(read.method, "workloads.remove");
        assert_eq!(json!(read.input), json!({"workload": "web"}));
        assert!(call("workloads.remove web").unwrap_err().contains("not a JSON object"));
    }

    #[test]
    fn a_request_is_in_the_tenant_that_all_its_names_state() {
        for (secret, expected) in [("acme/pw", Some("acme")), ("beta/pw", None), ("pw", None)] {
            let calls =
                [json!({"input": {"workload": "acme/web"}}), json!({"input": {"secret": secret}})]
                    .map(crate::samples::sample);
            assert_eq!(shared_tenant(&calls), expected);
        }
    }
}
