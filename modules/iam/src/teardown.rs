//! This module's records in a tenant, for the migration that creates tenants and for tenant deletion.

use std::collections::BTreeSet;

use palisade_contract::{
    Result, Sweep,
    tenants::{rows_of, sweep},
};
use palisade_state::{Tx, View};

use crate::records::{API_TOKENS, PRINCIPALS, ROLE_BINDINGS, TOKEN_USES};

type Step = fn(&mut Tx, &str) -> Result<Sweep>;

/// One step for each table with tenant records. Add a step for each new table; a test in the root package checks that a
/// deleted tenant leaves nothing behind.
const STEPS: [Step; 5] = [
    tokens,
    |tx, tenant| sweep(tx, &crate::signin_scope::HOMES, |row| row.tenant == tenant),
    |tx, tenant| sweep(tx, &crate::sessions::GRANTS, |row| row.tenant == tenant),
    |tx, tenant| sweep(tx, &ROLE_BINDINGS, |row| row.tenant == tenant),
    |tx, tenant| sweep(tx, &PRINCIPALS, |row| row.tenant == tenant),
];

fn tokens(tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let (ids, left) = rows_of(tx.view(), &API_TOKENS, |row| row.tenant == tenant)?;
    for id in &ids {
        tx.delete(&API_TOKENS, id)?;
        tx.delete(&TOKEN_USES, id)?;
    }
    Ok(left)
}

/// Removes a deleted tenant's records. Cluster principals lose their roles in it, but are kept.
pub(crate) fn removed(tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    STEPS.iter().try_fold(Sweep::Done, |left, step| Ok(left.and(step(tx, tenant)?)))
}

/// The tenants that any token, binding or principal refers to.
pub(crate) fn in_use(view: &View) -> Result<BTreeSet<String>> {
    let tokens = API_TOKENS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
    let bound = ROLE_BINDINGS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
    let people = PRINCIPALS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
    Ok(tokens.chain(bound).chain(people).filter(|tenant| !tenant.is_empty()).collect())
}
