//! `providerAccounts.*`.

use std::sync::Arc;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Open, Result, SecretRef, Verb, Watched,
    method::Records,
    removal::{Removable, refuse_if_needed},
};
use palisade_provider::{Kind, Offer, OfferQuery};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{MANAGE, READ, on_cluster, records};
use crate::{
    KIND, api,
    clients::Clients,
    records::{ACCOUNTS, AccountRow, Orphan, POOLS, Standing},
    spec::AccountSpec,
};

const ACCOUNTS_MAX: usize = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneProviderAccount {
    /// The account's name.
    name: String,
}

impl Check for OneProviderAccount {}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ListOffers {
    /// The account's name.
    name: String,
    /// Return only offers of this kind.
    #[serde(default)]
    kind: Option<Kind>,
    /// Return only offers in this one of the account's regions.
    #[serde(default)]
    region: Option<String>,
    /// Return only offers with this GPU model.
    #[serde(default)]
    gpu_model: Option<String>,
    /// Return only offers with at least so many GPUs.
    #[serde(default)]
    min_gpus: u32,
    /// Return only offers with at least so many CPU threads.
    #[serde(default)]
    min_vcpu: u32,
    /// Return only offers with at least so much memory.
    #[serde(default)]
    min_memory_bytes: u64,
}

impl Check for ListOffers {}

/// A provider account.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProviderAccountRecord {
    /// The account's name.
    pub name: String,
    /// Its settings.
    pub spec: AccountSpec,
    /// Whether it can be used.
    pub phase: Open<Standing>,
    /// Why the last sweep failed. Empty if it succeeded.
    pub message: String,
    /// Machines that carry Palisade's mark and have no record.
    pub orphans: Vec<Orphan>,
    /// The revision of the record.
    pub revision: u64,
}

/// The offers of an account, as of its last sweep.
#[derive(Serialize, JsonSchema)]
struct ProviderOffers {
    /// The offers.
    offers: Vec<Offer>,
}

fn show(row: AccountRow, revision: u64) -> ProviderAccountRecord {
    let AccountRow { spec, standing: phase, message, orphans, .. } = row;
    ProviderAccountRecord {
        name: spec.name.clone(),
        spec,
        phase: phase.into(),
        message,
        orphans,
        revision,
    }
}

fn found(row: Option<Versioned<AccountRow>>, name: &str) -> Result<Versioned<AccountRow>> {
    row.ok_or_else(|| Error::not_found("provider account", name).hint("run `palisade provider ls`"))
}

/// Stores an account, and has its credentials checked.
fn store(tx: &mut Tx, mut row: AccountRow) -> Result<ProviderAccountRecord> {
    row.generation = tx.view().revision().max(row.generation) + 1;
    (row.standing, row.message) = (Standing::Checking, String::new());
    tx.put(&ACCOUNTS, &row.spec.name, &row)?;
    tx.enqueue(KIND, &format!("account/{}", row.spec.name))?;
    Ok(show(row, 0))
}

