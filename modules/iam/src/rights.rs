//! Permissions: a set of roles, each held in a tenant or cluster-wide.
//!
//! # Invariants
//! - `IAM-4` A caller cannot grant permissions that it lacks. A role, binding or credential is rejected if it allows
//!   more than its creator may do in that scope. A cluster-admin has every permission, and so can grant any.
//! - `IAM-7` A caller cannot revoke permissions that it could not grant, whether by removing a binding, principal or
//!   role, disabling a principal, narrowing a role, or revoking a token. A caller may always give up its own.
//! - `IAM-5` A principal that belongs to a tenant holds roles only in that tenant. A caller bound to a tenant can bind
//!   only that tenant's principals, and those that sign in to it.

use palisade_contract::{
    Code, Error, Principal, Result,
    app_access::{AppRole, AppRoles},
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    records::{CUSTOM_ROLES, PrincipalRow, RoleRow},
    roles::{Role, is_for_everybody, reaches},
};

/// The prefix of a principal's name in a [`Principal`].
const USER: &str = "user/";

/// A role and the scope in which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RoleGrant")]
pub struct Held {
    /// The role.
    pub role: String,
    /// The tenant in which the role applies. Empty means the whole cluster.
    pub tenant: String,
}

/// What a role allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Allows {
    /// A built-in role.
    BuiltIn(Role),
    /// A custom role with a list of actions.
    Custom(RoleRow),
    /// The role for one app, or for those that match a pattern.
    App(AppRole),
}

impl Allows {
    /// The role of this name, if it needs no record.
    fn parse(name: &str) -> Option<Self> {
        Role::parse(name).map(Self::BuiltIn).or_else(|| AppRole::parse(name).map(Self::App))
    }

    /// The role of this name.
    pub fn find(view: &View, name: &str) -> Result<Option<Self>> {
        if let Some(role) = Self::parse(name) {
            return Ok(Some(role));
        }
        let custom = CUSTOM_ROLES.get(view, &name.to_owned())?;
        Ok(custom.map(|found| Self::Custom(found.value)))
    }

    /// Its name.
    pub fn name(&self) -> &str {
        match self {
            Self::BuiltIn(role) => role.word(),
            Self::Custom(row) => &row.name,
            Self::App(role) => role.name(),
        }
    }

    fn may(&self, tenant: &str, action: &str, owner: &str) -> bool {
        match self {
            Self::BuiltIn(role) => role.may(tenant, action, owner),
            Self::App(_) => is_for_everybody(action),
            Self::Custom(row) => {
                reaches(tenant, action, owner)
                    && (is_for_everybody(action) || row.actions.iter().any(|one| one == action))
            }
        }
    }
}

/// A principal's roles, each with the tenant in which it is held.
#[derive(Clone, Debug)]
pub(crate) struct Rights(Vec<(Allows, String)>);

impl Rights {
    /// A caller's permissions: the roles of its credential and of its bindings.
    pub fn of(view: &View, principal: &Principal) -> Result<Self> {
        let mut rights = Self::built_in(&principal.roles, &principal.tenant);
        if let Some(name) = principal.name.strip_prefix(USER) {
            rights.bind(view, name)?;
        }
        Ok(rights)
    }

    /// A principal's permissions, from its row and its bindings.
    pub(crate) fn of_row(view: &View, row: &PrincipalRow) -> Result<Self> {
        let mut rights = Self::built_in(&row.roles, &row.tenant);
        rights.bind(view, &row.name)?;
        debug_assert!(
            row.tenant.is_empty() || rights.0.iter().all(|(_, place)| *place == row.tenant),
            "IAM-5"
        );
        Ok(rights)
    }

    /// The permissions of the built-in roles that a standalone token lists.
    pub fn built_in(roles: &[String], tenant: &str) -> Self {
        let roles = roles.iter().filter_map(|word| Allows::parse(word));
        Self(roles.map(|role| (role, tenant.to_owned())).collect())
    }

    fn bind(&mut self, view: &View, name: &str) -> Result<()> {
        for binding in crate::signin_scope::bindings(view, name)? {
            // A binding's role always exists, because a bound role cannot be removed.
            if let Some(allows) = Allows::find(view, &binding.role)? {
                self.0.push((allows, binding.tenant));
            }
        }
        for grant in crate::sessions::grants(view, name)? {
            let held = Allows::find(view, &grant.role)?.map(|allows| (allows, grant.tenant));
            self.0.extend(held.filter(|held| !self.0.contains(held)));
        }
        Ok(())
    }

    /// Whether they allow an action on a resource of the tenant `owner` (empty for the cluster).
    pub fn may(&self, action: &str, owner: &str) -> bool {
        self.0.iter().any(|(allows, tenant)| allows.may(tenant, action, owner))
    }

    /// The roles for apps of `owner`. Unlike other roles, one without a tenant is only for the cluster's own.
    pub fn apps(&self, owner: &str) -> AppRoles {
        let mut roles = Vec::new();
        for (allows, tenant) in &self.0 {
            if let Allows::App(role) = allows
                && tenant == owner
            {
                roles.push(role.clone());
            }
        }
        roles.into()
    }

