//! The built-in roles, and a pure function that decides which actions each allows.

/// A built-in role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Reads everything.
    Viewer,
    /// Everything but tokens, access and the cluster itself.
    Operator,
    /// An operator's permissions, within one tenant.
    TenantAdmin,
    /// Everything.
    ClusterAdmin,
}

/// All built-in roles, from least to most privileged.
pub const ROLES: [Role; 4] = [Role::Viewer, Role::Operator, Role::TenantAdmin, Role::ClusterAdmin];

/// The areas that operators may only read: access control and the cluster's own configuration.
const GUARDED_AREAS: &[&str] = &[
    "agents",
    "fleet",
    "network",
    "bundles",
    "join-tokens",
    "api-tokens",
    "auth",
    "iam",
    "identity-providers",
    "principals",
    "role-bindings",
    "roles",
    "cluster",
    "audit",
    "system",
    "tenants",
    "secret-keys",
    "control-plane-secrets",
    "quorum-policy",
    "pki",
    "ssh",
    "identity",
    "pools",
    "providers",
    "bmcs",
    "ingress",
    "signers",
    "volume-stores",
    "log-shipping",
    "join-allowlist",
    "host-config",
];

/// The guarded areas that a tenant-admin may change within its tenant.
const TENANT_ADMINS_AREAS: [&str; 4] =
    ["control-plane-secrets", "role-bindings", "quorum-policy", "signers"];

/// The actions that any role allows, even one bound to a tenant. They reveal no tenant data and no secrets: the
/// caller's identity and permissions, the roles, the version, and how to trust the cluster.
const FOR_EVERYBODY: [&str; 5] = [
    "compute:auth:read",
    "compute:roles:read",
    "compute:version:read",
    "compute:trust:read",
    palisade_contract::method::PUBLIC,
];

impl Role {
    /// Its name.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::TenantAdmin => "tenant-admin",
            Self::ClusterAdmin => "cluster-admin",
        }
    }

    /// What it is for.
    #[must_use]
    pub fn summary(self) -> &'static str {
        match self {
            Self::Viewer => "read access to records and logs, but not to secrets or piped output",
            Self::Operator => {
                "write access to everything except access control and the cluster itself"
            }
            Self::TenantAdmin => "operator permissions and access control, within one tenant",
            Self::ClusterAdmin => "everything",
        }
    }

    /// The role of this name.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        ROLES.into_iter().find(|role| role.word() == word)
    }

    /// Whether it includes an action, ignoring scope.
    fn includes(self, area: &str, verb: &str) -> bool {
        let reads = matches!(verb, "read" | "list" | "logs");
        match self {
            Self::Viewer => reads,
            Self::Operator => reads || !GUARDED_AREAS.contains(&area),
            Self::TenantAdmin => {
                Self::Operator.includes(area, verb) || TENANT_ADMINS_AREAS.contains(&area)
            }
            Self::ClusterAdmin => true,
        }
    }

    /// Whether this role, held in `tenant` (empty for cluster-wide), allows `action` on a resource of `owner` (empty
    /// for the cluster). tenant-admin allows nothing without a tenant.
    pub(crate) fn may(self, tenant: &str, action: &str, owner: &str) -> bool {
        let parts: Vec<&str> = action.split(':').collect();
        let &["compute", area, verb] = parts.as_slice() else { return false };
        reaches(tenant, action, owner)
            && (self != Self::TenantAdmin || !tenant.is_empty())
            && self.includes(area, verb)
    }
}

/// Whether a role held in `tenant` applies to a resource of `owner`. A role in a tenant applies only to that tenant's
/// resources.
pub(crate) fn reaches(tenant: &str, action: &str, owner: &str) -> bool {
    tenant.is_empty() || tenant == owner || is_for_everybody(action)
}

/// Whether every role allows this action.
pub(crate) fn is_for_everybody(action: &str) -> bool {
    FOR_EVERYBODY.contains(&action)
}

/// Whether these built-in roles, bound to `tenant` (empty for none), allow `action` on a resource of `owner` (empty for
/// the cluster). Unknown roles allow nothing.
#[must_use]
pub fn may(roles: &[String], tenant: &str, action: &str, owner: &str) -> bool {
    roles.iter().filter_map(|word| Role::parse(word)).any(|role| role.may(tenant, action, owner))
}
