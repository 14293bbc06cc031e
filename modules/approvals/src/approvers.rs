//! Decides which approvers are distinct, and which approvals count.
//!
//! Two principals count as one if they are the same, or if one created the other, created one of its tokens or chose
//! one of its keys, directly or indirectly. The reason is that a creator can act as the principal that it created. All
//! of a principal's tokens are that principal. Principals with the same creator count as separate approvers. A
//! relationship that existed at the time of a request or approval holds until the batch ends, even if it is later
//! removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palisade_contract::{
    Code, Resource, Result,
    ports::{Access, TOO_MANY_MAKERS},
};
use palisade_state::{Tx, View};

use crate::{
    APPROVE,
    records::{Approval, BATCHES, BatchRow},
};

/// A principal and its creators, both now and at the time of its request or approval.
pub(crate) struct Hand {
    name: String,
    makers: BTreeSet<String>,
}

impl Hand {
    /// The principal with its current creators.
    pub fn now(access: &dyn Access, tx: &mut Tx, name: &str) -> Result<Self> {
        Self::since(access, tx, name, &BTreeSet::new())
    }

    /// The principal with its current creators and those in `then`, which count even if they have since been removed.
    pub fn since(
        access: &dyn Access,
        tx: &mut Tx,
        name: &str,
        then: &BTreeSet<String>,
    ) -> Result<Self> {
        let mut makers = access.makers(tx, name)?;
        makers.extend(then.iter().cloned());
        Ok(Self { name: name.to_owned(), makers })
    }

    /// The creator of a batch.
    pub fn creator(access: &dyn Access, tx: &mut Tx, row: &BatchRow) -> Result<Self> {
        Self::since(access, tx, &row.created_by, &row.makers)
    }

    /// Why it is not distinct from `other`. `None` if it is.
    pub fn same(&self, other: &Self) -> Option<String> {
        if self.name == other.name {
            return Some(format!("{} is the same identity", self.name));
        }
        for (one, other) in [(self, other), (other, self)] {
            if one.makers.contains(&other.name) {
                return Some(format!(
                    "{} created {}, or one of its tokens or keys",
                    other.name, one.name
                ));
            }
            if one.makers.contains(TOO_MANY_MAKERS) {
                return Some(format!(
                    "{} has too many creators to prove that it is distinct",
                    one.name
                ));
            }
        }
        None
    }
}

/// The names of the principals that may approve a tenant's batches.
pub(crate) fn able(access: &dyn Access, view: &View, tenant: &str) -> Result<Vec<String>> {
    access.able(view, APPROVE, &Resource::of_tenant("approval", "", tenant))
}

/// The resource against which an approval is authorized.
pub(crate) fn resource(row: &BatchRow) -> Resource {
    Resource::of_tenant("approval", &row.id, &row.tenant)
}

/// The revision at which a batch was created, or the newest if that is happening now.
fn created_rev(view: &View, row: &BatchRow) -> u64 {
    let stored = view.row(BATCHES.name(), row.id.as_bytes());
    stored.map_or(view.revision(), |stored| stored.stamp().created_rev)
}

/// Whether the principal that has this name now is the one that requested a batch.
pub(crate) fn is_requester(
    access: &dyn Access,
    tx: &mut Tx,
    row: &BatchRow,
    name: &str,
) -> Result<bool> {
    let revision = created_rev(tx.view(), row);
    Ok(name == row.created_by && !access.is_newer_than(tx, name, revision)?)
}

/// Whether another principal has taken the name of an approver.
pub(crate) fn is_replaced(
    access: &dyn Access,
    tx: &mut Tx,
    row: &BatchRow,
    approval: &Approval,
) -> Result<bool> {
    let revision = approval.revision.unwrap_or_else(|| created_rev(tx.view(), row));
    access.is_newer_than(tx, &approval.principal, revision)
}

/// For each approval of a batch, in order, why it does not count now. `None` if it counts. `QUO-1`
pub(crate) fn counted(
    access: &dyn Access,
    tx: &mut Tx,
    row: &BatchRow,
) -> Result<Vec<Option<String>>> {
    let creator = Hand::creator(access, tx, row)?;
    let (mut all, mut counting): (Vec<Option<String>>, Vec<Hand>) = (vec![], vec![]);
    for approval in &row.approvals {
        let hand = Hand::since(access, tx, &approval.principal, &approval.makers)?;
        let why = if approval.digest != row.digest {
            Some("the batch has changed since this approval".to_owned())
        } else if is_replaced(access, tx, row, approval)? {
            Some(format!("{} was removed and created again", approval.principal))
        } else if let Some(why) =
            [&creator].into_iter().chain(&counting).find_map(|other| hand.same(other))
        {
            Some(why)
        } else {
            may_not(access, tx, row, &hand.name)?
        };
        if why.is_none() {
            counting.push(hand);
        }
        all.push(why);
    }
    Ok(all)
}

/// Why a principal may not approve a batch now. `None` if it may.
fn may_not(access: &dyn Access, tx: &mut Tx, row: &BatchRow, who: &str) -> Result<Option<String>> {
    let may = access
        .standing(tx, who)
        .and_then(|who| access.authorize(tx.view(), &who, APPROVE, &resource(row)));
    match may {
        Ok(()) => Ok(None),
        Err(why) if matches!(why.code, Code::Unauthenticated | Code::AccessDenied) => {
            Ok(Some(why.detail))
        }
        Err(error) => Err(error),
    }
}

