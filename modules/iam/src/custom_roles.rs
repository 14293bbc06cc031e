//! The methods `roles.*`, which manage roles and the actions that they allow.
//!
//! Roles belong to the cluster, and every caller may read them, because anyone who grants a role within a tenant must
//! know what it allows.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, Watched,
    input::{Nothing, nearest},
    time::rfc3339,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    catalogue::Catalogue,
    principals::{check_description, check_name},
    records::{CUSTOM_ROLES, ROLE_BINDINGS, RoleRow},
    rights::{Allows, Rights},
    roles::{ROLES, Role},
};

/// The maximum number of actions in one role.
const ACTIONS_MAX: usize = 256;

const READ: &str = "compute:roles:read";
const WRITE: &str = "compute:roles:write";

/// Input of `roles.create`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CreateRole {
    /// The name.
    pub name: String,
    /// The actions that the role allows, such as `compute:workloads:scale`.
    pub actions: Vec<String>,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
}

impl Check for CreateRole {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.name, &format!("{at}/name"), problems);
        if Role::parse(&self.name).is_some() {
            problems.add(format!("{at}/name"), format!("{} is built in", self.name));
        }
        check_description(&self.description, at, problems);
        check_count(&self.actions, at, problems);
    }
}

fn check_count(actions: &[String], at: &str, problems: &mut Problems) {
    if !(1..=ACTIONS_MAX).contains(&actions.len()) {
        problems.add(format!("{at}/actions"), format!("must list 1 to {ACTIONS_MAX} actions"));
    }
}

/// Input of `roles.list`.
pub(crate) type ListRoles = Nothing;

/// Input of `roles.get` and `roles.remove`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RoleSelector")]
pub(crate) struct NameRole {
    /// The name.
    pub role: String,
}

impl Check for NameRole {}

/// Input of `roles.update`. Omitted fields are unchanged.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct UpdateRole {
    /// The name.
    pub role: String,
    /// The complete new list of allowed actions.
    #[serde(default)]
    pub actions: Option<Vec<String>>,
    /// A free-form description.
    #[serde(default)]
    pub description: Option<String>,
}

impl Check for UpdateRole {
    fn check(&self, at: &str, problems: &mut Problems) {
        if let Some(actions) = &self.actions {
            check_count(actions, at, problems);
        }
        check_description(self.description.as_deref().unwrap_or_default(), at, problems);
    }
}

/// A role: a named set of actions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RoleRecord {
    /// The name.
    pub name: String,
    /// Whether the role is built in. Built-in roles cannot be changed.
    pub built_in: bool,
    /// A free-form description.
    pub description: String,
    /// The allowed actions. For a built-in role, they depend on the version and the installed
    /// modules.
    pub actions: Vec<String>,
    /// The creator. Empty if built in.
    pub created_by: String,
    /// Creation time. Absent if built in.
    pub created_at: Option<String>,
    /// The revision of the record. It is 0 for a built-in role. It is also 0 in the response to a
    /// call that changes the record; use the revision of the response instead.
    pub revision: u64,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods(catalogue: &Catalogue) -> Vec<Method> {
    let on = |value: &Value| {
        let name = value.get("role").or_else(|| value.get("name"));
        Resource::cluster("role", name.and_then(Value::as_str).unwrap_or_default())
    };
    let known = || catalogue.clone();
    let (of_create, of_list, of_get, of_update) = (known(), known(), known(), known());
    vec![
        Method::mutation(
            "roles",
            "create",
            WRITE,
            move |cx: &MethodContext, tx: &mut Tx, input| create(&of_create, cx, tx, input),
        )
        .summary("Create a role from a list of actions.")
        .rest(Verb::Post, "/roles")
        .on(on),
        Method::query(
            "roles",
            "list",
            READ,
            move |_: &MethodContext, view: &View, _: ListRoles| list(&of_list, view),
        )
        .summary("List roles, built-in ones first.")
        .rest(Verb::Get, "/roles")
        .list()
        .watched(Watched::Records)
        .on(on),
        Method::query("roles", "get", READ, move |_: &MethodContext, view: &View, input| {
            get(&of_get, view, input)
        })
        .summary("Get a role.")
        .rest(Verb::Get, "/roles/{role}")
        .on(on),
        Method::mutation(
            "roles",
            "update",
            WRITE,
            move |cx: &MethodContext, tx: &mut Tx, input| update(&of_update, cx, tx, input),
        )
        .summary("Update a role. The change applies immediately to everyone who has it.")
        .rest(Verb::Patch, "/roles/{role}")
        .on(on),
        Method::mutation("roles", "remove", WRITE, remove)
            .summary("Remove a role that has no bindings.")
            .rest(Verb::Delete, "/roles/{role}")
            .on(on),
    ]
}

