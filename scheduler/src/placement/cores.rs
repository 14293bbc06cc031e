//! CPU pinning: which cores and which NUMA node an instance gets. The algorithm is that of Eru's `cpumem`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use serde::{Deserialize, Serialize};

use super::{Amount, topology::Topology};

/// The pieces of one core.
pub(crate) const CORE: u32 = 100;

/// Pieces by core id.
pub type CpuMap = BTreeMap<u32, u32>;

/// A core's id and its free pieces.
type Core = (u32, u32);

/// Thousandths of a thread as the nearest number of pieces.
#[must_use]
pub fn pieces(cpu_milli: u64) -> u32 {
    u32::try_from(cpu_milli.saturating_add(5) / 10).unwrap_or(u32::MAX)
}

/// The cores of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pin {
    /// Its pieces of each core.
    pub cores: CpuMap,
    /// The NUMA node that has all of its cores and its memory, if one does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub numa_node: Option<u32>,
}

/// What the pinned instances of a node hold together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pinned {
    /// Pieces by core.
    pub cores: CpuMap,
    /// Bytes by NUMA node.
    pub numa_memory: BTreeMap<u32, u64>,
}

impl Pinned {
    /// Whether nothing is pinned.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cores.is_empty() && self.numa_memory.is_empty()
    }

    /// Adds an instance that requests `memory` bytes.
    pub fn add(&mut self, pin: &Pin, memory: u64) {
        for (core, pieces) in &pin.cores {
            *self.cores.entry(*core).or_default() += pieces;
        }
        if let Some(node) = pin.numa_node.filter(|_| memory > 0) {
            *self.numa_memory.entry(node).or_default() += memory;
        }
    }

    /// Undoes [`Pinned::add`].
    pub fn remove(&mut self, pin: &Pin, memory: u64) {
        for (core, pieces) in &pin.cores {
            self.cores.entry(*core).and_modify(|used| *used = used.saturating_sub(*pieces));
        }
        if let Some(used) = pin.numa_node.and_then(|node| self.numa_memory.get_mut(&node)) {
            *used = used.saturating_sub(memory);
        }
        self.cores.retain(|_, used| *used > 0);
        self.numa_memory.retain(|_, used| *used > 0);
    }

    /// Whether a core or a NUMA node has given more than it has.
    #[must_use]
    pub fn exceeds(&self, topology: &Topology) -> bool {
        self.cores.iter().any(|(core, used)| Some(used) > topology.cores.get(core))
            || self.numa_memory.iter().any(|(id, used)| Some(used) > topology.numa_memory.get(id))
    }

    fn free(&self, topology: &Topology) -> CpuMap {
        let used = |core| self.cores.get(core).copied().unwrap_or(0);
        topology.cores.iter().map(|(core, all)| (*core, all.saturating_sub(used(core)))).collect()
    }

    /// The cores of instances that are not pinned: those with a whole core free, or all if there is none.
    #[must_use]
    pub fn shared(&self, topology: &Topology) -> Vec<u32> {
        let free = self.free(topology).into_iter().filter(|(_, free)| *free >= CORE);
        let shared: Vec<u32> = free.map(|(core, _)| core).collect();
        if shared.is_empty() { topology.cores.keys().copied().collect() } else { shared }
    }

    /// Every instance of this size that still fits, best first: those within one NUMA node come before the others.
    /// An instance that is resized passes what it `held`, after removing that.
    #[must_use]
    pub fn plans(
        &self,
        topology: &Topology,
        need: Amount,
        mut free_memory: u64,
        held: Option<&Pin>,
    ) -> Vec<Pin> {
        let mut free = self.free(topology);
        let mut nodes: Vec<Option<u32>> = topology.numa_memory.keys().copied().map(Some).collect();
        nodes.sort_by_key(|node| held.is_none_or(|held| held.numa_node != *node));
        let mut found = Vec::new();
        for numa_node in nodes.into_iter().chain([None]) {
            let mut cores = free.clone();
            let mut memory = free_memory;
            if let Some(node) = numa_node {
                cores.retain(|core, _| topology.numa.get(core) == Some(&node));
                let bytes = |map: &BTreeMap<u32, u64>| map.get(&node).copied().unwrap_or(0);
                let left = bytes(&topology.numa_memory).saturating_sub(bytes(&self.numa_memory));
                memory = memory.min(left);
            }
            let most = memory.checked_div(need.memory_bytes).and_then(|n| usize::try_from(n).ok());
            let held = held.map(|held| &held.cores);
            let all = plans(&cores, pieces(need.cpu_milli), topology.max_shared, held);
            for cores in all.into_iter().take(most.unwrap_or(usize::MAX)) {
                for (core, taken) in &cores {
                    free.entry(*core).and_modify(|left| *left -= taken);
                }
                free_memory -= need.memory_bytes;
                found.push(Pin { cores, numa_node });
            }
        }
        found
    }
}

/// Whole cores and fragments, each by free pieces and then by id as text.
fn split(cores: &CpuMap) -> (Vec<Core>, Vec<Core>) {
    let mut all: Vec<Core> = cores.iter().map(|(id, free)| (*id, *free)).collect();
    all.retain(|(_, free)| *free > 0);
    all.sort_by_cached_key(|(id, free)| (*free, id.to_string()));
    all.into_iter().partition(|(_, free)| free % CORE == 0)
}

