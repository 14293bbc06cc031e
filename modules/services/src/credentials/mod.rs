//! Credentials: a random secret for one consumer, which its provider is asked to accept and later to forget.
//!
//! The provider's commands run as instances that exit. That is how an agent gets a secret without it being stored: the
//! payloads and results of commands to agents are not sealed.
//!
//! # Invariants
//! - `SVC-5` A credential is in the spec of its provider's node while it is issued, then in those of its consumer's
//!   nodes, and in no other.

mod issuer;
mod slots;
mod stored;
pub mod workloads;

use std::{collections::BTreeMap, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, InstanceId, NodeId, ReconcileContext, Reconciler, Result, Run, SecretBytes,
    SecretRef, ShardBy,
    instance_options::Task,
    node::{InstancePhase, InstanceSpec, RestartMode, with_secrets},
    node_spec::{NodeSpecPart, invalidate},
    secrets::{KeptSecret, SecretUse, SecretUsers},
};
use palisade_state::{Tx, View};
use palisade_workloads::credentials::beside;
use serde_json::json;

use crate::{
    NODES_KIND,
    bundle::instance,
    records::{BY_NODE, BY_PROVIDER, CREDENTIALS, Credential, OFFERS, Offer, Stage},
    wake,
};

pub(crate) const KIND: &str = "services.credentials";
const SECRET_PREFIX: &str = "credential.";

/// Credentials that one transaction changes at most.
const BATCH_MAX: usize = 20;

/// How soon a tenant that has too many secrets is tried again.
const QUOTA_RETRY: Duration = Duration::from_secs(30);

pub(crate) fn secret_of(id: &str) -> String {
    format!("{SECRET_PREFIX}{id}")
}

pub(crate) fn secret_use(
    cx: &Context,
    view: &View,
    tenant: &str,
    secret: String,
) -> Result<SecretUse> {
    let facts =
        cx.ports.secrets.get()?.facts(view, tenant, &SecretRef { secret: secret.clone() })?;
    let (version, revision) = facts.map_or((0, 0), |facts| (facts.version, facts.revision));
    Ok(SecretUse { tenant: tenant.to_owned(), secret, version, revision })
}

fn store(tx: &mut Tx, id: &String, row: &Credential) -> Result<()> {
    let before = tx.get(&CREDENTIALS, id)?;
    tx.put(&CREDENTIALS, id, row)?;
    let delivery = |row: &Credential| row.is_usable().then_some(row.is_default);
    if let Some(key) =
        row.consumer_key().filter(|_| before.as_ref().and_then(delivery) != delivery(row))
    {
        // The nodes of a workload follow its service.
        wake::later(tx, &key)?;
    }
    let providers = before.iter().chain([row]).filter_map(Credential::provider_node);
    providers.chain(&row.node).try_for_each(|node| invalidate(tx, node))
}

fn delete(cx: &Context, tx: &mut Tx, id: &String, row: &Credential, revoked: bool) -> Result<()> {
    tx.delete(&CREDENTIALS, id)?;
    cx.ports.secrets.get()?.discard(tx, &row.tenant, &secret_of(id))?;
    let data = json!({"user": id, "consumer": row.consumer, "provider": row.provider.to_string()});
    let kind = if revoked { "credential.revoked" } else { "credential.abandoned" };
    tx.publish(kind, &row.tenant, format!("credential/{id}"), &data);
    row.provider_node().map_or(Ok(()), |node| invalidate(tx, node))?;
    // The consumer may want it again by now.
    row.consumer_key().map_or(Ok(()), |key| tx.enqueue(workloads::KIND, &key))?;
    row.node.iter().try_for_each(|node| wake::node(tx, node))
}

/// Starts to revoke a credential. One that has no secret yet is only deleted.
fn retire(tx: &mut Tx, id: &String, row: &Credential) -> Result<()> {
    if row.stage == Stage::New {
        return Ok(tx.delete(&CREDENTIALS, id)?);
    }
    let (stage, message) = (Stage::Revoking, String::new());
    store(tx, id, &Credential { stage, message, issuer: None, timeouts: 0, ..row.clone() })?;
    Ok(tx.enqueue(KIND, id)?)
}

