//! The first pass: which bundles a node has, without regard to other nodes. Pure, and independent of the input's order.

use std::collections::{BTreeMap, BTreeSet};

use super::spec::{Bundle, BundleRequirement, Provision, Scope};
use crate::{records::Assignment, some_of};

/// A bundle with its relations in full.
pub(crate) struct Entry<'a> {
    pub bundle: &'a Bundle,
    pub provides: BTreeMap<String, Provision>,
    pub requires: BTreeMap<String, BundleRequirement>,
    /// Its own assignments to this node.
    pub assignments: Vec<&'a Assignment>,
    /// The bundle that it was installed for, unless it is assigned.
    pub required_by: Option<&'a str>,
    /// The assigned bundle that it was installed for, or its own name.
    pub root: &'a str,
}

impl Entry<'_> {
    /// What it needs on its own node, and does not provide itself.
    fn local_needs(&self) -> impl Iterator<Item = &String> {
        let local = self.requires.values().filter(|one| one.scope == Scope::Node);
        local.map(|one| &one.name).filter(|name| !self.provides.contains_key(*name))
    }
}

/// The bundles of a node.
#[derive(Default)]
pub(crate) struct Selection<'a> {
    pub bundles: BTreeMap<&'a str, Entry<'a>>,
    /// Those of them that provide each name.
    pub providers: BTreeMap<String, BTreeSet<&'a str>>,
}

impl<'a> Selection<'a> {
    fn add(&mut self, bundle: &'a Bundle, required_by: Option<&'a str>) -> &mut Entry<'a> {
        let name = bundle.name.as_str();
        let root = required_by.and_then(|by| self.bundles.get(by)).map_or(name, |by| by.root);
        self.bundles.entry(name).or_insert_with(|| {
            let (provides, requires) = (bundle.provisions(), bundle.requirements());
            for provision in provides.keys() {
                self.providers.entry(provision.clone()).or_default().insert(name);
            }
            Entry { bundle, provides, requires, assignments: Vec::new(), required_by, root }
        })
    }

    fn dependencies(&self, entry: &Entry) -> BTreeSet<&'a str> {
        entry.local_needs().filter_map(|name| self.providers.get(name)).flatten().copied().collect()
    }

    /// A cycle of node-scoped requirements, with its first bundle repeated at the end.
    fn cycle(&self) -> Option<Vec<&'a str>> {
        let mut done = BTreeSet::new();
        let open = |name: &str| self.bundles.get(name).map(|one| self.dependencies(one));
        for start in self.bundles.keys().copied() {
            if done.contains(start) {
                continue;
            }
            let (mut path, mut on_path) = (vec![(start, open(start)?)], BTreeSet::from([start]));
            while let Some((name, left)) = path.last_mut() {
                match left.pop_first() {
                    None => {
                        on_path.remove(*name);
                        done.insert(*name);
                        path.pop();
                    }
                    Some(next) if done.contains(next) => {}
                    Some(next) if on_path.insert(next) => path.push((next, open(next)?)),
                    Some(next) => {
                        let names = path.iter().map(|(name, _)| *name);
                        return Some(names.skip_while(|one| *one != next).chain([next]).collect());
                    }
                }
            }
        }
        None
    }
}

/// The bundles that provide each name, each with its scope.
type Candidates<'a> = BTreeMap<String, BTreeMap<&'a str, (Scope, &'a Bundle)>>;

fn installable<'a>(candidates: &Candidates<'a>, name: &str) -> Vec<&'a Bundle> {
    let all = candidates.get(name).into_iter().flat_map(BTreeMap::values);
    all.filter(|(scope, _)| *scope == Scope::Node).map(|(_, bundle)| *bundle).collect()
}

fn unmet(node: &str, bundle: &str, name: &str, candidates: &Candidates) -> String {
    let names: Vec<&str> = installable(candidates, name).iter().map(|one| &*one.name).collect();
    match names.first() {
        Some(first) => format!(
            "bundle {bundle} requires {name}, which {} provide; choose one, as in \
             `palisade bundle assign {first} --node {node}`",
            some_of(&names, " and ")
        ),
        None => format!(
            "bundle {bundle} requires {name} on its node, and no bundle provides it with scope node; add one with \
             `palisade bundle apply -f FILE`, or write `requires: [{{name: {name}, scope: mesh}}]`"
        ),
    }
}

/// The assigned bundles and all that they require with scope `node`.
pub(crate) fn select<'a>(
    node: &str,
    catalog: &'a [Bundle],
    assignments: &'a [Assignment],
) -> Result<Selection<'a>, String> {
    let mut candidates = Candidates::new();
    for bundle in catalog {
        for (name, one) in bundle.provisions() {
            candidates.entry(name).or_default().insert(&bundle.name, (one.scope, bundle));
        }
    }
    let mut selection = Selection::default();
    let mut assignments: Vec<&Assignment> = assignments.iter().collect();
    assignments.sort_by_key(|one| (&one.bundle, &one.node, &one.selector));
    for assignment in assignments {
        let name = assignment.bundle.as_str();
        let found = candidates.get(name).and_then(|all| all.get(name));
        let (_, bundle) = found.ok_or_else(|| format!("bundle {name} does not exist"))?;
        selection.add(bundle, None).assignments.push(assignment);
    }
    // Each round installs at once whatever is the only candidate for something, so no bundle's name decides anything.
    let mut new: BTreeSet<&str> = selection.bundles.keys().copied().collect();
    while !new.is_empty() {
        let mut wanted = BTreeMap::new();
        for (by, entry) in new.iter().filter_map(|name| selection.bundles.get_key_value(name)) {
            for name in entry.local_needs().filter(|name| !selection.providers.contains_key(*name))
            {
                if let [only] = installable(&candidates, name)[..] {
                    wanted.entry(only.name.as_str()).or_insert((only, *by));
                }
            }
        }
        new = wanted.keys().copied().collect();
        for (bundle, by) in wanted.into_values() {
            selection.add(bundle, Some(by));
        }
    }
    for (bundle, entry) in &selection.bundles {
        if let Some(name) =
            entry.local_needs().find(|name| !selection.providers.contains_key(*name))
        {
            return Err(unmet(node, bundle, name, &candidates));
        }
    }
    match selection.cycle() {
        Some(path) => Err(format!(
            "bundles require each other on one node: {}; remove one of these requirements, or give it scope mesh",
            path.join(" -> ")
        )),
        None => Ok(selection),
    }
}