/// The message for an unknown role, which suggests the closest name.
pub(crate) fn unknown(view: &View, name: &str) -> Result<String> {
    let custom = CUSTOM_ROLES.all(view)?;
    let built_in = ROLES.into_iter().map(|role| -> &str { role.word() });
    let known = built_in.chain(custom.iter().map(|(name, _)| name.as_str()));
    let near =
        nearest(name, known).map_or(String::new(), |near| format!("; did you mean {near:?}?"));
    Ok(format!("there is no role {name:?}{near}"))
}

/// Checks that all actions exist, and returns them sorted and without duplicates.
fn known_actions(catalogue: &Catalogue, mut actions: Vec<String>) -> Result<Vec<String>> {
    let mut problems = Problems::default();
    for (position, action) in actions.iter().enumerate() {
        if let Some(wrong) = catalogue.wrong(action) {
            problems.add(format!("/actions/{position}"), wrong);
        }
    }
    problems.into_result()?;
    actions.sort_unstable();
    actions.dedup();
    Ok(actions)
}

/// Writes a role. The caller must be able to grant it cluster-wide, since it can be bound anywhere. `IAM-4`
fn put(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &RoleRow) -> Result<RoleRecord> {
    let own = Rights::of(tx.view(), &cx.principal)?;
    own.give(&cx.principal, &Allows::Custom(row.clone()), "")?;
    tx.put(&CUSTOM_ROLES, &row.name, row)?;
    told(cx, tx, kind, row);
    Ok(record(row, 0))
}

fn told(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &RoleRow) {
    let data = json!({"role": row.name, "actions": row.actions, "by": cx.principal.name});
    tx.publish(kind, "", format!("role/{}", row.name), &data);
}

fn create(
    catalogue: &Catalogue,
    cx: &MethodContext,
    tx: &mut Tx,
    input: CreateRole,
) -> Result<RoleRecord> {
    let actions = known_actions(catalogue, input.actions)?;
    if tx.get(&CUSTOM_ROLES, &input.name)?.is_some() {
        let detail = format!("role {:?} already exists", input.name);
        let error = Error::new(Code::Conflict, detail)
            .hint("choose another name, or change the existing role with `palisade role update`");
        // A retry would find the same role.
        return Err(Error { retryable: false, ..error });
    }
    let row = RoleRow {
        name: input.name,
        actions,
        description: input.description,
        created_by: cx.principal.name.clone(),
        created_at_ms: tx.view().clock().wall_ms,
    };
    put(cx, tx, "role.created", &row)
}

fn list(catalogue: &Catalogue, view: &View) -> Result<Vec<RoleRecord>> {
    let mut all: Vec<RoleRecord> =
        ROLES.into_iter().map(|role| built_in(catalogue, role)).collect();
    let custom = CUSTOM_ROLES.all(view)?;
    all.extend(custom.iter().map(|(_, found)| record(&found.value, found.stamp.modified_rev)));
    Ok(all)
}

