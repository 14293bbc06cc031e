//! Folds repetitions into one entry, and writes each entry's sentence.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::time::rfc3339;

use super::response::{Entry, Level};

/// Two instances to which the same thing happens within this time share an entry.
const TOGETHER_MS: u64 = 60_000;
/// From this many occurrences on, they share an entry however far apart they are.
const REPEATED: usize = 3;
/// The names that a sentence lists.
const NAMES_MAX: usize = 3;

/// Whom a sentence begins with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Actor {
    /// [`Item::what`] is the whole sentence.
    #[default]
    Included,
    Instance,
    Node,
}

/// How an item takes part in folding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Folding {
    /// It is folded with items that say the same.
    #[default]
    Alike,
    /// It stands alone.
    Never,
    /// It stands alone, and nothing is folded across it. A deploy is one.
    Divides,
}

/// The run that an exit ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ended {
    /// An index into the timeline's members.
    pub member: usize,
    /// The id of the instance, or of its init task or sidecar.
    pub log: String,
    pub run: u32,
    pub started_at_ms: u64,
    pub out_of_memory: bool,
}

/// One thing that happened.
#[derive(Clone, Debug, Default)]
pub(super) struct Item {
    pub at_ms: u64,
    pub kind: String,
    pub level: Level,
    pub folding: Folding,
    pub actor: Actor,
    pub instance: String,
    pub node: String,
    /// What the actor did, in the past tense and the singular.
    pub what: String,
    /// Follows a colon.
    pub detail: String,
    pub ended: Option<Ended>,
    /// The limit in bytes, if it ran out of memory.
    pub memory_limit: Option<u64>,
}

/// Items that share an entry, oldest first.
#[derive(Debug)]
pub(super) struct Group {
    earlier: Vec<Item>,
    pub last: Item,
}

/// Groups items, and orders the groups by their last item.
pub(super) fn fold(mut items: Vec<Item>) -> Vec<Group> {
    items.sort_by_key(|item| item.at_ms);
    let (mut alike, mut section) = (BTreeMap::<_, Vec<(usize, Item)>>::new(), 0);
    for (position, item) in items.into_iter().enumerate() {
        section += usize::from(item.folding == Folding::Divides);
        let alone = (item.folding != Folding::Alike).then_some(position);
        // Messages often differ only in a port, a count or a duration. Exit codes matter.
        let is_kept = |letter: &char| item.level == Level::Error || !letter.is_ascii_digit();
        // Only some of the runs that end alike have an event, which has the detail.
        let detail = if item.ended.is_some() { "" } else { &item.detail };
        let detail: String = detail.chars().filter(is_kept).collect();
        let key = (section, alone, item.kind.clone(), item.what.clone(), detail);
        alike.entry(key).or_default().push((position, item));
    }
    let mut groups = Vec::new();
    for mut items in alike.into_values() {
        let is_pair = matches!(&items[..], [(_, a), (_, b)]
            if b.at_ms - a.at_ms <= TOGETHER_MS && (&a.instance, &a.node) != (&b.instance, &b.node));
        let is_folded = is_pair || items.len() >= REPEATED;
        while let Some((position, last)) = items.pop() {
            let earlier = if is_folded { std::mem::take(&mut items) } else { Vec::new() };
            let earlier = earlier.into_iter().map(|(_, item)| item).collect();
            groups.push((position, Group { earlier, last }));
        }
    }
    groups.sort_by_key(|(position, _)| *position);
    groups.into_iter().map(|(_, group)| group).collect()
}

/// `a`, `a and b`, or `a, b, c and 4 more`.
pub(super) fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names: Vec<String> = names.into_iter().map(str::to_owned).collect();
    if names.len() > NAMES_MAX + 1 {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("{more} more"));
    }
    match names.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}

/// A duration such as `45s` or `3m`.
pub(super) fn duration(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms}ms"),
        _ => palisade_values::duration::age(i64::try_from(ms / 1000).unwrap_or(i64::MAX)),
    }
}

impl Group {
    fn names(&self, of: fn(&Item) -> &str) -> BTreeSet<&str> {
        self.earlier.iter().chain([&self.last]).map(of).filter(|name| !name.is_empty()).collect()
    }

