//! Eru's deploy strategies: each divides a number of instances among nodes.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use crate::resources::Fit;

/// A node that has capacity. Ties go to the one that comes first.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Room {
    /// How many copies of the group it has.
    pub count: u64,
    /// How many more fit, and how full it is.
    pub fit: Fit,
}

/// Why a strategy has no plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortfall {
    /// The nodes have too little capacity.
    #[error("the nodes have too little capacity")]
    Capacity,
    /// Too few nodes can take their share.
    #[error("too few nodes can take their share of the instances")]
    Nodes,
    /// Every node has as many copies as it may.
    #[error("every node has reached the limit")]
    Limit,
}

/// Positions of rooms with their numbers of new instances, in the order in which they are used.
pub type Division = Result<Vec<(usize, u64)>, Shortfall>;

fn has_room(rooms: &[Room], need: u64) -> Result<(), Shortfall> {
    let total = rooms.iter().fold(0_u64, |sum, room| sum.saturating_add(room.fit.capacity));
    if total < need { Err(Shortfall::Capacity) } else { Ok(()) }
}

fn sorted<K: Ord>(rooms: &[Room], key: impl Fn(&Room) -> K) -> Vec<usize> {
    let mut order: Vec<usize> = (0..rooms.len()).collect();
    order.sort_by_key(|at| key(&rooms[*at]));
    order
}

/// The bits of a number that is not negative sort as it does.
fn sortable(number: f64) -> u64 {
    if number > 0.0 { number.to_bits() } else { 0 }
}

/// Gives each instance to the node with the least key. `key` gets how many the node has taken.
fn one_by_one<K: Ord>(
    rooms: &[Room],
    need: u64,
    key: impl Fn(&Room, u64) -> Option<K>,
) -> Division {
    has_room(rooms, need)?;
    let entry = |at: usize, taken: u64| {
        let key = key(&rooms[at], taken).filter(|_| taken < rooms[at].fit.capacity)?;
        Some(Reverse((key, at)))
    };
    let mut heap: BinaryHeap<_> = (0..rooms.len()).filter_map(|at| entry(at, 0)).collect();
    let (mut taken, mut division) = (BTreeMap::<usize, u64>::new(), Vec::new());
    for _ in 0..need {
        let Reverse((_, at)) = heap.pop().ok_or(Shortfall::Limit)?;
        let count = taken.entry(at).or_default();
        *count += 1;
        heap.extend(entry(at, *count));
        division.push((at, 1));
    }
    Ok(division)
}

/// Fewest copies first, then most free capacity. No node ends with more than `limit` copies, unless that is 0.
///
/// # Errors
/// Not all instances fit.
pub fn even(rooms: &[Room], need: u64, limit: u64) -> Division {
    one_by_one(rooms, need, |room, taken| {
        let count = room.count + taken;
        (limit == 0 || count < limit).then(|| (count, Reverse(room.fit.capacity - taken)))
    })
}

/// Lowest usage after the placement first.
///
/// # Errors
/// Not all instances fit.
pub fn global(rooms: &[Room], need: u64) -> Division {
    one_by_one(rooms, need, |room, taken| {
        Some(sortable(room.fit.usage + room.fit.rate * (taken + 1) as f64))
    })
}

/// Least free capacity first, each node until it is full.
///
/// # Errors
/// Not all instances fit.
pub fn drained(rooms: &[Room], mut need: u64) -> Division {
    has_room(rooms, need)?;
    let order = sorted(rooms, |room| (room.fit.capacity, Reverse(sortable(room.fit.usage))));
    let take = |at: usize| {
        let count = rooms[at].fit.capacity.min(need);
        need -= count;
        (count > 0).then_some((at, count))
    };
    Ok(order.into_iter().filter_map(take).collect())
}

/// Brings `nodes` nodes (0: all) to `target` copies, those with the most copies first. Nothing to do is a success.
///
/// # Errors
/// Too few nodes can reach the target.
pub fn fill(rooms: &[Room], target: u64, nodes: usize) -> Division {
    let nodes = if nodes == 0 { rooms.len() } else { nodes };
    let mut order = sorted(rooms, |room| Reverse((room.count, room.fit.capacity)));
    order.retain(|at| rooms[*at].count.saturating_add(rooms[*at].fit.capacity) >= target);
    let chosen = order.get(..nodes).ok_or(Shortfall::Nodes)?.iter();
    let shares = chosen.map(|at| (*at, target.saturating_sub(rooms[*at].count)));
    Ok(shares.filter(|(_, count)| *count > 0).collect())
}

/// Adds `need` copies to each of the `nodes` nodes (0: all) with the most free capacity.
///
/// # Errors
/// No node, or too few, can take so many.
pub fn each(rooms: &[Room], need: u64, nodes: usize) -> Division {
    let nodes = if nodes == 0 { rooms.len() } else { nodes };
    let mut order = sorted(rooms, |room| Reverse(room.fit.capacity));
    order.retain(|at| rooms[*at].fit.capacity >= need);
    if order.is_empty() && nodes <= rooms.len() {
        return Err(Shortfall::Capacity);
    }
    Ok(order.get(..nodes).ok_or(Shortfall::Nodes)?.iter().map(|at| (*at, need)).collect())
}
