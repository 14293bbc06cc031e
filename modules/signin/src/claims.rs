//! Matches a token's claims against a rule's conditions, each written as `claim=pattern`.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::providers::{Kind, Provider};

const GITHUB: &str = "https://token.actions.githubusercontent.com";
/// Google writes its issuer in both ways.
pub(crate) const GOOGLE: [&str; 2] = ["https://accounts.google.com", "accounts.google.com"];

/// What belongs to one customer of a CI system. A claim for one of these, followed by `id` or `uuid`, names an owner.
const OWNED: [&str; 9] = [
    "enterprise",
    "namespace",
    "org",
    "organization",
    "project",
    "repo",
    "repository",
    "repositoryowner",
    "workspace",
];
/// Claims with an owner's name.
const OWNER_CLAIMS: [&str; 3] = ["repository_owner", "enterprise", "organization_slug"];
/// Claims that are a path that starts with the owner.
const PATH_CLAIMS: [&str; 4] = ["repository", "workflow_ref", "project_path", "namespace_path"];

/// Conditions by claim. Every claim must match one of its patterns.
pub(crate) struct Conditions<'a>(BTreeMap<&'a str, Vec<&'a str>>);

/// What is wrong with one condition.
pub(crate) fn problem(condition: &str) -> Option<&'static str> {
    if condition.len() > 512 || condition.chars().any(char::is_control) {
        return Some("must be one line of at most 512 bytes");
    }
    match condition.split_once('=') {
        None | Some(("", _) | (_, "")) => Some("must be CLAIM=VALUE, such as groups=developers"),
        Some((claim, pattern)) if claim.trim() != claim || pattern.trim() != pattern => {
            Some("must have no space around the claim or the value")
        }
        Some((_, pattern)) if pattern.matches('*').count() > 1 => Some("may have one * at most"),
        Some((claim, pattern)) if pattern.contains(&format!(",{claim}=")) => {
            Some("must be one condition; repeat --claim for each")
        }
        Some(_) => None,
    }
}

/// A claim by its name, in which dots are plain characters, or by a JSON Pointer.
pub(crate) fn find<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
}

/// A claim that is a string, or an empty one.
pub(crate) fn text<'a>(claims: &'a Value, name: &str) -> &'a str {
    claims.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn fits(pattern: &str, value: &Value) -> bool {
    let is = |text: &str| match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => text == pattern,
    };
    match value {
        Value::String(text) => is(text),
        Value::Bool(_) | Value::Number(_) => is(&value.to_string()),
        Value::Array(items) => items.iter().any(|item| fits(pattern, item)),
        Value::Null | Value::Object(_) => false,
    }
}

/// Why a claim cannot match any pattern, if the reason is not just its value.
pub(crate) fn unusable(claims: &Value, name: &str) -> Option<String> {
    let plain = name.trim_start_matches('/');
    if find(claims, name).is_some() {
        return unproven_email(claims).filter(|_| plain == "email").map(str::to_owned);
    }
    let nested = format!("/{}", name.replace('.', "/"));
    Some(if is_left_out(claims, plain) {
        format!(
            "the provider left out the claim {name} because it has too many values; have it send \
             only the groups that are assigned to this application, or use application roles"
        )
    } else if claims.pointer(&nested).is_some() {
        format!("the token has no claim named {name}; a rule must call the nested claim {nested}")
    } else {
        format!("the token has no claim {name}; check the provider's claim settings and --scope")
    })
}

/// Why the person may not own the address in `email`.
fn unproven_email(claims: &Value) -> Option<&'static str> {
    // Anyone can enter someone else's address in their own profile.
    if !claims.get("email_verified").is_some_and(|value| fits("true", value)) {
        return Some("the provider has not verified the e-mail address");
    }
    // Google verifies another host's address only once, and the account outlives the mailbox.
    let own = ["@gmail.com", "@googlemail.com", ".gserviceaccount.com"];
    let is_hosted = !text(claims, "hd").is_empty()
        || own.iter().any(|domain| text(claims, "email").ends_with(domain));
    (GOOGLE.contains(&text(claims, "iss")) && !is_hosted).then_some(
        "the token has no claim hd, so this is a private Google account and its address proves \
         nothing; use your organization's account",
    )
}

/// Whether the token says that a claim was too large to include.
pub(crate) fn is_left_out(claims: &Value, name: &str) -> bool {
    let is_elsewhere = claims.get("_claim_names").is_some_and(|names| names.get(name).is_some());
    find(claims, name).is_none()
        && (is_elsewhere || name == "groups" && claims.get("hasgroups").is_some())
}