/// The largest number of distinct operators who could approve a request by `creator`.
pub(crate) fn reachable(
    access: &dyn Access,
    tx: &mut Tx,
    able: &[String],
    creator: Option<&Hand>,
) -> Result<usize> {
    let mut hands = vec![];
    for name in able {
        let hand = Hand::now(access, tx, name)?;
        if creator.is_none_or(|creator| hand.same(creator).is_none()) {
            hands.push(hand);
        }
    }
    Ok(most_distinct(&hands))
}

/// The size of the largest set of mutually distinct principals.
///
/// The transitive "created" relation is a partial order once principals that created each other are merged. By
/// Dilworth's theorem, the answer is the number of principals minus the size of a maximum matching between principals
/// and their creators. A greedy choice could find fewer when a chosen principal has several creators, and the result
/// decides how many must approve.
fn most_distinct(hands: &[Hand]) -> usize {
    let known = |hand: &&Hand| !hand.makers.contains(TOO_MANY_MAKERS);
    let all: BTreeMap<&str, &Hand> =
        hands.iter().filter(known).map(|hand| (&*hand.name, hand)).collect();
    let is_of_one = |hand: &Hand, other: &str| {
        all.get(other).is_some_and(|other| other.makers.contains(&hand.name))
    };
    // Among principals that created each other, the first represents all.
    let stands =
        |hand: &Hand| !hand.makers.iter().any(|maker| *maker < hand.name && is_of_one(hand, maker));
    let standing: BTreeMap<&str, &Hand> =
        all.iter().filter(|(_, hand)| stands(hand)).map(|(name, hand)| (*name, *hand)).collect();
    let makers = |hand: &Hand| {
        let found = hand.makers.iter().filter_map(|maker| standing.get_key_value(&**maker));
        found.map(|(maker, _)| *maker).collect()
    };
    let made = standing.iter().map(|(name, hand)| (*name, makers(hand))).collect();
    // A principal whose creators are unknown is distinct from no one.
    standing.len().saturating_sub(matched(&made)).max(usize::from(!hands.is_empty()))
}

/// The size of a maximum matching between principals and their creators, found by a breadth-first search for an
/// augmenting path from each principal.
fn matched(made: &BTreeMap<&str, Vec<&str>>) -> usize {
    let (mut of_made, mut of_maker) = (BTreeMap::new(), BTreeMap::new());
    for root in made.keys() {
        let (mut from, mut next) = (BTreeMap::new(), VecDeque::from([*root]));
        let mut free = None;
        while let (None, Some(one)) = (free, next.pop_front()) {
            for maker in made.get(one).into_iter().flatten() {
                if from.contains_key(maker) {
                    continue;
                }
                from.insert(*maker, one);
                match of_maker.get(maker) {
                    Some(other) => next.push_back(*other),
                    None => free = Some(*maker),
                }
            }
        }
        while let Some((maker, one)) = free.and_then(|maker| from.get_key_value(maker)) {
            of_maker.insert(*maker, *one);
            free = of_made.insert(*one, *maker);
        }
    }
    of_maker.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hand(name: &str, makers: &[&str]) -> Hand {
        let makers = makers.iter().copied().map(str::to_owned).collect();
        Hand { name: name.to_owned(), makers }
    }

    #[test]
    fn as_many_are_found_as_can_be_distinct() {
        let of_both = hand("c", &["a", "b", "init"]);
        let (a, b) = (hand("a", &["init"]), hand("b", &["init"]));
        assert_eq!(most_distinct(&[of_both, a, b]), 2, "not the one whom both made");
        let each_other = [hand("a", &["b", "c"]), hand("b", &["a", "c"]), hand("c", &["a", "b"])];
        assert_eq!(most_distinct(&each_other), 1);
        let lost = || hand("x", &[TOO_MANY_MAKERS]);
        assert_eq!(most_distinct(&[lost(), hand("a", &[]), hand("b", &[])]), 2);
        assert_eq!(most_distinct(&[lost()]), 1);
        assert_eq!(most_distinct(&[]), 0);
    }

    /// Finds the largest set by brute force.
    fn tried(hands: &[Hand]) -> usize {
        let is_set = |set: usize| {
            let chosen: Vec<&Hand> = hands
                .iter()
                .enumerate()
                .filter(|(at, _)| set >> at & 1 == 1)
                .map(|(_, h)| h)
                .collect();
            chosen
                .iter()
                .enumerate()
                .all(|(at, one)| chosen.iter().skip(at + 1).all(|other| one.same(other).is_none()))
        };
        let sets = (0..1_usize << hands.len()).filter(|set| is_set(*set));
        sets.map(|set| set.count_ones() as usize).max().unwrap_or(0)
    }

    #[test]
    fn it_is_the_number_that_trying_all_sets_finds() {
        let mut dice = 1_u64;
        let mut rolled = |n: u64| {
            dice = dice
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (dice >> 33) % n
        };
        for _ in 0..300 {
            let (count, dense) = (2 + rolled(7) as usize, 2 + rolled(6));
            let mut made = vec![vec![false; count]; count];
            for (one, other) in (0..count).flat_map(|one| (0..count).map(move |other| (one, other)))
            {
                made[one][other] = rolled(dense + 2) == 0;
            }
            for (by, one, other) in (0..count).flat_map(|by| {
                (0..count).flat_map(move |one| (0..count).map(move |other| (by, one, other)))
            }) {
                made[one][other] |= made[one][by] && made[by][other];
            }
            let name = |one: usize| format!("p{one}");
            let makers = |one: usize| {
                (0..count).filter(|other| *other != one && made[one][*other]).map(name).collect()
            };
            let hands: Vec<Hand> =
                (0..count).map(|one| Hand { name: name(one), makers: makers(one) }).collect();
            assert_eq!(most_distinct(&hands), tried(&hands), "{made:?}");
        }
    }
}
