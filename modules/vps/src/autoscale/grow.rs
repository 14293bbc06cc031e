//! Rents the cheapest flavor that fits each pending instance, after counting the machines that are on their way.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result};
use palisade_provider::Offer;
use palisade_state::Tx;

use super::Scene;
use crate::{
    cost::{self, Spending},
    fleet::{Fleet, Need, Size},
    machine,
    records::{self, MachineRow},
    spec::Flavor,
};

/// How long the placer gets to use a new or empty node.
const GRACE_MS: u64 = 30_000;
/// Machines that one decision rents.
const BATCH: usize = 50;

/// A machine that is on its way, and the capacity that pending instances leave on it.
struct Arriving {
    flavor: String,
    room: Size,
}

impl Arriving {
    /// Takes up to `count` of the instances, and returns how many.
    fn take(&mut self, need: &Need, count: u64) -> u64 {
        let times = |room: u64, each: u64| room.checked_div(each).unwrap_or(u64::MAX);
        let taken = count
            .min(need.fits.get(&self.flavor).copied().unwrap_or(0))
            .min(times(self.room.cpu_milli, need.size.cpu_milli))
            .min(times(self.room.memory_bytes, need.size.memory_bytes));
        self.room.cpu_milli -= taken * need.size.cpu_milli;
        self.room.memory_bytes -= taken * need.size.memory_bytes;
        taken
    }
}

struct Shopper<'a> {
    cx: &'a Context,
    /// The flavors and their offers, cheapest first.
    choices: Vec<(Flavor, Offer)>,
    spending: Spending,
    rented: usize,
}

impl Shopper<'_> {
    /// Rents a machine for a need, or any machine, or says why it cannot.
    fn rent(
        &mut self,
        tx: &mut Tx,
        scene: &mut Scene,
        need: Option<&Need>,
    ) -> Result<Result<Arriving, String>> {
        let mut obstacles = vec![];
        for (flavor, offer) in &self.choices {
            let allowed = match scene.pool.paused.iter().find(|paused| paused.0 == flavor.name) {
                _ if need.is_some_and(|need| !need.fits.contains_key(&flavor.name)) => continue,
                Some((.., why)) => Err(format!("flavor {} is paused after {why}", flavor.name)),
                None if !offer.available => Err(format!("offer {} is sold out", offer.id)),
                None => self.spending.add(&scene.pool.spec, offer),
            };
            if let Err(obstacle) = allowed {
                obstacles.push(obstacle);
                continue;
            }
            let new = machine::new(self.cx, tx.view(), &scene.pool.spec, flavor, offer);
            let mut row = MachineRow { autoscaled: true, ..new };
            machine::insert(self.cx, tx, &mut row)?;
            let price = cost::monthly_text(Some(offer));
            let why = need.map_or("to reach the minimum".to_owned(), |need| {
                format!("for pending instances ({})", need.count)
            });
            scene.actions.push(format!("renting {} ({}, {price}) {why}", row.name, flavor.name));
            scene.machines.push(row);
            self.rented += 1;
            return Ok(Ok(Arriving { flavor: flavor.name.clone(), room: Size::of(offer) }));
        }
        obstacles.dedup();
        obstacles.truncate(3);
        let none = "no flavor with a listed offer could run the pending instances";
        Ok(Err(if obstacles.is_empty() { none.to_owned() } else { obstacles.join("; ") }))
    }
}

/// Leaves out the needs that stay pending beside an empty node of a flavor that should suit them.
fn drop_futile(scene: &mut Scene, needs: &mut Vec<Need>) {
    let is_unused = |row: &&MachineRow| {
        let is_old = |(name, since_ms): &(String, u64)| {
            *name == row.name && scene.now_ms >= since_ms + GRACE_MS
        };
        scene.node_of(row).is_some_and(|node| node.instances == 0)
            && scene.pool.underused.iter().any(is_old)
    };
    let unused: Vec<&MachineRow> = scene.active().filter(is_unused).collect();
    let is_futile = |need: &&Need| {
        scene.pool.futile.contains(&need.group)
            || unused.iter().any(|row| need.fits.contains_key(&row.flavor.name))
    };
    let futile: BTreeSet<String> =
        needs.iter().filter(is_futile).map(|need| need.group.clone()).collect();
    needs.retain(|need| !futile.contains(&need.group));
    scene.pool.futile = futile.into_iter().take(1000).collect();
}

/// Returns whether instances wait for machines that are on their way.
pub(crate) fn grow(cx: &Context, tx: &mut Tx, scene: &mut Scene) -> Result<bool> {
    let spec = scene.pool.spec.clone();
    let offers = records::account(tx, &spec.account)?.offers;
    let with_offer = |flavor: &Flavor| {
        Some((flavor.clone(), offers.iter().find(|o| o.id == flavor.offer)?.clone()))
    };
    let mut choices: Vec<(Flavor, Offer)> = spec.flavors.iter().filter_map(with_offer).collect();
    let price = |choice: &(Flavor, Offer)| choice.1.price_per_hour.unwrap_or(f64::MAX);
    choices.sort_by(|a, b| price(a).total_cmp(&price(b)));
    let mut needs = cx.service::<dyn Fleet>()?.pending(cx, tx.view(), &spec, &choices)?;
    drop_futile(scene, &mut needs);
    needs.sort_by_key(|need| std::cmp::Reverse(need.size));

    // A node that has just joined counts until the placer has used it, and an empty one until it proves useless.
    let arrival = |row: &MachineRow| {
        let node = scene.node_of(row);
        let is_new = row.node.is_none() || scene.now_ms < row.joined_ms + GRACE_MS;
        let room = Size::of(&row.offer).minus(node.map(|node| node.used).unwrap_or_default());
        let is_empty = node.is_some_and(|node| node.is_open && node.instances == 0);
        (is_new || is_empty).then(|| Arriving { flavor: row.flavor.name.clone(), room })
    };
    let mut arriving: Vec<Arriving> = scene.active().filter_map(arrival).collect();
    let spending = Spending::of(tx.view(), &spec.name, &scene.machines)?;
    let mut shopper = Shopper { cx, choices, spending, rented: 0 };
    let (mut blocked, mut is_short) = (None, false);
    for need in &needs {
        let mut left =
            arriving.iter_mut().fold(need.count, |left, one| left - one.take(need, left));
        while left > 0 && shopper.rented < BATCH {
            match shopper.rent(tx, scene, Some(need))? {
                Ok(mut new) => {
                    left -= new.take(need, left).max(1);
                    arriving.push(new);
                }
                Err(obstacle) => {
                    blocked.get_or_insert(obstacle);
                    break;
                }
            }
        }
        is_short |= left < need.count;
    }
    while scene.active().count() < spec.min as usize && shopper.rented < BATCH {
        if let Err(obstacle) = shopper.rent(tx, scene, None)? {
            blocked.get_or_insert(obstacle);
            break;
        }
    }
    let futile =
        "some instances stayed pending beside an empty node, so more nodes would not help them";
    let futile = (!scene.pool.futile.is_empty()).then(|| futile.to_owned());
    scene.pool.blocked = blocked.or(futile).unwrap_or_default();
    Ok(is_short)
}