    /// Each instance with its node.
    fn places(&self) -> String {
        let place = |item: &Item| match item.node.as_str() {
            "" => item.instance.clone(),
            node => format!("{} on {node}", item.instance),
        };
        let all: BTreeSet<String> = self.earlier.iter().chain([&self.last]).map(place).collect();
        listed(all.iter().map(String::as_str))
    }

    pub fn entry(&self) -> Entry {
        let (last, count) = (&self.last, self.earlier.len() + 1);
        let (instances, nodes) = (self.names(|item| &item.instance), self.names(|item| &item.node));
        let actors = if last.actor == Actor::Node { nodes.len() } else { instances.len() };
        let what = match last.what.strip_prefix("was ") {
            Some(rest) if actors > 1 => format!("were {rest}"),
            _ => last.what.clone(),
        };
        let is_spread = instances.len() > 1 && nodes.len() > 1;
        let (who, on) = (listed(instances), listed(nodes));
        let mut text = match last.actor {
            Actor::Included => what,
            Actor::Instance if is_spread => format!("{} {what}", self.places()),
            Actor::Instance if on.is_empty() => format!("{who} {what}"),
            Actor::Instance if last.kind == "instance.placed" => format!("{who} {what} on {on}"),
            Actor::Instance => format!("{who} on {on} {what}"),
            Actor::Node if actors > 1 => format!("Nodes {on} {what}"),
            Actor::Node => format!("Node {on} {what}"),
        };
        if let Some(item) = self.earlier.iter().chain([last]).rfind(|one| !one.detail.is_empty()) {
            text = format!("{text}: {}", item.detail.trim_end().trim_end_matches('.'));
        }
        text.push('.');
        let first_ms = self.earlier.first().map(|first| first.at_ms);
        if let Some(first_ms) = first_ms.filter(|_| count > actors) {
            let span = duration(last.at_ms - first_ms);
            text.push_str(&format!(" This happened {count} times in {span}."));
        }
        let named = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
        Entry {
            at: rfc3339(last.at_ms),
            count: count as u64,
            first_at: first_ms.map(rfc3339),
            level: last.level.into(),
            kind: last.kind.clone(),
            text,
            instance: named(&last.instance),
            node: named(&last.node),
            lines: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(second: u64, instance: &str, what: &str) -> Item {
        let (instance, node, what) = (instance.into(), "n1".into(), what.into());
        Item {
            at_ms: second * 1000,
            actor: Actor::Instance,
            instance,
            node,
            what,
            ..Item::default()
        }
    }

    fn texts(items: Vec<Item>) -> Vec<String> {
        fold(items).iter().map(|group| group.entry().text).collect()
    }

    #[test]
    fn instances_on_several_nodes_are_each_named_with_their_own() {
        let items =
            vec![Item { node: "n2".into(), ..item(1, "a", "failed") }, item(2, "b", "failed")];
        assert_eq!(texts(items), ["a on n2 and b on n1 failed."]);
    }

    #[test]
    fn a_crash_loop_is_one_entry_for_each_deploy_and_cause() {
        let mut items: Vec<Item> =
            (0..100).map(|n| item(n * 6, "web-1", "exited with code 3")).collect();
        items.push(item(100, "web-1", "exited with code 4"));
        let what = "ada deployed".to_owned();
        items.push(Item { at_ms: 575_000, what, folding: Folding::Divides, ..Item::default() });
        assert_eq!(
            texts(items),
            [
                "web-1 on n1 exited with code 4.",
                "web-1 on n1 exited with code 3. This happened 96 times in 9m.",
                "ada deployed.",
                "web-1 on n1 exited with code 3. This happened 4 times in 18s.",
            ]
        );
    }

    #[test]
    fn instances_share_a_sentence_and_two_separate_incidents_do_not() {
        let many = (1..=6).map(|n| item(n, &format!("web-{n}"), "was stopped")).collect();
        assert_eq!(texts(many), ["web-1, web-2, web-3 and 3 more on n1 were stopped."]);
        let two = vec![item(1, "web-1", "was lost"), item(900, "web-2", "was lost")];
        assert_eq!(texts(two), ["web-1 on n1 was lost.", "web-2 on n1 was lost."]);
    }
}