/// The ways to take `pieces` from `free` at the same time. At most `max_shared` cores are split among instances.
pub(super) fn plans(
    free: &CpuMap,
    pieces: u32,
    max_shared: Option<u32>,
    held: Option<&CpuMap>,
) -> Vec<CpuMap> {
    let (whole, part) = ((pieces / CORE) as usize, pieces % CORE);
    let (mut full, mut fragments) = split(free);
    if let Some((own_full, own_fragments)) = held.map(split) {
        for (cores, own) in [(&mut full, own_full), (&mut fragments, own_fragments)] {
            cores.sort_by_key(|core| own.iter().position(|o| o.0 == core.0).unwrap_or(usize::MAX));
        }
    }
    let whole_plans =
        |cores: &[Core]| if held.is_some() { in_order(cores, whole) } else { widest(cores, whole) };
    if part == 0 {
        return if whole == 0 { Vec::new() } else { whole_plans(&full) };
    }
    let limit = (full.len() + fragments.len()).saturating_sub(whole);
    let limit = max_shared.map_or(limit, |most| limit.min(most as usize));
    let spare = limit.saturating_sub(fragments.len()).min(full.len());
    let parts = |split: usize| {
        let cores = fragments.iter().chain(&full[..split]);
        cores.flat_map(move |(id, free)| std::iter::repeat_n(*id, (free / part) as usize))
    };
    if whole == 0 {
        return parts(spare).map(|id| CpuMap::from([(id, part)])).collect();
    }
    let fitting = |split: usize| whole_count(&full[split..], whole).min(parts(split).count());
    let best = (0..=spare).min_by_key(|split| Reverse(fitting(*split))).unwrap_or(0);
    let with_part = |(mut plan, id): (CpuMap, u32)| {
        plan.insert(id, part);
        plan
    };
    whole_plans(&full[best..]).into_iter().zip(parts(best)).map(with_part).collect()
}

/// How many plans [`widest`] finds.
fn whole_count(cores: &[Core], whole: usize) -> usize {
    let units = |most: usize| -> usize {
        cores.iter().map(|(_, free)| ((free / CORE) as usize).min(most)).sum()
    };
    (1..=units(usize::MAX) / whole).rev().find(|count| units(*count) >= count * whole).unwrap_or(0)
}

/// Takes the cores with the most pieces each time. Plans of busy cores with low ids come first.
fn widest(cores: &[Core], whole: usize) -> Vec<CpuMap> {
    let mut heap: BinaryHeap<(u32, String, usize)> =
        cores.iter().enumerate().map(|(at, (id, free))| (*free, id.to_string(), at)).collect();
    let mut found: Vec<Vec<usize>> = Vec::new();
    while heap.len() >= whole {
        let taken: Vec<_> = (0..whole).filter_map(|_| heap.pop()).collect();
        found.push(taken.iter().map(|(.., at)| *at).collect());
        let left = taken.into_iter().filter(|(free, ..)| *free > CORE);
        heap.extend(left.map(|(free, id, at)| (free - CORE, id, at)));
    }
    found.sort_by_key(|plan| plan.iter().sum::<usize>());
    found.iter().map(|plan| plan.iter().map(|at| (cores[*at].0, CORE)).collect()).collect()
}

/// Takes the cores in the given order.
fn in_order(cores: &[Core], whole: usize) -> Vec<CpuMap> {
    let (mut cores, mut found) = (cores.to_vec(), Vec::new());
    while cores.len() >= whole {
        let rest = cores.split_off(cores.len() / whole * whole);
        let plan = |chunk: &[Core]| chunk.iter().map(|(id, _)| (*id, CORE)).collect::<CpuMap>();
        found.extend(cores.chunks(whole).map(plan));
        let left = cores.iter().filter(|(_, free)| *free > CORE);
        cores = left.map(|(id, free)| (*id, free - CORE)).chain(rest).collect();
    }
    found
}

/// One line for each figure in which a ledger differs from the sum of its instances.
#[must_use]
pub fn differences(ledger: (Amount, &Pinned), instances: (Amount, &Pinned)) -> Vec<String> {
    let figures = |(used, pinned): (Amount, &Pinned)| -> BTreeMap<String, u64> {
        let cores = pinned.cores.iter().map(|(id, n)| (format!("core {id}"), u64::from(*n)));
        let numa = pinned.numa_memory.iter().map(|(id, n)| (format!("NUMA node {id}"), *n));
        let totals = [("milli-CPUs", used.cpu_milli), ("memory", used.memory_bytes)];
        totals.map(|(name, n)| (name.to_owned(), n)).into_iter().chain(cores).chain(numa).collect()
    };
    let (mut recorded, held) = (figures(ledger), figures(instances));
    held.keys().for_each(|name| _ = recorded.entry(name.clone()).or_default());
    let line = |(name, recorded): (String, u64)| {
        let held = held.get(&name).copied().unwrap_or(0);
        (held != recorded)
            .then(|| format!("{name}: the ledger has {recorded}, the instances hold {held}"))
    };
    recorded.into_iter().filter_map(line).collect()
}