    /// Whether all of them are roles for apps.
    pub(crate) fn is_only_for_apps(&self) -> bool {
        self.0.iter().all(|(allows, _)| matches!(allows, Allows::App(_)))
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The sorted tenants in which roles are held. The empty string means cluster-wide.
    pub fn tenants(&self) -> Vec<&str> {
        let mut all: Vec<&str> = self.0.iter().map(|(_, tenant)| tenant.as_str()).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Each role, and where it is held.
    pub fn held(&self) -> Vec<Held> {
        let one = |(allows, tenant): &(Allows, String)| Held {
            role: allows.name().to_owned(),
            tenant: tenant.clone(),
        };
        self.0.iter().map(one).collect()
    }

    /// `viewer, operator within tenant acme`.
    pub fn words(&self) -> String {
        if self.0.is_empty() {
            return "no role".to_owned();
        }
        let together = self.0.chunk_by(|one, next| one.1 == next.1).map(|same| {
            let names: Vec<&str> = same.iter().map(|(allows, _)| allows.name()).collect();
            match same.first().map_or("", |(_, tenant)| tenant) {
                "" => names.join(", "),
                tenant => format!("{} within tenant {tenant}", names.join(", ")),
            }
        });
        together.collect::<Vec<_>>().join("; ")
    }

    /// Why a caller with these permissions may not grant a role in `tenant` (empty for cluster-wide). `None` if it may.
    fn lack(&self, given: &Allows, tenant: &str) -> Option<String> {
        match given {
            // A built-in role grows as modules add actions, so only another built-in role can cover it.
            Allows::BuiltIn(role) => {
                let is_enough = |(allows, place): &(Allows, String)| match allows {
                    Allows::BuiltIn(Role::TenantAdmin) if place.is_empty() => false,
                    Allows::BuiltIn(own) => own >= role && (place.is_empty() || place == tenant),
                    Allows::Custom(_) | Allows::App(_) => false,
                };
                (!self.0.iter().any(is_enough)).then(|| format!("use the role {}", role.word()))
            }
            Allows::App(_) => self.lack(&Allows::BuiltIn(Role::Operator), tenant),
            Allows::Custom(row) => {
                let beyond = row.actions.iter().find(|action| !self.may(action, tenant));
                beyond.map(|action| format!("perform {action}"))
            }
        }
    }

    /// Checks that a caller with these permissions may grant `given` in `tenant`. `IAM-4`
    pub fn give(&self, who: &Principal, given: &Allows, tenant: &str) -> Result<()> {
        self.own(who, given, tenant, "grant").map_err(|refused| {
            refused.hint(
                "you cannot grant permissions that you do not have; ask a cluster-admin, or \
                 choose a role that allows less",
            )
        })
    }

    /// Checks that a caller with these permissions may revoke the role `taken` in `tenant`. `IAM-7`
    pub fn take(&self, who: &Principal, taken: &Allows, tenant: &str) -> Result<()> {
        self.own(who, taken, tenant, "revoke").map_err(|refused| {
            refused.hint("you cannot revoke a role that you could not grant; ask a cluster-admin")
        })
    }

    /// Rejects an operation on a role that allows more than these permissions.
    fn own(&self, who: &Principal, role: &Allows, tenant: &str, verb: &str) -> Result<()> {
        let Some(lack) = self.lack(role, tenant) else { return Ok(()) };
        let place = match tenant {
            "" => "in the whole cluster".to_owned(),
            tenant => format!("in tenant {tenant}"),
        };
        let (who, role) = (&who.name, role.name());
        let detail = format!(
            "{who} may not {verb} the role {role} {place}, because it may not {lack} there itself"
        );
        Err(Error::new(Code::AccessDenied, detail))
    }

    /// Checks that a caller with these permissions may revoke all of `others`. `IAM-7`
    pub(crate) fn take_all(&self, who: &Principal, others: &Self) -> Result<()> {
        others.0.iter().try_for_each(|(allows, tenant)| self.take(who, allows, tenant))
    }

    /// Checks that a caller with these permissions may obtain all of `others` through a token or a certificate. `IAM-4`
    pub(crate) fn give_all(&self, who: &Principal, others: &Self) -> Result<()> {
        others.0.iter().try_for_each(|(allows, tenant)| self.give(who, allows, tenant))
    }
}

/// Whether the caller is this principal.
pub(crate) fn is_self(who: &Principal, name: &str) -> bool {
    who.name.strip_prefix(USER) == Some(name)
}

/// The id prefix of a principal's bindings.
pub(crate) fn prefix(principal: &str) -> String {
    format!("{principal}.")
}

/// Converts a row into the principal that methods receive. It is bound to its own tenant, or else to the single tenant
/// in which it holds all its roles.
pub(crate) fn principal_of(view: &View, row: PrincipalRow) -> Result<Principal> {
    let tenant = if row.tenant.is_empty() {
        match Rights::of_row(view, &row)?.tenants().as_slice() {
            [one] => (*one).to_owned(),
            _ => String::new(),
        }
    } else {
        row.tenant
    };
    // The own roles of a row without a tenant are cluster-wide, so the tenant is empty if it has any.
    Ok(Principal { name: format!("{USER}{}", row.name), roles: row.roles, tenant })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::ROLES;

    const PLACES: [&str; 3] = ["", "acme", "other"];
    const ACTIONS: [&str; 10] = [
        "compute:api-tokens:write",
        "compute:auth:read",
        "compute:cluster:backup",
        "compute:instances:logs",
        "compute:nodes:read",
        "compute:role-bindings:write",
        "compute:roles:read",
        "compute:widgets:paint",
        "compute:workloads:remove",
        "compute:workloads:scale",
    ];

    fn custom(actions: &[&str]) -> Allows {
        Allows::Custom(RoleRow {
            name: "custom".to_owned(),
            actions: actions.iter().copied().map(str::to_owned).collect(),
            description: String::new(),
            created_by: String::new(),
            created_at_ms: 0,
        })
    }

    /// Every built-in role, and custom roles with each single action, with all of tenant-admin's actions, and with all
    /// actions.
    fn every() -> Vec<Allows> {
        let mut all: Vec<Allows> = ROLES.into_iter().map(Allows::BuiltIn).collect();
        all.extend(ACTIONS.iter().map(|action| custom(&[action])));
        let tenants = |action: &&str| Role::TenantAdmin.may("acme", action, "acme");
        all.push(custom(&ACTIONS.into_iter().filter(tenants).collect::<Vec<_>>()));
        all.push(custom(&ACTIONS));
        all
    }

    #[test]
    fn whatever_can_be_given_away_is_had() {
        let somebody = Principal { name: "user/x".into(), roles: vec![], tenant: String::new() };
        let mut given_away = 0;
        for own in every() {
            for place in PLACES {
                let rights = Rights(vec![(own.clone(), place.to_owned())]);
                for given in every() {
                    for to in PLACES {
                        if rights.give(&somebody, &given, to).is_err() {
                            continue;
                        }
                        given_away += 1;
                        for action in ACTIONS {
                            for owner in ["", "acme", "other", "third"] {
                                assert!(
                                    !given.may(to, action, owner) || rights.may(action, owner),
                                    "IAM-4: {own:?} in {place:?} gives {given:?} in {to:?}: {action} on {owner:?}"
                                );
                            }
                        }
                    }
                }
            }
        }
        assert!(given_away > 100, "{given_away}");
    }

    #[test]
    fn a_role_that_grows_is_not_given_by_whoever_has_what_it_is_today() {
        let somebody = Principal { name: "user/x".into(), roles: vec![], tenant: String::new() };
        let all = Rights(vec![(custom(&ACTIONS), String::new())]);
        for role in ROLES {
            let refused = all.give(&somebody, &Allows::BuiltIn(role), "acme").unwrap_err();
            assert_eq!(refused.code, Code::AccessDenied);
            assert!(refused.detail.contains("user/x may not grant the role"), "{refused}");
        }
        let admin = Rights::built_in(&["cluster-admin".to_owned()], "");
        for role in every() {
            assert!(admin.give(&somebody, &role, "").is_ok() || role.name() == "tenant-admin");
            assert!(admin.give(&somebody, &role, "acme").is_ok(), "{role:?}");
        }
    }

    #[test]
    fn a_custom_role_allows_its_actions_and_what_everybody_may() {
        let scaler = Rights(vec![(custom(&["compute:workloads:scale"]), "acme".to_owned())]);
        let may: Vec<(&str, &str)> = ACTIONS
            .into_iter()
            .flat_map(|action| ["", "acme", "other"].map(|owner| (action, owner)))
            .filter(|(action, owner)| scaler.may(action, owner))
            .collect();
        let mut expected: Vec<(&str, &str)> = ["compute:auth:read", "compute:roles:read"]
            .into_iter()
            .flat_map(|action| ["", "acme", "other"].map(|owner| (action, owner)))
            .collect();
        expected.push(("compute:workloads:scale", "acme"));
        assert_eq!(may, expected);
    }

    #[test]
    fn rights_are_told_by_where_they_are_held() {
        let words = |rights: &[(Allows, &str)]| {
            Rights(rights.iter().map(|(a, t)| (a.clone(), (*t).to_owned())).collect()).words()
        };
        let (viewer, operator) = (Allows::BuiltIn(Role::Viewer), Allows::BuiltIn(Role::Operator));
        assert_eq!(words(&[]), "no role");
        assert_eq!(words(&[(viewer.clone(), ""), (operator.clone(), "")]), "viewer, operator");
        assert_eq!(
            words(&[(operator, "acme"), (viewer, "b")]),
            "operator within tenant acme; viewer within tenant b"
        );
    }
}
