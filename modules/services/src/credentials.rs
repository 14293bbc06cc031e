//! Credentials: a random secret for one consumer, which its provider is asked to accept and later to forget.
//!
//! The provider's commands run as instances that exit. That is how an agent gets a secret without it being stored: the
//! payloads and results of commands to agents are not sealed.
//!
//! # Invariants
//! - `SVC-5` A credential is in the spec of its provider's node while it is issued, then in that of its consumer's, and
//!   in no other.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use palisade_contract::{
    Context, InstanceId, NodeId, ReconcileContext, Reconciler, Result, Run, SecretBytes, SecretRef,
    ShardBy,
    node::{InstancePhase, InstanceSpec, NodePhase, RestartMode, with_secrets},
    node_spec::{NodeSpecPart, invalidate},
    secrets::{KeptSecret, SecretUse, SecretUsers},
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    NODES_KIND,
    bundle::instance,
    records::{
        BY_NODE, BY_PROVIDER, BundleInstance, CREDENTIALS, Credential, OFFERS, Offer, Stage,
    },
    wake,
};

pub const KIND: &str = "services.credentials";
const SECRET_PREFIX: &str = "credential.";

/// Credentials that one transaction changes at most.
const BATCH_MAX: usize = 20;

/// Commands that one provider's node runs at a time.
const RUNNING_MAX: usize = 4;

fn secret_of(id: &str) -> String {
    format!("{SECRET_PREFIX}{id}")
}

fn secret_use(cx: &Context, view: &View, id: &str) -> Result<SecretUse> {
    let secret = secret_of(id);
    let facts = cx.ports.secrets.get()?.facts(view, "", &SecretRef { secret: secret.clone() })?;
    let (version, revision) = facts.map_or((0, 0), |facts| (facts.version, facts.revision));
    Ok(SecretUse { tenant: String::new(), secret, version, revision })
}

fn store(tx: &mut Tx, id: &String, row: &Credential) -> Result<()> {
    tx.put(&CREDENTIALS, id, row)?;
    row.provider.node.iter().chain([&row.node]).try_for_each(|node| invalidate(tx, node))
}

fn delete(cx: &Context, tx: &mut Tx, id: &String, row: &Credential, revoked: bool) -> Result<()> {
    tx.delete(&CREDENTIALS, id)?;
    cx.ports.secrets.get()?.discard(tx, "", &secret_of(id))?;
    let data = json!({"user": id, "consumer": row.consumer, "provider": row.provider.to_string()});
    let kind = if revoked { "credential.revoked" } else { "credential.abandoned" };
    tx.publish(kind, "", format!("credential/{id}"), &data);
    row.provider.node.iter().try_for_each(|node| invalidate(tx, node))?;
    // The consumer may want it again by now.
    wake::node(tx, &row.node)
}

/// Starts to issue the credentials that a node lacks, and to revoke those that it no longer needs.
pub fn converge(tx: &mut Tx, node: &NodeId, wanted: &BTreeMap<String, Credential>) -> Result<()> {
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
    for (id, row) in &stored {
        if !wanted.contains_key(id) && row.stage != Stage::Revoking {
            let message = String::new();
            changes.push((id, Credential { stage: Stage::Revoking, message, ..row.clone() }));
        }
    }
    if changes.len() > BATCH_MAX {
        tx.enqueue(NODES_KIND, node.as_str())?;
    }
    for (id, row) in changes.into_iter().take(BATCH_MAX) {
        store(tx, id, &row)?;
        tx.enqueue(KIND, id)?;
    }
    Ok(())
}

/// Has the credentials of a removed provider checked.
pub fn provider_removed(tx: &mut Tx, node: &NodeId) -> Result<()> {
    let rows = CREDENTIALS.by_index(tx.view(), BY_PROVIDER, node.as_str())?;
    rows.iter().try_for_each(|(id, _)| Ok(tx.enqueue(KIND, id)?))
}

/// A bundle's instance with its credentials; nothing until all of them are issued.
pub fn deliver(cx: &Context, view: &View, one: BundleInstance) -> Result<Option<InstanceSpec>> {
    let BundleInstance { mut spec, credentials } = one;
    for (variable, id) in credentials {
        let row = CREDENTIALS.get(view, &id)?.map(|row| row.value);
        let Some(row) = row.filter(|row| row.stage == Stage::Issued) else { return Ok(None) };
        spec.spec_version = spec.spec_version.wrapping_add(row.serial);
        spec.secret_env.insert(variable, secret_use(cx, view, &id)?);
        spec.driver = with_secrets(instance::DRIVER);
    }
    Ok(Some(spec))
}

