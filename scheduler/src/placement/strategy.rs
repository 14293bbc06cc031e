//! Stage 3: which of the nodes that fit.

use palisade_contract::input::nearest;

use super::types::{Amount, Ask, Machine};

/// How to choose among nodes that fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strategy {
    /// Fewest copies of the group, then least loaded on the scarcest resource, then by name.
    #[default]
    Auto,
    /// As `Auto`, after balancing the values of the labels that the rules name.
    Spread,
    /// The most loaded node that fits.
    Binpack,
    /// Fewest copies of the group, then most free capacity. Eru calls this `AUTO`.
    Even,
    /// The same number on each of a set of nodes, starting with those that have the most copies.
    Fill,
    /// The same number on each of a set of nodes, starting with those that have the most free capacity.
    Each,
    /// The node with the lowest usage, whatever it runs.
    Global,
    /// The node with the least room, until it is full.
    Drained,
}

const NAMES: [(&str, Strategy); 8] = [
    ("auto", Strategy::Auto),
    ("spread", Strategy::Spread),
    ("binpack", Strategy::Binpack),
    ("even", Strategy::Even),
    ("fill", Strategy::Fill),
    ("each", Strategy::Each),
    ("global", Strategy::Global),
    ("drained", Strategy::Drained),
];

impl Strategy {
    /// Reads its name; empty: the default.
    ///
    /// # Errors
    /// What is wrong with it, in a clause.
    pub fn parse(name: &str) -> Result<Self, String> {
        let found = NAMES.iter().find(|(known, _)| *known == name || name.is_empty());
        found.map(|(_, strategy)| *strategy).ok_or_else(|| {
            let known = NAMES.map(|(name, _)| name);
            let hint = nearest(name, known.into_iter())
                .map_or_else(String::new, |near| format!("; did you mean {near:?}?"));
            format!("unknown strategy; known strategies: {}{hint}", known.join(", "))
        })
    }

    /// Whether it ranks nodes for each instance, and so can weigh preferences. The others divide a number of instances.
    #[must_use]
    pub fn ranks(self) -> bool {
        matches!(self, Self::Auto | Self::Spread | Self::Binpack)
    }

    /// Whether `limit` is its number of nodes, and not the number of instances on a node.
    #[must_use]
    pub fn counts_nodes(self) -> bool {
        matches!(self, Self::Fill | Self::Each)
    }
}

/// What orders nodes for an ask: the least is chosen. Ends in the name, so the order is total.
pub(super) fn rank<'a>(machine: &'a Machine, ask: &Ask) -> (u64, u64, &'a str) {
    match ask.class.strategy {
        Strategy::Binpack => (0, u64::MAX - load_ppm(machine, ask.need), &machine.name),
        _ => (machine.copies(&ask.group), load_ppm(machine, ask.need), &machine.name),
    }
}

/// Millionths of the scarcest resource that would be used with `need` on the node.
#[must_use]
pub fn load_ppm(machine: &Machine, need: Amount) -> u64 {
    let after = machine.used.plus(need);
    let share = |used: u64, offered: u64| -> u64 {
        if used == 0 {
            return 0;
        }
        let ppm = u128::from(used) * 1_000_000 / u128::from(offered.max(1));
        u64::try_from(ppm).unwrap_or(u64::MAX)
    };
    share(after.cpu_milli, machine.offered.cpu_milli)
        .max(share(after.memory_bytes, machine.offered.memory_bytes))
}
