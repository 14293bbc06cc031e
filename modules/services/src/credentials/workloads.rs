//! The credentials that workloads ask for. All instances of a workload share one for each requirement.
//!
//! A credential stays with its provider once it has been delivered, because running instances hold it. `from` chooses
//! another provider, and that replaces the instances.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_state::{Tx, View};
use palisade_workloads::{credentials::wanted, spec::RequiresEntry};

use super::{BATCH_MAX, retire, store};
use crate::{
    digest,
    records::{
        BINDINGS, BY_CONSUMER, BY_ISSUER, CREDENTIALS, Credential, Provider, Stage, bindings_of,
        scoped,
    },
};

/// Its keys are `<tenant>/<workload>`.
pub(crate) const KIND: &str = "services.workload-credentials";

type Rows = BTreeMap<String, Credential>;

fn stored(view: &View, tenant: &str, name: &str) -> Result<Rows> {
    let rows = CREDENTIALS.by_index(view, BY_CONSUMER, &scoped(tenant, name))?.into_iter();
    Ok(rows.map(|(id, row)| (id, row.value)).collect())
}

/// Whether the workload of a key has or issues a credential.
pub(crate) fn is_party(view: &View, key: &str) -> bool {
    let has = |index| CREDENTIALS.by_index_behind(view, index, key, "").next().is_some();
    has(BY_CONSUMER) || has(BY_ISSUER)
}

fn serves(row: &Credential, wanted: &RequiresEntry) -> bool {
    row.provision == wanted.name
        && row.stage != Stage::Revoking
        && wanted
            .from
            .as_ref()
            .map_or(row.is_default, |from| row.provider == Provider::workload(from))
}

/// The id of the credential that a workload's instances may use for a requirement.
pub(crate) fn usable(
    view: &View,
    tenant: &str,
    name: &str,
    wanted: &RequiresEntry,
) -> Result<Option<String>> {
    let mut rows = stored(view, tenant, name)?.into_iter();
    Ok(rows.find(|(_, row)| serves(row, wanted) && row.is_usable()).map(|(id, _)| id))
}

/// The providers that a workload's nodes have chosen for its requirements with a credential and without `from`.
fn chosen(view: &View, tenant: &str, name: &str) -> Result<BTreeMap<String, BTreeSet<Provider>>> {
    let mut all: BTreeMap<String, BTreeSet<Provider>> = BTreeMap::new();
    for (_, row) in BINDINGS.with_prefix(view, bindings_of(tenant, name).as_bytes())? {
        if row.value.credential {
            all.entry(row.value.provision).or_default().extend(row.value.provider);
        }
    }
    Ok(all)
}

/// What a workload's credentials wait for, for its status.
pub(crate) fn awaited(view: &View, tenant: &str, name: &str) -> Result<Vec<String>> {
    let rows = stored(view, tenant, name)?;
    let chosen = if rows.is_empty() { BTreeMap::new() } else { chosen(view, tenant, name)? };
    let line = |row: &Credential| {
        let Credential { provision, provider, message, .. } = row;
        let other = chosen.get(provision).into_iter().flatten().find(|one| *one != provider);
        let why = if message.is_empty() { String::new() } else { format!(": {message}") };
        match other.filter(|_| row.is_default) {
            _ if row.stage == Stage::Revoking => Some(format!(
                "waiting for {provider} to revoke an earlier credential for {provision}{why}"
            )),
            _ if !row.is_usable() => {
                Some(format!("waiting for a credential for {provision} from {provider}{why}"))
            }
            Some(other) => Some(format!(
                "its credential for {provision} is from {provider}, but it connects to {other}; choose one with \
                 `requires: [{{name: {provision}, from: WORKLOAD, credential: true}}]`"
            )),
            None if message.is_empty() => None,
            None => Some(format!("waiting for {provider} to issue its credential again{why}")),
        }
    };
    Ok(rows.values().filter_map(line).collect())
}

/// The credentials that a workload should have, as new rows.
fn needed(cx: &Context, view: &View, (tenant, name): (&str, &str), stored: &Rows) -> Result<Rows> {
    let (chosen, mut all) = (chosen(view, tenant, name)?, Rows::new());
    for one in wanted(cx, view, tenant, name)? {
        let held = stored.values().find(|row| serves(row, &one));
        let first = chosen.get(&one.name).and_then(BTreeSet::first);
        let provider = match (&one.from, held) {
            (Some(from), _) => Some(Provider::workload(from)),
            (None, Some(row)) if row.is_usable() || first.is_none() => Some(row.provider.clone()),
            (None, _) => first.cloned(),
        };
        let Some(provider) = provider else { continue };
        let id = format!("u{:.15}", digest(&(tenant, name, &one.name, &provider))?);
        let row = all.entry(id).or_insert_with(|| Credential {
            tenant: tenant.to_owned(),
            serial: view.revision(),
            ..Credential::new(None, name.to_owned(), &one.name, provider)
        });
        row.is_default |= one.from.is_none();
    }
    Ok(all)
}

fn converge(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let (view, (tenant, name)) = (tx.view().clone(), key.split_once('/').unwrap_or_default());
    let stored = stored(&view, tenant, name)?;
    let needed = needed(cx, &view, (tenant, name), &stored)?;
    for (id, row) in &needed {
        match stored.get(id) {
            None => store(tx, id, row)?,
            Some(old) if old.is_default != row.is_default => {
                store(tx, id, &Credential { is_default: row.is_default, ..old.clone() })?;
            }
            Some(_) => continue,
        }
        tx.enqueue(super::KIND, id)?;
    }
    let unwanted = |(id, row): &(&String, &Credential)| {
        !needed.contains_key(*id) && row.stage != Stage::Revoking
    };
    stored.iter().filter(unwanted).try_for_each(|(id, row)| retire(tx, id, row))
}

/// Gives a workload the credentials that it asks for, and has those that it issues checked.
pub(crate) struct Converge;

impl Reconciler for Converge {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = CREDENTIALS.all(view)?.into_iter().map(|(_, row)| row.value);
        let keys = rows.flat_map(|row| row.consumer_key().into_iter().chain(row.issuer_key()));
        Ok(Vec::from_iter(keys.collect::<BTreeSet<_>>()))
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let mut outdated = Vec::new();
            for (id, row) in CREDENTIALS.by_index(&view, BY_ISSUER, key)? {
                if super::issuer::next(&cx.context, &view, &row.value)?.as_ref() != Some(&row.value)
                {
                    outdated.push(id);
                }
            }
            for batch in outdated.chunks(BATCH_MAX) {
                cx.commit(|tx| batch.iter().try_for_each(|id| Ok(tx.enqueue(super::KIND, id)?)))
                    .await?;
            }
            cx.finish(|tx| converge(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}
