//! A tenant's weight, by which the placer divides its share of a pool.

use palisade_contract::{Problems, Result};
use palisade_state::View;

use crate::records::TENANTS;

pub(crate) const DEFAULT: u32 = 1;
pub(crate) const MAX: u32 = 1000;

/// The weight of a tenant. Work without a tenant has the default.
///
/// # Errors
/// A record cannot be read.
pub fn weight(view: &View, tenant: &str) -> Result<u32> {
    Ok(TENANTS.get(view, &tenant.to_owned())?.and_then(|row| row.value.weight).unwrap_or(DEFAULT))
}

pub(crate) fn check(weight: Option<u32>, at: &str, problems: &mut Problems) {
    if weight.is_some_and(|weight| !(1..=MAX).contains(&weight)) {
        problems.add(format!("{at}/weight"), format!("must be 1 to {MAX}"));
    }
}

/// What to store in place of `stored`, if a call asks for `wanted`.
pub(crate) fn changed(stored: Option<u32>, wanted: Option<u32>) -> Option<u32> {
    wanted.or(stored).filter(|weight| *weight != DEFAULT)
}
