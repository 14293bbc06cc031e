//! The methods `pki.*`.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Open, Problem, Problems, Resource, Result,
    Verb, Watched,
    effects::Effect,
    method::Records,
    pki::{Authorities, Ca, Phase},
    time::rfc3339,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    api,
    port::{authorities, held},
    records::{NODES, REPLICAS, REVOCATIONS, RevocationRow},
    rotation::{self, Blocker},
};

pub(crate) const READ: &str = "compute:pki:read";
pub(crate) const WRITE: &str = "compute:pki:write";
/// Keys that are refused at most: all replicas hold them in memory, for ever.
pub(crate) const REVOCATIONS_MAX: usize = 10_000;
/// Characters of a reason.
const REASON_MAX: usize = 256;
/// How many of those that are waited for are named.
const NAMED_MAX: usize = 20;

/// Input of `pki.revoke`. Set exactly one of `key`, `node` and `replica`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RevokeKey")]
pub struct Revoke {
    /// Hex SHA-256 hash of the public key (SPKI, DER) to revoke. All certificates for it are
    /// rejected.
    #[serde(default)]
    pub key: Option<String>,
    /// A node name or ID. All of its current keys are revoked.
    #[serde(default)]
    pub node: Option<String>,
    /// A replica ID. Its current key is revoked.
    #[serde(default)]
    pub replica: Option<u64>,
    /// The reason.
    #[serde(default)]
    pub reason: String,
    /// Revoke a member replica's current key immediately, which disconnects it.
    #[serde(default)]
    pub force: bool,
}

fn is_sha256_hex(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Check for Revoke {
    fn check(&self, at: &str, problems: &mut Problems) {
        let given = [self.key.is_some(), self.node.is_some(), self.replica.is_some()];
        if given.into_iter().filter(|given| *given).count() != 1 {
            problems.add(at, "must have exactly one of key, node and replica");
        }
        if self.key.as_ref().is_some_and(|key| !is_sha256_hex(key)) {
            let rule = "must be 64 lower-case hexadecimal digits: the SHA-256 of the public key (SPKI, DER)";
            problems.add(format!("{at}/key"), rule);
        }
        if self.reason.chars().count() > REASON_MAX || self.reason.chars().any(char::is_control) {
            let rule = format!("must be one line of at most {REASON_MAX} characters");
            problems.add(format!("{at}/reason"), rule);
        }
    }
}

/// Input of `pki.revocation`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "KeySelector")]
pub(crate) struct OneKey {
    /// Hex SHA-256 hash of the public key.
    pub key: String,
}

impl Check for OneKey {}

/// Input of `pki.advance`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "AdvanceCaRotation")]
pub(crate) struct Advance {
    /// Advance without the replicas and nodes that are not ready. `pki.status` lists the
    /// consequences for them. Requires `phase` and `rotation`.
    #[serde(default)]
    pub force: bool,
    /// The phase to leave, as reported by `pki.status`. In any other phase the call changes
    /// nothing. Required with `force`.
    #[serde(default)]
    pub phase: Option<Phase>,
    /// The rotation to advance: `rotation.number` in `pki.status`. Required with `force`.
    #[serde(default)]
    pub rotation: Option<u64>,
}

impl Check for Advance {
    fn check(&self, at: &str, problems: &mut Problems) {
        let missing = [("phase", self.phase.is_none()), ("rotation", self.rotation.is_none())];
        for (field, is_missing) in missing {
            if self.force && is_missing {
                problems.add(format!("{at}/{field}"), "is required with force");
            }
        }
    }
}

/// A revoked key.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RevocationRecord {
    /// Hex SHA-256 hash of the public key.
    pub id: String,
    /// The key's owner: `node/<id>` or `replica/<id>`. Empty if unknown.
    pub holder: String,
    /// The reason.
    pub reason: String,
    /// The caller who revoked the key.
    pub by: String,
    /// The time at which this happened.
    pub at: String,
    /// `refused`, or `waiting` while the replica that uses the key generates a new one.
    pub status: String,
}

/// The result of a revocation.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RevocationResult")]
pub struct Revoked {
    /// The target: `node/<id>` for all keys of a node, or a single key.
    pub target: String,
    /// The revoked keys.
    pub revocations: Vec<RevocationRecord>,
}

