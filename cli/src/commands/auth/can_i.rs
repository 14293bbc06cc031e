//! `palisade auth can-i`: whether one may do something, without doing it.

use palisade_iam::api::{self, OnWhat};

use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, shown},
};

/// Arguments of `auth can-i`.
#[derive(Debug, clap::Args)]
pub(super) struct CanI {
    /// Action, such as read, write, remove or logs, or a method, such as nodes.cordon
    verb: String,
    /// Resource kind, such as nodes, or a single resource, such as node/web-1
    resource: String,
    /// Tenant that owns the resource [default: your tenant]
    #[arg(long)]
    tenant: Option<String>,
}

/// Areas that have no plural.
const SINGULAR: [&str; 8] =
    ["audit", "auth", "cluster", "pki", "system", "telemetry", "trust", "version"];

/// Areas in which removal needs the `write` permission.
const WRITTEN: [&str; 8] = [
    "api-tokens",
    "cluster",
    "join-tokens",
    "pki",
    "principals",
    "role-bindings",
    "roles",
    "tenants",
];

/// Maps a resource kind on the command line to its authorization area.
fn area(kind: &str) -> String {
    match kind {
        "token" | "tokens" => "join-tokens".to_owned(),
        "wl" => "workloads".to_owned(),
        "binding" | "bindings" => "role-bindings".to_owned(),
        kind if kind.ends_with('s') || SINGULAR.contains(&kind) => kind.to_owned(),
        kind => format!("{kind}s"),
    }
}

/// Maps a subcommand name to its authorization action.
fn action(verb: &str, area: &str) -> String {
    if verb.contains([':', '.']) {
        return verb.to_owned();
    }
    let word = match verb {
        "get" | "list" | "ls" | "show" | "history" | "watch" | "tail" | "verify" | "status" => {
            "read"
        }
        "rm" | "delete" | "remove" | "revoke" if WRITTEN.contains(&area) => "write",
        "rm" | "delete" => "remove",
        "apply" | "create" | "update" | "start" | "stop" | "restart" | "cordon" | "uncordon"
        | "drain" | "add" | "transfer-leader" | "set-address" | "disable" | "enable"
        | "set-quota" | "suspend" | "resume" | "rotate" | "advance" | "abort" | "pause"
        | "promote" | "rollback" => "write",
        other => other,
    };
    format!("compute:{area}:{word}")
}

fn input(asked: &CanI) -> api::CanI {
    let (kind, id) = asked.resource.split_once('/').unwrap_or((&asked.resource, ""));
    let area = area(kind);
    let kind = if SINGULAR.contains(&area.as_str()) { &area } else { area.trim_end_matches('s') };
    let resource =
        OnWhat { kind: kind.to_owned(), id: id.to_owned(), tenant: asked.tenant.clone() };
    api::CanI { action: action(&asked.verb, &area), resource }
}

impl CanI {
    pub(super) async fn run(mut self, session: &Session) -> Outcome {
        if let Some((kind, name)) = self.resource.clone().split_once('/') {
            let (tenant, name) = crate::kinds::owned(name, self.tenant.as_deref())?;
            (self.resource, self.tenant) = (format!("{kind}/{name}"), tenant.map(str::to_owned));
        }
        self.tenant = self.tenant.or(session.default_tenant(&session.resolve()?)?);
        let answer = session.client()?.fetch(api::CAN_I, &input(&self)).await?;
        match session.format() {
            Format::Json | Format::Yaml => {
                output::data(output::render_value(session.format(), &answer.body)?.as_bytes())?;
            }
            _ => output::data(if answer.allowed { b"yes\n" } else { b"no\n" })?,
        }
        if answer.allowed {
            return Ok(());
        }
        let refused = Failure::new(Exit::Denied, shown(&answer.why));
        Err(match answer.value.hint {
            Some(hint) => refused.hint(hint),
            None => refused,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn asked(verb: &str, resource: &str, tenant: Option<&str>) -> api::CanI {
        let tenant = tenant.map(str::to_owned);
        input(&CanI { verb: verb.to_owned(), resource: resource.to_owned(), tenant })
    }

    #[test]
    fn command_line_words_map_to_authorization_actions() {
        for (verb, resource, action) in [
            ("read", "nodes", "compute:nodes:read"),
            ("ls", "node", "compute:nodes:read"),
            ("cordon", "node/web-1", "compute:nodes:write"),
            ("rm", "workload/web", "compute:workloads:remove"),
            ("apply", "wl", "compute:workloads:write"),
            ("logs", "instances", "compute:instances:logs"),
            ("create", "token", "compute:join-tokens:write"),
            ("rm", "api-token", "compute:api-tokens:write"),
            ("backup", "cluster", "compute:cluster:backup"),
            ("scale", "wl/web", "compute:workloads:scale"),
            ("rm", "binding/ci.viewer", "compute:role-bindings:write"),
            ("disable", "principal", "compute:principals:write"),
            ("rm", "role", "compute:roles:write"),
            ("verify", "audit", "compute:audit:read"),
            ("nodes.cordon", "node", "nodes.cordon"),
            ("compute:acme:feed", "pets", "compute:acme:feed"),
        ] {
            assert_eq!(asked(verb, resource, None).action, action, "{verb} {resource}");
        }
    }

    #[test]
    fn the_resource_and_tenant_are_sent() {
        let one = asked("rm", "workload/web", Some("acme"));
        assert_eq!(json!(one.resource), json!({"kind": "workload", "id": "web", "tenant": "acme"}));
        let all = asked("read", "audit", None);
        assert_eq!(json!(all.resource), json!({"kind": "audit", "id": "", "tenant": null}));
    }
}
