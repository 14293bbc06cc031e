//! The methods `signinRules.*`. A rule grants a role to everyone whose claims match it.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problem, Problems, Resource, Result, Verb,
    app_access::{AppRole, ROLE_PREFIX, ROLE_RULE},
    id::{NAME_RULE, is_name},
    time::rfc3339,
};
use palisade_iam::{Held, sessions};
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    claims::{self, Conditions, text},
    providers::{self, PROVIDERS},
};

const READ: &str = "compute:role-bindings:read";
const WRITE: &str = "compute:role-bindings:write";
const CLAIMS_MAX: usize = 32;
/// The maximum number of rules of one tenant, and of cluster-wide rules.
const RULES_MAX: usize = 100;

/// A rule that grants a role at sign-in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SigninRuleRecord")]
pub(crate) struct Rule {
    /// The name, followed by `.<tenant>` for a rule in a tenant.
    pub id: String,
    /// The identity provider whose tokens it applies to.
    pub provider: String,
    /// The conditions, as `claim=pattern`.
    pub claims: Vec<String>,
    /// The role that it grants.
    pub role: String,
    /// The tenant in which the role applies. Empty means all tenants and the cluster.
    pub tenant: String,
    /// Distinguishes the rule from an earlier one with the same name.
    pub grant: String,
    /// The creator.
    pub created_by: String,
    /// Creation time.
    pub created_at: String,
}

pub(crate) static RULES: Table<String, Rule> = Table::new(
    "signin_rules",
    &[Index { name: "provider", keys: |row| vec![row.provider.clone()] }],
);

/// Input of `signinRules.create`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CreateSigninRule {
    /// The name, unique in the tenant.
    name: String,
    /// The identity provider whose tokens it applies to.
    provider: String,
    /// The conditions, as `claim=pattern`. Every claim must match one of its patterns. A pattern
    /// may have one `*`. A claim that starts with `/` is a JSON Pointer to a nested claim.
    claims: Vec<String>,
    /// A built-in or custom role, `app:NAME` or `app:PREFIX-*`.
    role: String,
    /// The tenant in which the role applies. Default: the caller's tenant, or the whole cluster if
    /// it has none.
    tenant: Option<String>,
}

impl Check for CreateSigninRule {
    fn check(&self, at: &str, problems: &mut Problems) {
        let tenant = self.tenant.as_ref().filter(|tenant| !tenant.is_empty());
        let mut names = vec![("name", &self.name), ("provider", &self.provider)];
        if !self.role.starts_with(ROLE_PREFIX) {
            names.push(("role", &self.role));
        } else if AppRole::parse(&self.role).is_none() {
            problems.add(format!("{at}/role"), ROLE_RULE);
        }
        for (field, name) in names.into_iter().chain(tenant.map(|tenant| ("tenant", tenant))) {
            if !is_name(name) {
                problems.add(format!("{at}/{field}"), format!("must have {NAME_RULE}"));
            }
        }
        if !(1..=CLAIMS_MAX).contains(&self.claims.len()) {
            problems.add(format!("{at}/claims"), format!("must list 1 to {CLAIMS_MAX} conditions"));
        }
        for (position, condition) in self.claims.iter().enumerate().take(CLAIMS_MAX) {
            if let Some(problem) = claims::problem(condition) {
                problems.add(format!("{at}/claims/{position}"), problem);
            }
        }
    }
}

/// Input of `signinRules.list`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ListSigninRules {
    /// Return only resources in this tenant.
    tenant: Option<String>,
}

impl Check for ListSigninRules {}

/// Input of `signinRules.remove`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveSigninRule {
    /// The ID, or the name of a rule in `tenant`.
    rule: String,
    /// The tenant that the resource must belong to.
    tenant: Option<String>,
}

impl Check for RemoveSigninRule {}

pub(crate) fn methods() -> Vec<Method> {
    let on = |value: &Value| {
        let id = [text(value, "rule"), text(value, "name")].concat();
        Resource::of_tenant("signin-rule", &id, text(value, "tenant"))
    };
    vec![
        Method::mutation("signinRules", "create", WRITE, create)
            .summary("Grant a role to the people or CI jobs whose claims match, when they sign in.")
            .rest(Verb::Post, "/signin-rules")
            .on(on),
        Method::query("signinRules", "list", READ, list)
            .summary("List sign-in rules.")
            .rest(Verb::Get, "/signin-rules")
            .list()
            .on(on),
        Method::mutation("signinRules", "remove", WRITE, remove)
            .summary("Remove a sign-in rule. Open sessions lose its role immediately.")
            .rest(Verb::Delete, "/signin-rules/{rule}")
            .on(on),
    ]
}