impl<'a> Conditions<'a> {
    pub fn of(conditions: &'a [String]) -> Self {
        let mut by_claim: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (claim, pattern) in conditions.iter().filter_map(|one| one.split_once('=')) {
            by_claim.entry(claim).or_default().push(pattern);
        }
        Self(by_claim)
    }

    pub fn claims(self) -> impl Iterator<Item = &'a str> {
        self.0.into_keys()
    }

    pub fn matches(&self, claims: &Value) -> bool {
        let holds = |(name, patterns): (&&str, &Vec<&str>)| {
            let fits_one = |value| patterns.iter().any(|pattern| fits(pattern, value));
            find(claims, name).is_some_and(fits_one) && unusable(claims, name).is_none()
        };
        !self.0.is_empty() && self.0.iter().all(holds)
    }

    /// Why the conditions would admit strangers who share the issuer. `SIGN-3`
    pub(crate) fn too_wide(&self, provider: &Provider) -> Option<&'static str> {
        let (issuer, is_ci) = (provider.issuer.as_str(), provider.kind == Kind::Ci);
        let is_narrowed = |narrows: &dyn Fn(&str, &str) -> bool| {
            self.0.iter().any(|(claim, all)| all.iter().all(|pattern| narrows(claim, pattern)))
        };
        if is_ci && !is_narrowed(&|claim, pattern| names_owner(provider, claim, pattern)) {
            return Some(
                "would admit other people's repositories on this issuer; add a claim that names \
                 yours, such as repository=acme/shop or the ID of your project or workspace; if \
                 another claim does that, a cluster-admin can declare it with `palisade \
                 identity-provider set NAME --owner-claim CLAIM`",
            );
        }
        (GOOGLE.contains(&issuer) && !is_narrowed(&names_domain)).then_some(
            "would admit other people's Google accounts; add a claim such as hd=example.com",
        )
    }
}

/// The claims that identify a CI job's repository or project. Empty if it has none.
pub(crate) fn project(claims: &Value) -> String {
    let is_id = |name: &str| {
        let name = name.rsplit('/').next().unwrap_or(name).replace(['_', '-'], "").to_lowercase();
        ["repositoryid", "repositoryuuid", "projectid", "projectuuid"].contains(&name.as_str())
    };
    let ids = claims.as_object().into_iter().flatten().filter(|(name, _)| is_id(name));
    let mut ids = Vec::from_iter(ids.map(|(name, value)| format!("{name}={value}")));
    ids.sort();
    let name = claims["repository"].as_str().or(claims["project_path"].as_str());
    if ids.is_empty() { name.unwrap_or_default().to_owned() } else { ids.join(" ") }
}

/// Whether a claim is the ID of something [`OWNED`], as in `project_id`, `projectUuid` or `ci.example.com/project-id`.
fn is_owner_id(claim: &str) -> bool {
    let name = claim.rsplit('/').next().unwrap_or_default();
    let name = name.replace(['_', '-'], "").to_ascii_lowercase();
    let thing = name.strip_suffix("uuid").or_else(|| name.strip_suffix("id"));
    // A nested claim can be a label that the job has chosen.
    !claim.starts_with('/') && thing.is_some_and(|thing| OWNED.contains(&thing))
}

fn has_uuid(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_hexdigit() && c != '-');
    words.any(|word| word.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}

fn names_owner(provider: &Provider, claim: &str, pattern: &str) -> bool {
    let is_exact = !pattern.contains('*');
    let fixed = pattern.split('*').next().unwrap_or_default();
    let has_owner = |path: &str| path.find('/').is_some_and(|at| at > 0);
    if claim == "sub" {
        let path = fixed.strip_prefix("repo:").or_else(|| fixed.strip_prefix("project_path:"));
        // Any GitHub repository can choose a subject that leaves out its own name.
        return path.is_some_and(has_owner)
            || (is_exact || has_uuid(fixed)) && provider.issuer != GITHUB;
    }
    (OWNER_CLAIMS.contains(&claim) || is_owner_id(claim) || claim == provider.owner_claim)
        && is_exact
        || PATH_CLAIMS.contains(&claim) && (is_exact || has_owner(fixed))
}