/// A certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CaRecord {
    /// Hex SHA-256 hash of the CA's public key.
    pub key: String,
    /// The hex key identifier that appears in certificates issued by this CA.
    pub key_id: String,
    /// `issuing`, `trusted`, or `former` (no longer trusted).
    pub role: String,
    /// Start of the validity period.
    pub not_before: String,
    /// End of the validity period.
    pub not_after: String,
}

/// The status of CA rotation.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "CaRotationRecord")]
pub struct RotationRecord {
    /// `idle`, `adding`, `trusting`, `issuing` or `dropping`.
    pub phase: Open<Phase>,
    /// The rotation number, starting at 1. It is 0 if the CA was never rotated.
    pub number: u64,
    /// The caller who started the rotation.
    pub by: String,
    /// Start time.
    pub begun_at: Option<String>,
    /// When the current phase started.
    pub phase_since: Option<String>,
    /// Number of replicas and nodes that the rotation is waiting for.
    pub waiting: usize,
    /// The first few replicas and nodes that the rotation is waiting for.
    pub waits_for: Vec<Blocker>,
}

/// Response of `pki.status`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PkiStatus")]
pub struct StatusRecord {
    /// The certificate authorities, the issuing one first.
    pub authorities: Vec<CaRecord>,
    /// The status of CA rotation.
    pub rotation: RotationRecord,
    /// Number of known replica and node certificates.
    pub certificates: usize,
    /// The certificate that expires first.
    pub next_end: Option<CertificateRecord>,
    /// Number of revoked keys.
    pub revocations: usize,
}

/// The certificate that a replica or node last presented.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CertificateRecord {
    /// `replica/<id>` or `node/<id>`.
    pub id: String,
    /// Hex SHA-256 hash of the CA's public key.
    pub key: String,
    /// The hex key identifier of the issuing CA.
    pub issuer: String,
    /// End of the validity period.
    pub not_after: String,
    /// Whether the certificate's key is revoked.
    pub revoked: bool,
}

pub(crate) fn methods() -> Vec<Method> {
    let of_key = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str);
        let node = text("node").map(|node| format!("node/{node}"));
        let replica =
            value.get("replica").and_then(Value::as_u64).map(|id| format!("replica/{id}"));
        let id = text("key").or(node.as_deref()).or(replica.as_deref());
        Resource::cluster("certificate", id.unwrap_or_default())
    };
    let ca = |_: &Value| Resource::cluster("ca", "");
    vec![
        api::GET_STATUS.query(READ, status)
            .summary("Get the cluster's certificate authorities and the status of CA rotation.")
            .on(ca),
        api::LIST_CERTIFICATES.query_list(READ, certificates)
            .summary("List the certificates that replicas and nodes last presented.")
            .watched(Watched::Records)
            .on(of_key),
        Method::mutation("pki", "rotate", WRITE, rotate)
            .summary("Start a CA rotation. It proceeds automatically, and can be aborted until the new \
                 CA starts issuing.")
            .rest(Verb::Post, "/pki/rotation")
            .on(ca),
        Method::mutation("pki", "advance", WRITE, advance)
            .summary("Advance the CA rotation to its next phase. With force, do not wait for replicas \
                 and nodes that are not ready.")
            .rest(Verb::Post, "/pki/rotation/advance")
            .destructive()
            .on(ca),
        Method::mutation("pki", "abort", WRITE, abort)
            .summary("Abort a CA rotation before the new CA starts issuing.")
            .rest(Verb::Post, "/pki/rotation/abort")
            .on(ca),
        Method::mutation("pki", "revoke", WRITE, revoke)
            .summary("Revoke a key permanently. Its certificates are rejected, and its open connections are closed.")
            .rest(Verb::Post, "/pki/revocations")
            .destructive()
            .pinned("/target")
            .on(of_key),
        Method::listing("pki", "revocations", READ, revocations)
            .summary("List revoked keys.")
            .rest(Verb::Get, "/pki/revocations")
            .watched(Watched::Records)
            .on(of_key),
        Method::query("pki", "revocation", READ, revocation)
            .summary("Get a revoked key.")
            .rest(Verb::Get, "/pki/revocations/{key}")
            .on(of_key),
    ]
}

fn ca_record(ca: &Ca, role: &str) -> CaRecord {
    CaRecord {
        key: ca.key.clone(),
        key_id: ca.key_id.clone(),
        role: role.to_owned(),
        not_before: rfc3339(ca.not_before_ms),
        not_after: rfc3339(ca.not_after_ms),
    }
}