/// The instance that runs the provider's command, if the credential waits for one.
fn command_of(id: &str, row: &Credential) -> Result<Option<InstanceSpec>> {
    let (verb, command) = match row.stage {
        Stage::Issuing => ("issue", &row.commands.issue),
        Stage::Revoking => ("revoke", &row.commands.revoke),
        Stage::New | Stage::Issued => return Ok(None),
    };
    let instance = instance::id(&(id, row.serial, verb, command))?;
    let mut spec = instance::spec(instance, &row.provider.name, verb, command.clone());
    spec.restart.mode = RestartMode::OnFailure;
    spec.env = BTreeMap::from([
        ("CREDENTIAL_USER".to_owned(), id.to_owned()),
        ("CREDENTIAL_CONSUMER".to_owned(), row.consumer.clone()),
    ]);
    Ok(Some(spec))
}

/// Adds the commands that a node runs as a provider. Those that keep failing make way for others.
pub fn add_commands(cx: &Context, view: &View, node: &NodeId, to: &mut NodeSpecPart) -> Result<()> {
    let mut rows = CREDENTIALS.by_index(view, BY_PROVIDER, node.as_str())?;
    rows.retain(|(_, row)| matches!(row.value.stage, Stage::Issuing | Stage::Revoking));
    rows.sort_by_key(|(_, row)| (!row.value.message.is_empty(), row.value.serial));
    for (id, row) in rows.into_iter().take(RUNNING_MAX) {
        let Some(mut spec) = command_of(&id, &row.value)? else { continue };
        if row.value.stage == Stage::Issuing {
            spec.secret_env.insert("CREDENTIAL_SECRET".to_owned(), secret_use(cx, view, &id)?);
            spec.driver = with_secrets(instance::DRIVER);
        }
        to.instances.insert(spec.id.clone(), spec);
    }
    Ok(())
}

/// Advances the credentials whose commands have exited on a provider's node.
pub fn observe(
    cx: &Context,
    tx: &mut Tx,
    node: &NodeId,
    seen: &BTreeMap<InstanceId, (InstancePhase, String)>,
) -> Result<()> {
    for (id, row) in CREDENTIALS.by_index(tx.view(), BY_PROVIDER, node.as_str())? {
        let row = row.value;
        let Some((phase, message)) = command_of(&id, &row)?.and_then(|one| seen.get(&one.id))
        else {
            continue;
        };
        let is_offered =
            OFFERS.get(tx.view(), &Offer::key(&row.provision, &row.provider))?.is_some();
        match (phase, row.stage) {
            (InstancePhase::Exited, Stage::Revoking) => delete(cx, tx, &id, &row, true)?,
            (InstancePhase::Exited, _) => {
                let row = Credential { stage: Stage::Issued, message: String::new(), ..row };
                store(tx, &id, &row)?;
            }
            // The command went with its bundle.
            (InstancePhase::Failed | InstancePhase::CrashLoop, Stage::Revoking) if !is_offered => {
                delete(cx, tx, &id, &row, false)?;
            }
            (InstancePhase::Failed | InstancePhase::CrashLoop, _) if row.message.is_empty() => {
                let message = format!("the provider's command failed: {message}");
                store(tx, &id, &Credential { message, ..row })?;
            }
            _ => {}
        }
    }
    Ok(())
}

pub fn users(tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
    let mut users = SecretUsers::default();
    if let Some(id) = secret.secret.strip_prefix(SECRET_PREFIX).filter(|_| tenant.is_empty())
        && let Some(row) = tx.get(&CREDENTIALS, &id.to_owned())?
    {
        users.by.insert(format!("bundle/{}", row.consumer));
        users.nodes.extend(row.provider.node.into_iter().chain([row.node]));
    }
    Ok(users)
}

fn step(cx: &Context, tx: &mut Tx, id: &String) -> Result<()> {
    let Some(row) = tx.get(&CREDENTIALS, id)? else { return Ok(()) };
    let provider = row.provider.node.as_ref().map_or("", NodeId::as_str);
    let provider = cx.ports.nodes.get()?.find(tx.view(), provider)?;
    match row.stage {
        Stage::Revoking if provider.is_none_or(|node| node.phase == NodePhase::Retired) => {
            delete(cx, tx, id, &row, false)
        }
        Stage::New => {
            let random: String = (0..4).map(|_| format!("{:016x}", cx.rt.random())).collect();
            let (name, content) = (&secret_of(id), &SecretBytes::new(random.into_bytes()));
            let secret = KeptSecret { tenant: "", name, content, by: "services" };
            cx.ports.secrets.get()?.keep(tx, &secret)?;
            store(tx, id, &Credential { stage: Stage::Issuing, ..row })
        }
        _ => Ok(()),
    }
}

/// Seals the secrets of new credentials, and drops those that no provider is left to revoke. Its keys are their ids.
pub struct Seal;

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
            cx.finish(|tx| step(&cx.context, tx, &key.to_owned())).await?;
            Ok(Run::Done)
        })
    }
}
