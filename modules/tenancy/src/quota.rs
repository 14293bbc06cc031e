//! Usage accounting and quota enforcement.
//!
//! # Invariants
//! - `TEN-4` A tenant's usage is the sum of its charges. Both are written in one transaction.
//! - `TEN-5` A requested charge never raises usage above a quota. It reads the quotas and the usage, and writes the
//!   usage. So the state machine applies one of two concurrent charges, and the other is retried against the new usage.

use palisade_contract::{
    Code, Error, Result,
    tenants::{Amounts, Charging},
};
use palisade_state::{Tx, View};
use palisade_values::{cpus::exact as cpus, size::exact as bytes};

use crate::{
    SWEEP_KIND,
    records::{CHARGES, ChargeRow, Quotas, State, TENANTS, USAGE, UsageRow, charge_key},
};

/// The largest single charge of one kind, so that sums cannot overflow.
const CHARGE_MAX: u64 = 1 << 56;

/// The largest usage of one kind, regardless of the quota.
const USED_MAX: u64 = 1 << 62;

/// A kind of quota.
pub(crate) struct Kind {
    /// Its name over REST, and the flag of the command line.
    pub name: &'static str,
    /// Selects this kind's field of [`Amounts`].
    pub of: fn(&mut Amounts) -> &mut u64,
    /// Selects this kind's quota.
    pub allowed: fn(&Quotas) -> Option<u64>,
    /// Formats an amount for display.
    pub shown: fn(u64) -> String,
}

pub(crate) const KINDS: [Kind; 4] = [
    Kind {
        name: "workloads",
        of: |amounts| &mut amounts.workloads,
        allowed: |quotas| quotas.workloads,
        shown: |count| count.to_string(),
    },
    Kind {
        name: "instances",
        of: |amounts| &mut amounts.instances,
        allowed: |quotas| quotas.instances,
        shown: |count| count.to_string(),
    },
    Kind {
        name: "cpu",
        of: |amounts| &mut amounts.cpu_milli,
        allowed: |q| q.cpu_milli,
        shown: cpus,
    },
    Kind {
        name: "memory",
        of: |amounts| &mut amounts.memory_bytes,
        allowed: |quotas| quotas.memory_bytes,
        shown: bytes,
    },
];

impl Kind {
    fn amount(&self, amounts: Amounts) -> u64 {
        let mut amounts = amounts;
        *(self.of)(&mut amounts)
    }
}

fn each(amounts: Amounts, with: Amounts, of: fn(u64, u64) -> u64) -> Amounts {
    let mut result = amounts;
    for kind in &KINDS {
        *(kind.of)(&mut result) = of(kind.amount(amounts), kind.amount(with));
    }
    result
}

/// Adds two amounts, kind by kind.
pub(crate) fn plus(a: Amounts, b: Amounts) -> Amounts {
    each(a, b, u64::saturating_add)
}

fn minus(a: Amounts, b: Amounts) -> Amounts {
    each(a, b, u64::saturating_sub)
}

/// The sum of a tenant's charges in a view.
pub(crate) fn sum(view: &View, tenant: &str) -> Result<Amounts> {
    let charges = CHARGES.with_prefix(view, charge_key(tenant, "").as_bytes())?;
    Ok(charges.into_iter().fold(Amounts::default(), |sum, (_, row)| plus(sum, row.value.amounts)))
}

/// A tenant's stored usage.
pub(crate) fn used(view: &View, tenant: &str) -> Result<Amounts> {
    let row = USAGE.get(view, &tenant.to_owned())?;
    Ok(row.map(|row| row.value.used).unwrap_or_default())
}

/// As [`used`], and adds the row to the transaction's read set.
pub(crate) fn used_in(tx: &mut Tx, tenant: &str) -> Result<Amounts> {
    Ok(tx.get(&USAGE, &tenant.to_owned())?.unwrap_or_default().used)
}

/// See [`palisade_contract::tenants::Tenants::charge`].
pub(crate) fn charge(
    tx: &mut Tx,
    tenant: &str,
    subject: &str,
    amounts: Amounts,
    how: Charging,
) -> Result<()> {
    let most = Amounts {
        workloads: CHARGE_MAX,
        instances: CHARGE_MAX,
        cpu_milli: CHARGE_MAX,
        memory_bytes: CHARGE_MAX,
    };
    let asked = each(amounts, most, u64::min);
    let (tenant, key) = (tenant.to_owned(), charge_key(tenant, subject));
    let before = tx.get(&CHARGES, &key)?.unwrap_or_default().amounts;
    if before == asked {
        return Ok(());
    }
    debug_assert_eq!(sum(tx.view(), &tenant)?, self::used(tx.view(), &tenant)?, "TEN-4");
    let row = tx.get(&TENANTS, &tenant)?;
    let used = used_in(tx, &tenant)?;
    let after = plus(minus(used, before), asked);
    if how == Charging::Asked {
        let quotas = row.as_ref().map(|row| row.quotas).unwrap_or_default();
        check(&tenant, &quotas, used, after)?;
    }
    if asked == Amounts::default() {
        tx.delete(&CHARGES, &key)?;
        if row.is_some_and(|row| row.state == State::Deleting) {
            // The teardown may be waiting for this charge to be released.
            tx.enqueue(SWEEP_KIND, &tenant)?;
        }
    } else {
        tx.put(&CHARGES, &key, &ChargeRow { amounts: asked })?;
    }
    Ok(tx.put(&USAGE, &tenant, &UsageRow { used: after })?)
}

/// `TEN-5`: only an increase can be refused, so that a tenant over a lowered quota can shrink.
fn check(tenant: &str, quotas: &Quotas, used: Amounts, after: Amounts) -> Result<()> {
    let (mut broken, mut flags) = (vec![], vec![]);
    for kind in &KINDS {
        let (used, after) = (kind.amount(used), kind.amount(after));
        let allowed = (kind.allowed)(quotas).unwrap_or(USED_MAX).min(USED_MAX);
        if after <= used || after <= allowed {
            continue;
        }
        let [more, used, allowed] = [after - used, used, allowed].map(kind.shown);
        broken
            .push(format!("{}: {used} used, {more} more requested, {allowed} allowed", kind.name));
        flags.push(format!("--{} {}", kind.name, flag(&(kind.shown)(after))));
    }
    if broken.is_empty() {
        return Ok(());
    }
    let quota = if broken.len() == 1 { "a quota" } else { "quotas" };
    Err(Error::new(
        Code::QuotaExceeded,
        format!("this exceeds {quota} of tenant {tenant}: {}", broken.join("; ")),
    )
    .hint(format!(
        "request less, scale down or remove another of the tenant's workloads, or ask a \
         cluster-admin to raise the quota with `palisade tenant set-quota {tenant} {}`",
        flags.join(" ")
    )))
}

/// Formats an amount as a command-line argument.
fn flag(shown: &str) -> String {
    shown.replace(' ', "")
}
