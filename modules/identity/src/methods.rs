//! The methods that enable, show, rotate and disable the issuer.

use palisade_contract::{
    Check, Code, Error, MethodContext, Nothing, Problems, Result,
    identity::{DISCOVERY_PATH, JWKS_PATH},
    time::rfc3339,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    keys::ROTATION,
    records::{ISSUER, Issuer, KEY, Key, RETAIN_MS, disabled, no_keys_yet},
};

const DAY_SECONDS: u64 = 24 * 60 * 60;
const ROTATE_SECONDS_DEFAULT: u64 = 90 * DAY_SECONDS;
const ROTATE_SECONDS_MAX: u64 = 3650 * DAY_SECONDS;
const URL_BYTES_MAX: usize = 255;

/// The settings of workload identity.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct IdentitySettings {
    /// The `iss` claim: the HTTPS URL below which outside systems find `/.well-known/openid-configuration`.
    issuer: String,
    /// The time between automatic key rotations, from 1 to 3650 days; 0 turns them off. Default: unchanged, or 90 days
    /// at first.
    #[serde(default)]
    rotate_every_seconds: Option<u64>,
}

fn check_issuer(url: &str) -> std::result::Result<(), &'static str> {
    let parsed = url.parse::<http::Uri>().ok().filter(|_| url.starts_with("https://"));
    let has_host = |uri: &http::Uri| {
        let (host, port) = (uri.host().unwrap_or_default(), uri.port());
        let whole = port.map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        !host.is_empty() && uri.authority().is_some_and(|found| found.as_str() == whole)
    };
    Err(match parsed {
        _ if url.len() > URL_BYTES_MAX => "must be at most 255 bytes long",
        _ if url.contains(['?', '#', '@']) => "must have no user, query or fragment",
        Some(uri) if url.is_ascii() && has_host(&uri) => match () {
            () if url.ends_with('/') => "must not end with a slash",
            () if url.contains("/.well-known") => "must be the URL before /.well-known",
            () => return Ok(()),
        },
        _ => "must be an HTTPS URL, such as https://id.example.com",
    })
}

impl Check for IdentitySettings {
    fn check(&self, at: &str, problems: &mut Problems) {
        if let Err(message) = check_issuer(&self.issuer) {
            problems.add(format!("{at}/issuer"), message);
        }
        let seconds = self.rotate_every_seconds.unwrap_or(0);
        if seconds != 0 && !(DAY_SECONDS..=ROTATE_SECONDS_MAX).contains(&seconds) {
            let message = "must be 1 to 3650 days, or 0 to rotate only by hand";
            problems.add(format!("{at}/rotateEverySeconds"), message);
        }
    }
}

/// The issuer of workload identity tokens.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct IdentityRecord {
    /// Always `cluster`.
    name: &'static str,
    /// The `iss` claim of its tokens.
    issuer: String,
    /// Whether the signing key and the next key exist. They are created in the background.
    ready: bool,
    /// The time between automatic key rotations; 0: there are none.
    rotate_every_seconds: u64,
    /// About when the next automatic rotation is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    rotates_at: Option<String>,
    /// The published keys.
    keys: Vec<IdentityKey>,
    /// The `ETag`.
    revision: u64,
}

/// A published key of workload identity.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct IdentityKey {
    /// Its `kid`.
    id: String,
    /// `signing`, `next` or `retired`.
    state: &'static str,
    /// When it was created and published.
    created_at: String,
    /// About when a retired key is withdrawn.
    #[serde(skip_serializing_if = "Option::is_none")]
    published_until: Option<String>,
}

/// The public documents of workload identity, as JSON text.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct IdentityDocuments {
    /// The content of `/.well-known/openid-configuration` below the issuer.
    discovery: String,
    /// The content of `/.well-known/jwks.json` below the issuer.
    jwks: String,
}

