//! Prices, usage windows and a pool's limits.

use palisade_contract::{Error, Result};
use palisade_provider::Offer;
use palisade_state::{Tx, View};

use crate::{
    records::{MachineRow, USAGE, Window},
    spec::PoolSpec,
};

/// The hours of the longest month.
pub(crate) const MONTH_HOURS: f64 = 744.0;

/// Hours between two times. Providers bill each one that has begun.
pub(crate) fn hours(from_ms: u64, to_ms: u64) -> f64 {
    to_ms.saturating_sub(from_ms).div_ceil(3_600_000) as f64
}

pub(crate) fn monthly_text(offer: Option<&Offer>) -> String {
    match offer.and_then(|offer| Some((offer.price_per_hour?, &offer.currency))) {
        Some((price, currency)) => format!("{:.2} {currency} a month", price * MONTH_HOURS),
        None => "price unknown".to_owned(),
    }
}

/// Opens or closes a machine's usage window.
pub(crate) fn record_usage(tx: &mut Tx, row: &MachineRow, is_rented: bool) -> Result<()> {
    let wall_ms = tx.view().clock().wall_ms;
    let window = match tx.get(&USAGE, &row.key)? {
        Some(window) if window.end_wall_ms.is_none() == is_rented => return Ok(()),
        Some(window) => Window { end_wall_ms: (!is_rented).then_some(wall_ms), ..window },
        None if !is_rented => return Ok(()),
        None => Window {
            machine: row.name.clone(),
            tenant: row.tenant.clone(),
            pool: row.pool.clone(),
            offer: row.offer.clone(),
            start_wall_ms: wall_ms,
            end_wall_ms: None,
        },
    };
    Ok(tx.put(&USAGE, &row.key, &window)?)
}

/// The time for which one machine was rented.
#[derive(Clone, Debug, Default)]
pub struct Rental {
    /// Its tenant; empty for the cluster.
    pub tenant: String,
    /// Wall-clock milliseconds.
    pub from_ms: u64,
    /// The same; now, if it is still rented.
    pub to_ms: u64,
    /// The price of an hour and its currency, if they are known.
    pub price: Option<(f64, String)>,
}

/// The rentals of the last 400 days.
///
/// # Errors
/// A record cannot be read.
pub fn rentals(view: &View) -> Result<Vec<Rental>> {
    let rental = |Window { tenant, offer, start_wall_ms, end_wall_ms, .. }| Rental {
        tenant,
        from_ms: start_wall_ms,
        to_ms: end_wall_ms.unwrap_or(view.clock().wall_ms),
        price: offer.price_per_hour.map(|price| (price, offer.currency)),
    };
    Ok(USAGE.all(view)?.into_iter().map(|(_, row)| rental(row.value)).collect())
}

/// The first and last moment of the calendar month, in UTC.
fn month(wall_ms: u64) -> Result<(u64, u64), jiff::Error> {
    let now = jiff::Timestamp::from_millisecond(i64::try_from(wall_ms).unwrap_or(0))?;
    let start = now.to_zoned(jiff::tz::TimeZone::UTC).first_of_month()?.start_of_day()?;
    let start_ms = start.timestamp().as_millisecond().unsigned_abs();
    Ok((start_ms, start_ms + u64::from(start.days_in_month().unsigned_abs()) * 86_400_000))
}

/// What a pool has rented.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spending {
    pub machines: u32,
    /// What its machines cost in a whole month.
    pub monthly: f64,
    /// What this month costs if they stay, including machines that are gone.
    pub this_month: f64,
    pub hours_left: f64,
}

impl Spending {
    pub(crate) fn of(view: &View, pool: &str, machines: &[MachineRow]) -> Result<Self> {
        let wall_ms = view.clock().wall_ms;
        let (start, end) = month(wall_ms).map_err(Error::internal)?;
        let count = u32::try_from(machines.len()).unwrap_or(u32::MAX);
        let mut spending =
            Self { machines: count, hours_left: hours(wall_ms, end), ..Self::default() };
        for row in machines.iter().filter(|row| !row.lost) {
            let price = row.offer.price_per_hour.unwrap_or(0.0);
            spending.monthly += price * MONTH_HOURS;
            spending.this_month += price * hours(row.created_wall_ms.min(wall_ms).max(start), end);
        }
        for (_, window) in USAGE.by_index(view, "pool", pool)? {
            let Window { offer, start_wall_ms, end_wall_ms, .. } = window.value;
            let used = end_wall_ms
                .filter(|end| *end >= start)
                .map(|end| hours(start_wall_ms.max(start), end).max(1.0));
            spending.this_month += offer.price_per_hour.unwrap_or(0.0) * used.unwrap_or(0.0);
        }
        Ok(spending)
    }

    /// `VPS-3`: counts one more machine, or says which limit forbids it.
    pub(crate) fn add(&mut self, pool: &PoolSpec, offer: &Offer) -> Result<(), String> {
        if self.machines >= pool.max {
            return Err(format!("the pool has its maximum of {} machines", pool.max));
        }
        let price = offer.price_per_hour.unwrap_or(0.0);
        let monthly = self.monthly + price * MONTH_HOURS;
        let this_month = self.this_month + price * self.hours_left;
        let (cost, Offer { id, currency, .. }) = (monthly.max(this_month), offer);
        match pool.monthly_ceiling {
            Some(_) if offer.price_per_hour.is_none() => {
                return Err(format!(
                    "offer {id} has no price, so the monthly ceiling cannot be kept"
                ));
            }
            Some(ceiling) if cost > ceiling + 1e-9 => {
                return Err(format!(
                    "another {id} would bring a month to {cost:.2} {currency}, above the ceiling of {ceiling:.2}"
                ));
            }
            _ => {}
        }
        (self.machines, self.monthly, self.this_month) = (self.machines + 1, monthly, this_month);
        Ok(())
    }
}