fn shown(cx: &MethodContext, view: &View, row: &Authorities) -> Result<StatusRecord> {
    let mut authorities = vec![];
    if !row.issuing.key.is_empty() {
        authorities.push(ca_record(&row.issuing, "issuing"));
    }
    authorities.extend(row.other.iter().map(|ca| ca_record(ca, "trusted")));
    authorities.extend(row.former.iter().map(|ca| ca_record(ca, "former")));
    let mut waits_for = rotation::blockers(&cx.context, view, row)?;
    let waiting = waits_for.len();
    waits_for.truncate(NAMED_MAX);
    let time = |ms: u64| (ms > 0).then(|| rfc3339(ms));
    let all = certificate_rows(view)?;
    let next_end = all.iter().min_by_key(|(ends, _)| *ends).map(|(_, record)| record.clone());
    Ok(StatusRecord {
        authorities,
        rotation: RotationRecord {
            phase: row.phase.into(),
            number: row.rotation,
            by: row.by.clone(),
            begun_at: time(row.begun_ms),
            phase_since: time(row.phase_ms),
            waiting,
            waits_for,
        },
        certificates: all.len(),
        next_end,
        revocations: view.count(REVOCATIONS.name()),
    })
}

fn status(cx: &MethodContext, view: &View, _: Nothing) -> Result<StatusRecord> {
    shown(cx, view, &authorities(view)?.unwrap_or_default())
}

/// Certificates by when they end.
pub(crate) fn certificate_rows(view: &View) -> Result<Vec<(u64, CertificateRecord)>> {
    let record = |id: String, leaf: &palisade_contract::pki::Leaf| -> Result<_> {
        let revoked = REVOCATIONS.get(view, &leaf.key)?;
        let record = CertificateRecord {
            id,
            key: leaf.key.clone(),
            issuer: leaf.issuer.clone(),
            not_after: rfc3339(leaf.not_after_ms),
            revoked: revoked.is_some_and(|row| row.value.waits_for.is_none()),
        };
        Ok((leaf.not_after_ms, record))
    };
    let mut all = vec![];
    for (id, row) in NODES.all(view)? {
        all.push(record(format!("node/{id}"), &row.value)?);
    }
    for (id, row) in REPLICAS.all(view)? {
        all.push(record(format!("replica/{id}"), &row.value.leaf)?);
    }
    Ok(all)
}

fn certificates(_: &MethodContext, view: &View, _: Nothing) -> Result<Vec<CertificateRecord>> {
    Ok(certificate_rows(view)?.into_iter().map(|(_, record)| record).collect())
}

fn rotate(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<StatusRecord> {
    let row = rotation::begin(tx, &cx.principal.name)?;
    shown(cx, tx.view(), &row)
}

fn abort(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<StatusRecord> {
    let row = rotation::abort(tx)?;
    shown(cx, tx.view(), &row)
}

fn advance(cx: &MethodContext, tx: &mut Tx, input: Advance) -> Result<StatusRecord> {
    let row = rotation::known(tx)?;
    // Who allowed it, or approved it, looked at one phase, and no other one may be forced for it.
    if input.phase.is_some_and(|phase| phase != row.phase)
        || input.rotation.is_some_and(|rotation| rotation != row.rotation)
    {
        let (number, now) = (row.rotation, rotation::word(row.phase));
        let detail = format!("CA rotation {number} is now in phase {now}");
        let error = Error::new(Code::PreconditionFailed, detail);
        return Err(error.hint("run `palisade pki status` to see what it is waiting for now"));
    }
    let waits_for = rotation::blockers(&cx.context, tx.view(), &row)?;
    if !input.force
        && let Some(first) = waits_for.first()
    {
        let more = waits_for.len() - 1;
        let and = if more > 0 { format!(", and {more} more") } else { String::new() };
        let detail = format!("the rotation is waiting for {}: {}{and}", first.id, first.reason);
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "run `palisade pki status` for the full list; if you force it: {}",
            first.loses
        )));
    }
    if matches!(row.phase, Phase::Trusting | Phase::Issuing) {
        takes_a_quorum_along(cx, &waits_for)?;
    }
    let left_behind = Vec::from_iter(waits_for.iter().map(|one| &one.id));
    Effect::new("advance", format!("rotation/{}", row.rotation))
        .changing(
            &serde_json::json!({ "phase": row.phase, "waitsFor": left_behind }),
            &serde_json::Value::Null,
        )
        .record(tx);
    let row = rotation::leave(tx, row)?;
    shown(cx, tx.view(), &row)
}