fn names_domain(claim: &str, pattern: &str) -> bool {
    match (claim, pattern.split_once('*')) {
        ("hd" | "sub" | "email", None) => true,
        ("email", Some((_, end))) => end.contains('@') && !end.ends_with("@gmail.com"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn every_claim_must_match_one_of_its_patterns() {
        let claims = json!({
            "groups": ["dev", "ops/eu"], "email": "ada@acme.test", "email_verified": true,
            "https://acme.test/team": "blue", "realm": {"roles": ["admin"]}, "level": 3,
        });
        for (conditions, expected) in [
            ("groups=dev", true),
            ("groups=de", false),
            ("groups=sales groups=ops/*", true),
            ("groups=dev level=4", false),
            ("groups=dev level=3", true),
            ("groups=de*ev", false),
            ("email=*@acme.test", true),
            ("https://acme.test/team=blue", true),
            ("/realm/roles=admin", true),
            ("realm.roles=admin", false),
            ("realm=*", false),
            ("missing=*", false),
        ] {
            assert_eq!(
                Conditions::of(&list(conditions)).matches(&claims),
                expected,
                "{conditions}"
            );
        }
        assert!(unusable(&claims, "realm.roles").unwrap().contains("/realm/roles"));
    }

    #[test]
    fn an_unverified_address_matches_nothing() {
        for claims in [json!({"email": "a@b"}), json!({"email": "a@b", "email_verified": false})] {
            for condition in ["email=a@b", "/email=a@b"] {
                assert!(!Conditions::of(&list(condition)).matches(&claims));
            }
        }
    }

    #[test]
    fn an_address_from_google_counts_only_if_google_hosts_it() {
        for (email, hd, expected) in [
            ("ada@acme.test", None, false),
            ("ada@acme.test", Some("acme.test"), true),
            ("ada@gmail.com", None, true),
        ] {
            for iss in GOOGLE {
                let claims = json!({"iss": iss, "email": email, "email_verified": true, "hd": hd});
                assert_eq!(Conditions::of(&[format!("email={email}")]).matches(&claims), expected);
            }
        }
    }

    #[test]
    fn a_rule_for_a_shared_issuer_must_name_an_owner() {
        const GOOGLE: &str = super::GOOGLE[0];
        let is_wide = |issuer: &str, text| {
            let kind = if issuer == GOOGLE { Kind::People } else { Kind::Ci };
            let (issuer, owner_claim) = (issuer.to_owned(), "prj".to_owned());
            let provider = Provider { issuer, kind, owner_claim, ..Provider::default() };
            Conditions::of(&list(text)).too_wide(&provider).is_some()
        };
        for (conditions, expected) in [
            ("repositoryUuid={1} branchName=main", false),
            ("oidc.circleci.com/project-id=1", false),
            ("sub={3a2f5b1c-7d4e-4f6a-9b8c-0d1e2f3a4b5c}:*", false),
            ("prj=1", false),
            ("prj=*", true),
            ("sub=org/*", true),
            ("workspaceUuid=* branchName=main runner_id=1", true),
            ("repo_property_workspace_id=1 /tags/project_id=1", true),
        ] {
            assert_eq!(is_wide("https://ci.test", conditions), expected, "{conditions}");
        }
        for wide in [
            "ref=refs/heads/main",
            "repository=*",
            "repository=acme*",
            "repository=*/shop",
            "repository=acme/shop repository=*",
            "repository_owner=acme*",
            "sub=repo:*",
            "sub=*:ref:refs/heads/main",
            "sub=ref:refs/heads/main",
            "job_workflow_ref=acme/ci/*",
            "aud=palisade environment=production",
        ] {
            assert!(is_wide(GITHUB, wide), "{wide}");
        }
        for narrow in ["repository=acme/*", "sub=repo:acme/shop:*", "project_id=7 ref=*"] {
            assert!(!is_wide(GITHUB, narrow), "{narrow}");
        }
        assert!(is_wide(GOOGLE, "email=*") && is_wide(GOOGLE, "email=*acme.test"));
        assert!(!is_wide(GOOGLE, "hd=acme.test") && !is_wide(GOOGLE, "email=*@acme.test"));
    }

    #[test]
    fn a_project_is_known_whatever_the_branch_or_step() {
        for id in ["repository_id", "project_id", "repositoryUuid", "oidc.circleci.com/project-id"]
        {
            let claims = serde_json::json!({id: 7, "sub": "a", "stepUuid": "b", "pipeline_id": 1});
            assert_eq!(project(&claims), format!("{id}=7"));
        }
        assert_eq!(project(&serde_json::json!({"repository_owner_id": 7})), "");
    }
}
