//! Findings about access control that an operator can fix.

use std::collections::BTreeMap;

use palisade_contract::{Finding, Result, Severity, suspension::Suspension};
use palisade_state::{Tx, View};

use crate::{admin_access, catalogue::Catalogue, records::CUSTOM_ROLES, suspension::Credential};

/// How long before the last admin access expires to warn about it, in logical milliseconds.
const EXPIRING_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// How many suspended credentials one finding names.
const NAMES_MAX: usize = 20;

/// All findings.
pub(crate) fn all(catalogue: &Catalogue, view: &View) -> Result<Vec<Finding>> {
    let mut all = admins(view)?;
    all.extend(suspended(view)?);
    all.extend(roles(catalogue, view)?);
    Ok(all)
}

fn admins(view: &View) -> Result<Vec<Finding>> {
    let now_ms = view.clock().now_ms;
    let admins = admin_access::all(view)?;
    let finding = |check: &str, severity, message: String| Finding {
        check: check.to_owned(),
        severity,
        message,
        fix: "create a long-lived token with `palisade api-token create NAME --role \
             cluster-admin`; if no token is left, first get a certificate by running `palisade \
             principal certify admin --no-enrol` on a replica's machine"
            .to_owned(),
        count: None,
    };
    let lasting = admins
        .iter()
        .any(|row| row.expires_ms.is_none_or(|at| at.saturating_sub(now_ms) > EXPIRING_MS));
    Ok(match admins.len() {
        0 => vec![finding(
            "api-tokens.no-admin",
            Severity::Warning,
            "no valid API token has the role cluster-admin".to_owned(),
        )],
        _ if !lasting => vec![finding(
            "api-tokens.admin-expiring",
            Severity::Warning,
            "every API token with the role cluster-admin expires within 7 days".to_owned(),
        )],
        _ => vec![],
    })
}

/// One finding for each cause of a suspension.
fn suspended(view: &View) -> Result<Vec<Finding>> {
    let mut by_cause = BTreeMap::<Suspension, Vec<String>>::new();
    for credential in Credential::all(&mut Tx::new(view.clone()))? {
        if let Some(cause) = credential.suspension() {
            by_cause.entry(cause.clone()).or_default().push(credential.name());
        }
    }

    let finding = |(cause, names): (Suspension, Vec<String>)| {
        let fix = match cause {
            Suspension::Restored => {
                "revoke again what you revoked after the backup, and keep the rest with `palisade auth keep \
                 --restored`; its --dry-run lists them all"
            }
            Suspension::OwnerLeft { .. } => {
                "revoke each with `palisade api-token rm` or `palisade join-token rm`, or adopt it with \
                 `palisade auth keep NAME`"
            }
        };
        let listed = names[..names.len().min(NAMES_MAX)].join(", ");
        let more = if names.len() > NAMES_MAX { " and more" } else { "" };
        Finding {
            check: "credentials.suspended".to_owned(),
            severity: Severity::Warning,
            message: format!("suspended, because {}: {listed}{more}", cause.reason()),
            fix: fix.to_owned(),
            count: u64::try_from(names.len()).ok(),
        }
    };
    Ok(by_cause.into_iter().map(finding).collect())
}

/// Finds roles with unknown actions, left by a removed plugin or by another release.
fn roles(catalogue: &Catalogue, view: &View) -> Result<Vec<Finding>> {
    let mut all = vec![];
    for (name, found) in CUSTOM_ROLES.all(view)? {
        let unknown = found.value.actions.iter().find(|action| catalogue.wrong(action).is_some());
        let Some(action) = unknown else { continue };
        all.push(Finding {
            check: "roles.unknown-action".to_owned(),
            severity: Severity::Info,
            message: format!(
                "role {name} allows {action}, which no module of this replica defines"
            ),
            fix: format!("set its actions with `palisade role update {name} --action …`"),
            count: None,
        });
    }
    Ok(all)
}