fn id_of(name: &str, tenant: &str) -> String {
    if tenant.is_empty() || name.contains('.') {
        name.to_owned()
    } else {
        format!("{name}.{tenant}")
    }
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateSigninRule) -> Result<Rule> {
    let provider = tx.get(&PROVIDERS, &input.provider)?;
    let provider = provider.ok_or_else(|| providers::not_found(&input.provider))?;
    let cluster = Resource::cluster("signin-rule", &input.name);
    let access = cx.context.ports.access.get()?;
    if !provider.tenant_rules
        && access.authorize(tx.view(), &cx.principal, WRITE, &cluster).is_err()
    {
        let name = provider.name;
        let detail = format!("tenant administrators may not write rules for provider {name}");
        return Err(Error::new(Code::AccessDenied, detail).hint(format!(
            "a cluster-admin can allow it: `palisade identity-provider set {name} --tenant-rules`"
        )));
    }
    if let Some(why) = Conditions::of(&input.claims).too_wide(&provider) {
        let problem = Problem { pointer: "/claims".to_owned(), message: why.to_owned() };
        return Err(Error::invalid(vec![problem]));
    }
    let held = Held { role: input.role, tenant: input.tenant.clone().unwrap_or_default() };
    palisade_iam::refuse_empty_tenant(input.tenant.as_deref(), &held.role, &held.tenant)?;
    let id = id_of(&input.name, &held.tenant);
    if let Some(old) = tx.get(&RULES, &id)? {
        if (&old.provider, &old.claims, &old.role) == (&input.provider, &input.claims, &held.role) {
            return Ok(old);
        }
        let error = Error::new(Code::Conflict, format!("sign-in rule {id} already exists"))
            .hint("choose another name, or remove the existing rule first");
        return Err(Error { retryable: false, ..error });
    }
    let grant = sessions::add_grant(cx, tx, &id, &held)?;
    let all = tx.scan(&RULES, &[])?;
    if all.iter().filter(|(_, rule)| rule.tenant == held.tenant).count() >= RULES_MAX {
        let detail = format!("the limit of {RULES_MAX} sign-in rules for one tenant is reached");
        return Err(Error::new(Code::TooLarge, detail)
            .hint("combine rules: a rule can list several values for one claim"));
    }
    let row = Rule {
        id,
        provider: input.provider,
        claims: input.claims,
        role: held.role,
        tenant: held.tenant,
        grant,
        created_by: cx.principal.name.clone(),
        created_at: rfc3339(tx.view().clock().wall_ms),
    };
    tx.put(&RULES, &row.id, &row)?;
    publish(cx, tx, "signin-rule.created", &row);
    Ok(row)
}

fn list(_: &MethodContext, view: &View, input: ListSigninRules) -> Result<Vec<Rule>> {
    let all = RULES.all(view)?.into_iter().map(|(_, row)| row.value);
    Ok(all.filter(|rule| input.tenant.as_ref().is_none_or(|one| *one == rule.tenant)).collect())
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveSigninRule) -> Result<Rule> {
    let id = id_of(&input.rule, input.tenant.as_deref().unwrap_or_default());
    let is_meant = |rule: &Rule| input.tenant.as_ref().is_none_or(|one| *one == rule.tenant);
    let found = tx.get_versioned(&RULES, &id)?.filter(|row| is_meant(&row.value));
    let found = found.ok_or_else(|| {
        Error::not_found("sign-in rule", &id).hint("run `palisade signin-rule ls` to list rules")
    })?;
    cx.check_if_match(found.stamp.modified_rev)?;
    sessions::remove_grant(cx, tx, &found.value.grant)?;
    tx.delete(&RULES, &id)?;
    publish(cx, tx, "signin-rule.removed", &found.value);
    Ok(found.value)
}

fn publish(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &Rule) {
    let by = &cx.principal.name;
    let data = json!({"rule": row.id, "claims": row.claims, "role": row.role, "by": by});
    tx.publish(kind, &row.tenant, format!("signin-rule/{}", row.id), &data);
}