/// Starts to issue the credentials that a node lacks, and to revoke those that it no longer needs.
pub(crate) fn converge(
    tx: &mut Tx,
    node: &NodeId,
    wanted: &BTreeMap<String, Credential>,
) -> Result<()> {
    let stored = CREDENTIALS.by_index(tx.view(), BY_NODE, node.as_str())?.into_iter();
    let stored: BTreeMap<String, Credential> = stored.map(|(id, row)| (id, row.value)).collect();
    let mut changes = Vec::new();
    for (id, row) in wanted {
        match stored.get(id) {
            None => changes.push((id, Credential { serial: tx.view().revision(), ..row.clone() })),
            Some(old) if old.commands != row.commands => {
                changes.push((id, Credential { commands: row.commands.clone(), ..old.clone() }));
            }
            Some(_) => {}
        }
    }
    let is_unwanted = |(id, row): &(&String, &Credential)| {
        !wanted.contains_key(*id) && row.stage != Stage::Revoking
    };
    let unwanted: Vec<_> = stored.iter().filter(is_unwanted).collect();
    if changes.len().max(unwanted.len()) > BATCH_MAX {
        tx.enqueue(NODES_KIND, node.as_str())?;
    }
    unwanted.into_iter().take(BATCH_MAX).try_for_each(|(id, row)| retire(tx, id, row))?;
    for (id, row) in changes.into_iter().take(BATCH_MAX) {
        store(tx, id, &row)?;
        tx.enqueue(KIND, id)?;
    }
    Ok(())
}

/// Has the credentials checked whose commands run on a node that was removed, or whose offers have changed.
pub(crate) fn provider_changed(tx: &mut Tx, node: &NodeId) -> Result<()> {
    let mut rows = CREDENTIALS.by_index(tx.view(), BY_PROVIDER, node.as_str())?;
    rows.retain(|(_, row)| row.value.node.is_none() || row.value.stage != Stage::Issued);
    rows.iter().try_for_each(|(id, _)| Ok(tx.enqueue(KIND, id)?))
}

/// A bundle's instance with its credentials, whose ids are given by variable; nothing until all of them are issued.
pub(crate) fn deliver(
    cx: &Context,
    view: &View,
    mut spec: InstanceSpec,
    credentials: BTreeMap<String, String>,
) -> Result<Option<InstanceSpec>> {
    for (variable, id) in credentials {
        let row = CREDENTIALS.get(view, &id)?.map(|row| row.value);
        let Some(row) = row.filter(Credential::is_usable) else { return Ok(None) };
        spec.spec_version = spec.spec_version.wrapping_add(row.serial);
        spec.secret_env.insert(variable, secret_use(cx, view, "", secret_of(&id))?);
        spec.driver = with_secrets(instance::DRIVER);
    }
    Ok(Some(spec))
}

/// The instance that runs the provider's command, if the credential waits for one.
fn command_of(id: &str, row: &Credential) -> Result<Option<InstanceSpec>> {
    let (issue, revoke) = match &row.issuer {
        Some(issuer) => (&issuer.commands.issue, &issuer.commands.revoke),
        None => (&row.commands.issue, &row.commands.revoke),
    };
    let (verb, command) = match row.stage {
        Stage::Issuing => ("issue", issue),
        Stage::Revoking => ("revoke", revoke),
        Stage::New | Stage::Issued => return Ok(None),
    };
    let instance = match &row.issuer {
        Some(issuer) => instance::id(&(id, row.serial, verb, issuer))?,
        None => instance::id(&(id, row.serial, verb, command))?,
    };
    // Each attempt is an instance of its own, so that the exit of one that was stopped cannot count as a success.
    let instance = match row.timeouts {
        0 => instance,
        timeouts => instance::id(&(instance, timeouts))?,
    };
    let mut spec = instance::spec(instance, &row.provider.name, verb, command.clone());
    spec.restart.mode = RestartMode::OnFailure;
    spec.env = BTreeMap::from([
        ("CREDENTIAL_USER".to_owned(), id.to_owned()),
        ("CREDENTIAL_CONSUMER".to_owned(), row.consumer.clone()),
    ]);
    Ok(Some(spec))
}

/// Adds the commands that a node runs as a provider.
pub(crate) fn add_commands(
    cx: &Context,
    view: &View,
    node: &NodeId,
    to: &mut NodeSpecPart,
) -> Result<()> {
    let mut rows = CREDENTIALS.by_index(view, BY_PROVIDER, node.as_str())?;
    rows.retain(|(_, row)| matches!(row.value.stage, Stage::Issuing | Stage::Revoking));
    for (id, row) in slots::running(rows.into_iter().map(|(id, row)| (id, row.value)).collect()) {
        let Some(mut spec) = command_of(&id, &row)? else { continue };
        if row.stage == Stage::Issuing {
            let secret = secret_use(cx, view, &row.tenant, secret_of(&id))?;
            spec.secret_env.insert("CREDENTIAL_SECRET".to_owned(), secret);
            spec.driver = with_secrets(instance::DRIVER);
        }
        if let Some(issuer) = &row.issuer {
            let Some((whole, options)) = beside(cx, view, issuer, &spec)? else { continue };
            spec = whole;
            if options != Task::default() {
                to.instance_options.insert(spec.id.clone(), options);
            }
        }
        to.instances.insert(spec.id.clone(), spec);
    }
    Ok(())
}