/// `PKI-5`: not even by force is it gone on without a majority, who may be all that live, and have no key of the new CA.
fn takes_a_quorum_along(cx: &MethodContext, waits_for: &[Blocker]) -> Result<()> {
    let voters = cx.context.store.status().members.into_iter().filter(|member| member.voter);
    let (behind, ready): (Vec<_>, Vec<_>) = voters
        .map(|voter| format!("replica/{}", voter.id.0))
        .partition(|id| waits_for.iter().any(|one| one.id == *id));
    if ready.len() > behind.len() {
        return Ok(());
    }
    let detail = format!("without {}, no majority of voters would remain", behind.join(", "));
    Err(Error::new(Code::InvalidState, detail).hint(
        "run `palisade pki status` to see what they lack; if the replica that created the new CA \
         is lost before that CA issues, run `palisade pki abort` and start again",
    ))
}

fn record(key: &str, row: &RevocationRow) -> RevocationRecord {
    RevocationRecord {
        id: key.to_owned(),
        holder: row.holder.clone(),
        reason: row.reason.clone(),
        by: row.by.clone(),
        at: rfc3339(row.at_ms),
        status: if row.waits_for.is_some() { "waiting" } else { "refused" }.to_owned(),
    }
}

/// Whose keys are meant: each with its holder.
fn meant(cx: &MethodContext, tx: &mut Tx, input: &Revoke) -> Result<Vec<(String, String)>> {
    if let Some(name) = &input.node {
        let nodes = cx.context.ports.nodes.get()?;
        // Read through the transaction: a key that is bound meanwhile is revoked too.
        let node = nodes.find_in(tx, name)?.filter(NodeQuestions::is_member);
        let node = node.ok_or_else(|| Error::not_found("node", name))?;
        let holder = format!("node/{}", node.id);
        return Ok(node.keys.into_iter().map(|key| (key, holder.clone())).collect());
    }
    if let Some(id) = input.replica {
        let row = tx.get(&REPLICAS, &id)?;
        let row = row.ok_or_else(|| Error::not_found("replica", &id.to_string()))?;
        return Ok(vec![(row.leaf.key, format!("replica/{id}"))]);
    }
    let key = input.key.clone().unwrap_or_default();
    let holder = certificate_rows(tx.view())?.into_iter().find(|(_, record)| record.key == key);
    Ok(vec![(key, holder.map(|(_, record)| record.id).unwrap_or_default())])
}

/// The member whose present key this is.
fn member_of(cx: &MethodContext, tx: &mut Tx, key: &str) -> Result<Option<u64>> {
    for member in cx.context.store.status().members {
        if tx.get(&REPLICAS, &member.id.0)?.is_some_and(|row| row.leaf.key == key) {
            return Ok(Some(member.id.0));
        }
    }
    Ok(None)
}

/// Refuses what would leave no quorum: a voter whose present key is refused is in touch with no other one, and cannot get
/// another key.
fn keeps_a_quorum(cx: &MethodContext, tx: &mut Tx) -> Result<()> {
    let voters = cx.context.store.status().members.into_iter().filter(|member| member.voter);
    let (mut all, mut cut_off) = (0, vec![]);
    for voter in voters {
        all += 1;
        let Some(row) = tx.get(&REPLICAS, &voter.id.0)? else { continue };
        let revoked = tx.get(&REVOCATIONS, &row.leaf.key)?;
        if revoked.is_some_and(|revoked| revoked.waits_for.is_none()) {
            cut_off.push(format!("replica/{}", voter.id.0));
        }
    }
    let needed = all / 2 + 1;
    if all - cut_off.len() >= needed {
        return Ok(());
    }
    let detail = format!(
        "disconnecting {} would leave fewer than {needed} of {all} voters, and the cluster could \
         no longer accept writes",
        cut_off.join(", ")
    );
    let hint = "revoke them one at a time without --force, so that each generates a new key first; \
         remove a lost replica beforehand with `palisade cluster remove`";
    Err(Error::new(Code::InvalidState, detail).hint(hint))
}