fn get(catalogue: &Catalogue, view: &View, input: NameRole) -> Result<RoleRecord> {
    if let Some(role) = Role::parse(&input.role) {
        return Ok(built_in(catalogue, role));
    }
    let found = CUSTOM_ROLES.get(view, &input.role)?.ok_or_else(|| not_found(&input.role))?;
    Ok(record(&found.value, found.stamp.modified_rev))
}

fn not_found(name: &str) -> Error {
    Error::not_found("role", name).hint("run `palisade role ls` to list roles")
}

/// Looks up a custom role for a change.
fn find(tx: &mut Tx, name: &str) -> Result<Versioned<RoleRow>> {
    if Role::parse(name).is_some() {
        let detail = format!("{name} is built in and cannot be changed or removed");
        return Err(Error::new(Code::InvalidState, detail)
            .hint("create a custom role with `palisade role create`"));
    }
    tx.get_versioned(&CUSTOM_ROLES, &name.to_owned())?.ok_or_else(|| not_found(name))
}

fn update(
    catalogue: &Catalogue,
    cx: &MethodContext,
    tx: &mut Tx,
    input: UpdateRole,
) -> Result<RoleRecord> {
    let Versioned { value: before, stamp } = find(tx, &input.role)?;
    cx.check_if_match(stamp.modified_rev)?;
    let mut row = before.clone();
    if let Some(actions) = input.actions {
        row.actions = known_actions(catalogue, actions)?;
    }
    row.description = input.description.unwrap_or(row.description);
    if row == before {
        return Ok(record(&row, stamp.modified_rev));
    }
    let lost = before.actions.iter().filter(|action| !row.actions.contains(action));
    let lost = RoleRow { actions: lost.cloned().collect(), ..before };
    Rights::of(tx.view(), &cx.principal)?.take(&cx.principal, &Allows::Custom(lost), "")?;
    put(cx, tx, "role.changed", &row)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: NameRole) -> Result<RoleRecord> {
    let Versioned { value: row, stamp } = find(tx, &input.role)?;
    cx.check_if_match(stamp.modified_rev)?;
    let held = tx.by_index(&ROLE_BINDINGS, "role", &row.name)?;
    if let Some((first, _)) = held.first() {
        let more = match held.len() {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        let detail = format!("role {} is in use by the binding {first}{more}", row.name);
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "remove its bindings first; `palisade binding ls --role {}` lists them",
            row.name
        )));
    }
    if let Some((_, grant)) = tx.by_index(&crate::sessions::GRANTS, "role", &row.name)?.first() {
        let detail = format!("role {} is in use by the sign-in rule {}", row.name, grant.rule);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("remove the rule first; `palisade signin-rule ls` lists the rules"));
    }
    let own = Rights::of(tx.view(), &cx.principal)?;
    own.take(&cx.principal, &Allows::Custom(row.clone()), "")?;
    tx.delete(&CUSTOM_ROLES, &row.name)?;
    told(cx, tx, "role.removed", &row);
    Ok(record(&row, 0))
}

fn built_in(catalogue: &Catalogue, role: Role) -> RoleRecord {
    // tenant-admin has permissions only within a tenant. The other roles' actions do not depend on the scope.
    let place = if role == Role::TenantAdmin { "its-own" } else { "" };
    let actions = catalogue.actions().filter(|action| role.may(place, action, place));
    RoleRecord {
        name: role.word().to_owned(),
        built_in: true,
        description: role.summary().to_owned(),
        actions: actions.map(str::to_owned).collect(),
        created_by: String::new(),
        created_at: None,
        revision: 0,
    }
}

fn record(row: &RoleRow, revision: u64) -> RoleRecord {
    RoleRecord {
        name: row.name.clone(),
        built_in: false,
        description: row.description.clone(),
        actions: row.actions.clone(),
        created_by: row.created_by.clone(),
        created_at: Some(rfc3339(row.created_at_ms)),
        revision,
    }
}