/// Advances the credentials whose commands have exited on a provider's node, and times the others.
pub(crate) fn observe(
    cx: &Context,
    tx: &mut Tx,
    node: &NodeId,
    seen: &BTreeMap<InstanceId, (InstancePhase, String)>,
) -> Result<()> {
    for (id, row) in CREDENTIALS.by_index(tx.view(), BY_PROVIDER, node.as_str())? {
        let mut row = row.value;
        let Some(command) = command_of(&id, &row)? else { continue };
        let status = seen.get(&command.id);
        let unfinished = status.filter(|(phase, _)| *phase != InstancePhase::Exited);
        let deadline = unfinished.map(|_| slots::deadline(tx.view(), &row, command.id));
        if deadline != row.deadline {
            row.deadline = deadline;
            store(tx, &id, &row)?;
            tx.enqueue(KIND, &id)?;
        }
        let Some((phase, message)) = status else { continue };
        let is_offered = row.issuer.is_some()
            || OFFERS.get(tx.view(), &Offer::key(&row.provision, &row.provider))?.is_some();
        match (phase, row.stage) {
            (InstancePhase::Exited, Stage::Revoking) => delete(cx, tx, &id, &row, true)?,
            (InstancePhase::Exited, _) => {
                let (stage, message) = (Stage::Issued, String::new());
                let row = Credential { stage, message, is_reissue: false, timeouts: 0, ..row };
                store(tx, &id, &row)?;
            }
            // The command went with its bundle.
            (InstancePhase::Failed | InstancePhase::CrashLoop, Stage::Revoking) if !is_offered => {
                delete(cx, tx, &id, &row, false)?;
            }
            (InstancePhase::Failed | InstancePhase::CrashLoop, _) if !row.has_failed() => {
                store(tx, &id, &row.with_failure(message))?;
            }
            _ => {}
        }
    }
    Ok(())
}

pub(crate) fn users(tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
    let mut users = SecretUsers::default();
    if let Some(id) = secret.secret.strip_prefix(SECRET_PREFIX)
        && let Some(row) = tx.get(&CREDENTIALS, &id.to_owned())?.filter(|row| row.tenant == tenant)
    {
        let kind = if row.node.is_some() { "bundle" } else { "workload" };
        users.by.insert(format!("{kind}/{}", row.consumer));
        users.nodes.extend(row.provider_node().into_iter().chain(&row.node).cloned());
    }
    Ok(users)
}

fn step(cx: &Context, tx: &mut Tx, id: &String) -> Result<Run> {
    let Some(before) = tx.get(&CREDENTIALS, id)? else { return Ok(Run::Done) };
    let Some(mut row) = issuer::next(cx, tx.view(), &before)? else {
        return delete(cx, tx, id, &before, false).map(|()| Run::Done);
    };
    let current = command_of(id, &row)?.map(|command| command.id);
    let left = slots::expire(&mut row, current.as_ref(), tx.view().clock().now_ms);
    let mut run = left.map_or(Run::Done, Run::After);
    if row.stage == Stage::New && row.message.is_empty() {
        let random: String = (0..4).map(|_| format!("{:016x}", cx.rt.random())).collect();
        let (name, content) = (&secret_of(id), &SecretBytes::new(random.into_bytes()));
        let secret = KeptSecret { tenant: &row.tenant, name, content, by: "services" };
        match cx.ports.secrets.get()?.keep(tx, &secret) {
            Ok(()) => row.stage = Stage::Issuing,
            Err(error) if error.code == Code::QuotaExceeded => {
                (row.message, run) = (error.detail, Run::After(QUOTA_RETRY));
            }
            Err(error) => return Err(error),
        }
    }
    if row != before {
        store(tx, id, &row)?;
    }
    Ok(run)
}

/// Follows providers, seals the secrets of new credentials, ends commands that take too long, and drops the credentials
/// that no provider is left to revoke. Its keys are their ids.
pub(crate) struct Seal;

impl Reconciler for Seal {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let all = CREDENTIALS.all(view)?.into_iter();
        Ok(all.filter(|(_, row)| row.value.stage != Stage::Issued).map(|(id, _)| id).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut run = Run::Done;
            cx.commit(|tx| step(&cx.context, tx, &key.to_owned()).map(|next| run = next)).await?;
            Ok(run)
        })
    }
}