/// Deletes a revocation that no longer refuses anything: that of a removed node, or that of a client from before the last
/// complete rotation. Returns whether there was one.
fn forget_one(cx: &MethodContext, tx: &mut Tx) -> Result<bool> {
    let rotated_ms = held(tx)?
        .filter(|row| row.rotation > 0 && row.other.is_none())
        .map_or(0, |row| row.begun_ms);
    let nodes = cx.context.ports.nodes.get()?.list(tx.view())?;
    let present = nodes.iter().filter(|node| node.is_member());
    // Readmission accepts a node's key whichever CA has certified it.
    let in_use = std::collections::BTreeSet::from_iter(present.flat_map(|node| &node.keys));
    for (key, row) in REVOCATIONS.all(tx.view())? {
        let row = row.value;
        let is_void =
            row.holder.starts_with("node/") || (row.holder.is_empty() && row.at_ms < rotated_ms);
        if is_void && !in_use.contains(&key) && tx.get(&REVOCATIONS, &key)?.is_some() {
            tx.delete(&REVOCATIONS, &key)?;
            return Ok(true);
        }
    }
    Ok(false)
}

fn revoke(cx: &MethodContext, tx: &mut Tx, input: Revoke) -> Result<Revoked> {
    let is_ca = |row: Authorities, key: &str| {
        std::iter::once(&row.issuing).chain(row.other.iter()).any(|ca| ca.key == key)
    };
    let (mut revocations, mut cuts_off) = (vec![], false);
    let meant = meant(cx, tx, &input)?;
    let target =
        meant.first().map(|(key, holder)| if input.node.is_some() { holder } else { key }).cloned();
    for (key, holder) in meant {
        if held(tx)?.is_some_and(|row| is_ca(row, &key)) {
            return Err(Error::new(Code::InvalidState, "that is the key of the cluster CA")
                .hint("replace the CA with `palisade pki rotate`"));
        }
        let present = member_of(cx, tx, &key)?;
        let member = present.filter(|_| !input.force);
        let row = match tx.get(&REVOCATIONS, &key)? {
            // PKI-3: what is refused stays as it is.
            Some(row) if row.waits_for.is_none() || member.is_some() => {
                revocations.push(record(&key, &row));
                continue;
            }
            Some(row) => RevocationRow { waits_for: None, ..row },
            None => {
                if tx.view().count(REVOCATIONS.name()) + revocations.len() >= REVOCATIONS_MAX
                    && !forget_one(cx, tx)?
                {
                    let detail =
                        format!("the limit of {REVOCATIONS_MAX} revoked keys has been reached");
                    return Err(Error::new(Code::InvalidState, detail).hint(
                        "rotate the CA, which invalidates all certificates that the old CA \
                             issued",
                    ));
                }
                RevocationRow {
                    holder,
                    reason: input.reason.clone(),
                    by: cx.principal.name.clone(),
                    at_ms: tx.view().clock().wall_ms,
                    waits_for: member,
                }
            }
        };
        tx.put(&REVOCATIONS, &key, &row)?;
        cuts_off |= present.is_some() && row.waits_for.is_none();
        let kind = if row.waits_for.is_some() { "pki.revoking" } else { "pki.revoked" };
        let data = json!({"key": key, "holder": row.holder, "by": cx.principal.name});
        tx.publish(kind, "", format!("certificate/{key}"), &data);
        revocations.push(record(&key, &row));
    }
    if cuts_off {
        keeps_a_quorum(cx, tx)?;
    }
    let Some(target) = target else {
        let message = "has no key to revoke".to_owned();
        return Err(Error::invalid(vec![Problem { pointer: "/node".to_owned(), message }]));
    };
    Ok(Revoked { target, revocations })
}

#[expect(clippy::unnecessary_wraps, reason = "a handler of a list")]
fn revocations<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, RevocationRecord>> {
    let rows = REVOCATIONS.behind(view, after);
    Ok(Box::new(rows.map(|row| {
        let (key, row) = row?;
        Ok(record(&key, &row.value))
    })))
}

fn revocation(_: &MethodContext, view: &View, input: OneKey) -> Result<RevocationRecord> {
    let found = REVOCATIONS.get(view, &input.key)?;
    let found = found.ok_or_else(|| {
        Error::not_found("revocation", &input.key)
            .hint("run `palisade pki revocations` to list revoked keys")
    })?;
    Ok(record(&input.key, &found.value))
}
