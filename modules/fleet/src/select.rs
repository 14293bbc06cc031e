//! Chooses the nodes of an operation.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use schemars::JsonSchema;
use serde::Deserialize;

const SELECTOR_BYTES_MAX: usize = 512;
const NAMED_MAX: usize = 1000;

/// The nodes to work on. A node must meet every condition that is set.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "FleetTarget")]
pub struct Target {
    /// Conditions on labels, separated by commas: `key=value`, `key!=value`, `key` or `!key`.
    selector: Option<String>,
    /// Only the nodes of this pool.
    pool: Option<String>,
    /// Only these nodes, by name or ID.
    nodes: Vec<String>,
    /// Fail unless exactly so many nodes match. Required if every node of the cluster matches and `nodes` is empty. A dry
    /// run returns the number.
    expected_count: Option<u32>,
}

/// One condition of a selector.
struct Term<'a> {
    key: &'a str,
    value: Option<&'a str>,
    is_negated: bool,
}

impl<'a> Term<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let text = text.trim();
        let (key, value, is_negated) = match text.split_once('=') {
            Some((key, value)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(value), true),
                None => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
            },
            None => text.strip_prefix('!').map_or((text, None, false), |key| (key, None, true)),
        };
        let key = key.trim();
        let is_key = !key.is_empty() && !key.contains(|c: char| c.is_whitespace() || c == '!');
        is_key.then(|| Self { key, value: value.map(str::trim), is_negated })
    }

    fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let found = labels.get(self.key);
        found.is_some_and(|found| self.value.is_none_or(|value| value == found)) != self.is_negated
    }
}

impl Check for Target {
    fn check(&self, at: &str, problems: &mut Problems) {
        if let Some(selector) = &self.selector {
            let at = format!("{at}/selector");
            if selector.len() > SELECTOR_BYTES_MAX {
                problems.add(at, format!("must have at most {SELECTOR_BYTES_MAX} bytes"));
            } else if let Some(term) = selector.split(',').find(|term| Term::parse(term).is_none())
            {
                problems.add(at, format!("{term:?} is not key=value, key!=value, key or !key"));
            }
        }
        if self.nodes.len() > NAMED_MAX {
            let why = format!("must have at most {NAMED_MAX} items; use a selector for more");
            problems.add(format!("{at}/nodes"), why);
        }
    }
}

/// The nodes that a [`Target`] matches.
pub(crate) struct Selection {
    /// Sorted by name.
    pub nodes: Vec<Node>,
    /// They are all the nodes of the cluster, and were not named one by one.
    pub matches_all: bool,
}

impl Target {
    /// The conditions, for people.
    pub(crate) fn describe(&self) -> String {
        let named = match self.nodes.as_slice() {
            [] => None,
            [one] => Some(one.clone()),
            many => Some(format!("{} named nodes", many.len())),
        };
        let pool = self.pool.as_ref().map(|pool| format!("pool {pool}"));
        let parts: Vec<String> =
            [self.selector.clone(), pool, named].into_iter().flatten().collect();
        if parts.is_empty() { "all nodes".to_owned() } else { parts.join(" and ") }
    }

    pub(crate) fn select(&self, cx: &MethodContext, view: &View) -> Result<Selection> {
        let (port, mut named) = (cx.context.ports.nodes.get()?, BTreeSet::new());
        for name in &self.nodes {
            let missing =
                || Error::not_found("node", name).hint("run `palisade node ls` to list nodes");
            named.insert(port.find(view, name)?.filter(Node::is_member).ok_or_else(missing)?.id);
        }
        let terms = self.selector.iter().flat_map(|selector| selector.split(','));
        let terms: Vec<Term<'_>> = terms.filter_map(Term::parse).collect();
        let mut nodes = port.list(view)?;
        nodes.retain(Node::is_member);
        let all = nodes.len();
        nodes.retain(|node| {
            (named.is_empty() || named.contains(&node.id))
                && self.pool.as_ref().is_none_or(|pool| *pool == node.pool)
                && terms.iter().all(|term| term.matches(&node.labels))
        });
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let matches_all = nodes.len() == all && named.is_empty();
        self.confirm(nodes.len(), all, matches_all && !cx.dry_run)?;
        Ok(Selection { nodes, matches_all })
    }

    fn confirm(&self, count: usize, all: usize, is_required: bool) -> Result<()> {
        let error = match self.expected_count {
            _ if all == 0 => Error::new(Code::NotFound, "the cluster has no nodes"),
            _ if count == 0 => {
                Error::new(Code::NotFound, format!("{} matches 0 of {all} nodes", self.describe()))
                    .hint("run `palisade node ls -o wide` to see the nodes' labels and pools")
            }
            Some(expected) if expected as usize != count => {
                let detail = format!("{count} nodes match, but {expected} were expected");
                Error::new(Code::InvalidState, detail).hint("check the selection, and try again")
            }
            None if is_required => Error::new(
                Code::InvalidState,
                format!("this selects all {all} nodes of the cluster"),
            )
            .hint(format!("to confirm that, set target.expectedCount to {all}")),
            _ => return Ok(()),
        };
        Err(error)
    }
}