fn apply(
    clients: &Clients,
    cx: &MethodContext,
    tx: &mut Tx,
    spec: AccountSpec,
) -> Result<ProviderAccountRecord> {
    let secrets = clients.connect(&cx.context, &spec, 0)?.secrets;
    for secret in &secrets {
        cx.context.ports.secrets.get()?.require(tx, "", &SecretRef { secret: secret.clone() })?;
    }
    let before = tx.get_versioned(&ACCOUNTS, &spec.name)?;
    cx.check_if_match(before.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    let before = match before {
        // VPS-2: applying the same file again does not send rejected credentials again.
        Some(row) if row.value.spec == spec => return Ok(show(row.value, row.stamp.modified_rev)),
        Some(row) if row.value.spec.provider != spec.provider => {
            let error = Error::new(Code::InvalidState, "the provider of an account cannot change");
            return Err(error.hint("create another account"));
        }
        Some(row) => row.value,
        None if tx.view().count(ACCOUNTS.name()) >= ACCOUNTS_MAX => {
            return Err(Error::new(Code::TooLarge, "a cluster has at most 100 provider accounts"));
        }
        None => AccountRow::default(),
    };
    tx.publish(
        "provider.applied",
        "",
        format!("provider/{}", spec.name),
        &json!({"provider": spec.provider}),
    );
    store(tx, AccountRow { spec, secrets, ..before })
}

fn check(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneProviderAccount,
) -> Result<ProviderAccountRecord> {
    let row = found(tx.get_versioned(&ACCOUNTS, &input.name)?, &input.name)?;
    cx.check_if_match(row.stamp.modified_rev)?;
    store(tx, row.value)
}

fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneProviderAccount,
) -> Result<ProviderAccountRecord> {
    let row = found(tx.get_versioned(&ACCOUNTS, &input.name)?, &input.name)?;
    cx.check_if_match(row.stamp.modified_rev)?;
    if let Some((pool, _)) = tx.by_index(&POOLS, "account", &input.name)?.first() {
        let error =
            Error::new(Code::InvalidState, format!("provider pool {pool} uses this account"));
        return Err(error.hint(format!("delete it first with `palisade provider-pool rm {pool}`")));
    }
    let what = Removable::ProviderAccount(&input.name);
    refuse_if_needed(what, &cx.context.dependents(tx, what)?)
        .map_err(|error| error.hint("first run `palisade ingress rm-address ADDRESS`"))?;

    tx.delete(&ACCOUNTS, &input.name)?;
    tx.publish("provider.removed", "", format!("provider/{}", input.name), &json!({}));
    Ok(show(row.value, 0))
}

fn get(_: &MethodContext, view: &View, input: OneProviderAccount) -> Result<ProviderAccountRecord> {
    let row = found(ACCOUNTS.get(view, &input.name)?, &input.name)?;
    Ok(show(row.value, row.stamp.modified_rev))
}

fn offers(_: &MethodContext, view: &View, input: ListOffers) -> Result<ProviderOffers> {
    let account = found(ACCOUNTS.get(view, &input.name)?, &input.name)?.value;
    if account.standing != Standing::Ready || !account.message.is_empty() {
        let why =
            if account.message.is_empty() { "it has not responded yet" } else { &account.message };
        let detail = format!("cannot list the offers of account {}: {why}", input.name);
        return Err(Error::new(Code::ProviderError, detail)
            .hint(format!("fix that, and run `palisade provider check {}`", input.name)));
    }

    let mut offers = account.offers;
    let query = OfferQuery {
        kind: input.kind,
        region: input.region,
        gpu_model: input.gpu_model,
        min_gpus: input.min_gpus as usize,
        min_vcpu: u64::from(input.min_vcpu),
        min_memory_bytes: input.min_memory_bytes,
    };
    offers.retain(|offer| query.matches(offer));
    Ok(ProviderOffers { offers })
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, ProviderAccountRecord>> {
    Ok(records(&ACCOUNTS, view, after, |_, row| Some(Ok(show(row.value, row.stamp.modified_rev)))))
}

pub(crate) fn methods(clients: &Arc<Clients>) -> Vec<Method> {
    let (group, path, clients) = ("providerAccounts", "/provider-accounts/{name}", clients.clone());
    let apply = move |cx: &MethodContext, tx: &mut Tx, spec| apply(&clients, cx, tx, spec);
    let all = [
        Method::mutation(group, "apply", MANAGE, apply)
            .summary("Create or update a provider account.")
            .rest(Verb::Put, path),
        api::LIST_ACCOUNTS
            .listing(READ, list)
            .summary("List provider accounts.")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get)
            .summary("Get a provider account.")
            .rest(Verb::Get, path),
        Method::query(group, "offers", READ, offers)
            .summary("List what an account can rent.")
            .rest(Verb::Get, "/provider-accounts/{name}/offers"),
        Method::mutation(group, "check", MANAGE, check)
            .summary("Try an account's credentials again, and sweep it now.")
            .rest(Verb::Post, "/provider-accounts/{name}/check"),
        Method::mutation(group, "remove", MANAGE, remove)
            .summary("Delete a provider account that no pool uses.")
            .rest(Verb::Delete, path),
    ];
    all.map(|method| method.on(on_cluster("provider"))).into()
}
