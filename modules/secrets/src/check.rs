//! Self-checks for missing keys, slow rotations and lost secrets.

use palisade_contract::{Context, Finding, Result, Severity};
use palisade_state::View;

use crate::{
    keyring::file_name,
    records::{KeyRow, KeyState, RingRow, sealed_with},
    rotation::{holders, voters},
};

/// How long a rotation may take before it is reported, in logical milliseconds.
const SLOW_MS: u64 = 60 * 1000;

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let ring = RingRow::of(view)?;
    let mut found = vec![];
    let Some(keys) = cx.ports.secret_keys.filled() else { return Ok(found) };
    // A pending key encrypts nothing yet. `secrets.rotation` reports the replicas that lack it.
    let opens = |key: &&KeyRow| key.is_needed() && key.state != KeyState::Pending;
    for key in ring.keys.iter().filter(opens).filter(|key| !keys.has(&key.id)) {
        found.push(Finding {
            check: "secrets.key-lacking".to_owned(),
            severity: Severity::Error,
            message: format!(
                "replica {} lacks encryption key {} (version {}), so it cannot encrypt or decrypt \
                 secrets with it",
                cx.store.replica(),
                key.id,
                key.version
            ),
            fix: format!(
                "the replica fetches the key from its peers automatically; if this persists, copy \
                 pki/{} (mode 0600) from another replica into its data directory and restart it",
                file_name(&key.id)
            ),
            count: None,
        });
    }
    unfinished(cx, view, &ring, &mut found)?;
    lost(view, &ring, &mut found)?;
    Ok(found)
}

fn unfinished(cx: &Context, view: &View, ring: &RingRow, found: &mut Vec<Finding>) -> Result<()> {
    let is_slow =
        |key: &&KeyRow| view.clock().now_ms.saturating_sub(key.made_at_logical_ms) >= SLOW_MS;
    if let Some(pending) = ring.in_state(KeyState::Pending).filter(is_slow) {
        let holders = holders(view, &pending.id)?;
        let lacking: Vec<String> = voters(cx)
            .into_iter()
            .filter(|voter| !holders.contains(voter))
            .map(|voter| voter.to_string())
            .collect();
        found.push(Finding {
            check: "secrets.rotation".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "encryption key {} is not in use yet, because replica {} does not have it",
                pending.version,
                lacking.join(", ")
            ),
            fix: "start the replica, or remove it with `palisade cluster remove` if it is \
                 permanently gone"
                .to_owned(),
            count: Some(lacking.len() as u64),
        });
    }
    let retiring = ring.in_state(KeyState::Retiring);
    if let (Some(retiring), Some(_)) = (retiring, ring.in_state(KeyState::Current).filter(is_slow))
    {
        let left = sealed_with(view)?.get(&retiring.id).copied().unwrap_or(0);
        found.push(Finding {
            check: "secrets.rotation".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "{left} secrets are still encrypted with the retiring key {}",
                retiring.version
            ),
            fix: "re-encryption continues automatically; if the number does not fall, search the \
                 replicas' logs for `secrets.keys`"
                .to_owned(),
            count: Some(left),
        });
    }
    Ok(())
}

fn lost(view: &View, ring: &RingRow, found: &mut Vec<Finding>) -> Result<()> {
    let is_known = |id: &str| ring.version_of(id).is_some_and(KeyRow::is_needed);
    let counts = sealed_with(view)?;
    let lost: u64 = counts.iter().filter(|(id, _)| !is_known(id)).map(|(_, count)| count).sum();
    if lost > 0 {
        found.push(Finding {
            check: "secrets.lost".to_owned(),
            severity: Severity::Error,
            message: format!(
                "{lost} secrets are encrypted with keys that this cluster does not have"
            ),
            fix: "set each one again with `palisade secret set`; their values do not survive a \
                 fork, or a restore from a backup without its keys"
                .to_owned(),
            count: Some(lost),
        });
    }
    Ok(())
}