fn record(view: &View, row: &Issuer, revision: u64) -> IdentityRecord {
    let clock = view.clock();
    let time = |at_ms: u64| rfc3339(clock.wall_ms + at_ms.saturating_sub(clock.now_ms));
    let shown = |key: &Key, state| IdentityKey {
        id: key.id.clone(),
        state,
        created_at: rfc3339(key.created_at_ms),
        published_until: (state == "retired").then(|| time(key.since_ms + RETAIN_MS)),
    };
    let signing = row.signing.iter().map(|key| shown(key, "signing"));
    let next = row.next.iter().map(|key| shown(key, "next"));
    let retired = row.retired.iter().map(|key| shown(key, "retired"));
    IdentityRecord {
        name: KEY,
        issuer: row.url.clone(),
        ready: row.next.is_some(),
        rotate_every_seconds: row.rotate_every_seconds,
        rotates_at: row.rotates_at_ms().map(time),
        keys: signing.chain(next).chain(retired).collect(),
        revision,
    }
}

/// The issuer, as part of what the transaction has read.
fn current(cx: &MethodContext, tx: &mut Tx) -> Result<Issuer> {
    let found = tx.get_versioned(&ISSUER, &KEY.to_owned())?;
    let found = found.ok_or_else(|| disabled(Code::NotFound))?;
    cx.check_if_match(found.stamp.modified_rev)?;
    Ok(found.value)
}

fn save(tx: &mut Tx, row: &Issuer) -> Result<IdentityRecord> {
    tx.put(&ISSUER, &KEY.to_owned(), row)?;
    tx.enqueue(ROTATION, KEY)?;
    Ok(record(tx.view(), row, 0))
}

pub(crate) fn get(_: &MethodContext, view: &View, _: Nothing) -> Result<IdentityRecord> {
    let found = ISSUER.get(view, &KEY.to_owned())?.ok_or_else(|| disabled(Code::NotFound))?;
    Ok(record(view, &found.value, found.stamp.modified_rev))
}

pub(crate) fn export(_: &MethodContext, view: &View, _: Nothing) -> Result<IdentityDocuments> {
    let row = Issuer::of(view)?.ok_or_else(|| disabled(Code::NotFound))?;
    // A copy without the next key would not survive the next rotation.
    row.next.as_ref().ok_or_else(no_keys_yet)?;
    let (discovery, jwks) = (row.document(DISCOVERY_PATH)?, row.document(JWKS_PATH)?);
    Ok(IdentityDocuments { discovery, jwks })
}

pub(crate) fn enable(
    cx: &MethodContext,
    tx: &mut Tx,
    input: IdentitySettings,
) -> Result<IdentityRecord> {
    let found = tx.get_versioned(&ISSUER, &KEY.to_owned())?;
    cx.check_if_match(found.as_ref().map_or(0, |found| found.stamp.modified_rev))?;
    let new = || Issuer { rotate_every_seconds: ROTATE_SECONDS_DEFAULT, ..Issuer::default() };
    let mut row = found.map_or_else(new, |found| found.value);
    row.url = input.issuer;
    row.rotate_every_seconds = input.rotate_every_seconds.unwrap_or(row.rotate_every_seconds);
    tx.publish("identity.enabled", "", format!("identity/{KEY}"), &json!({ "issuer": row.url }));
    save(tx, &row)
}

pub(crate) fn rotate(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<IdentityRecord> {
    let mut row = current(cx, tx)?;
    let next = row.next.as_ref().ok_or_else(no_keys_yet)?;
    let wait_ms = next.since_ms.saturating_sub(tx.view().clock().now_ms);
    // WID-2
    if wait_ms > 0 {
        let detail =
            "the next key was published less than an hour ago, so verifiers may not have it";
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "try again in {} minutes; if a key has leaked, run `palisade identity disable`, then `enable`",
            wait_ms.div_ceil(60_000)
        )));
    }
    row.rotate(&cx.context, tx)?;
    save(tx, &row)
}

pub(crate) fn disable(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<IdentityRecord> {
    let row = current(cx, tx)?;
    row.private_keys().try_for_each(|key| key.discard(&cx.context, tx))?;
    tx.delete(&ISSUER, &KEY.to_owned())?;
    tx.publish("identity.disabled", "", format!("identity/{KEY}"), &json!({ "issuer": row.url }));
    Ok(record(tx.view(), &Issuer { url: row.url, ..Issuer::default() }, 0))
}
