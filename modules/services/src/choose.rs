//! Chooses the provider of a mesh requirement. Pure: the order of the candidates does not matter.

use crate::{
    records::{Pin, Provider},
    some_of,
};

/// A requirement on one node.
pub(crate) struct Question<'a> {
    pub tenant: &'a str,
    pub node: &'a str,
    pub provision: &'a str,
    pub pin: Option<&'a Pin>,
    /// The names of the workloads that have an instance on the pin's node.
    pub at_pin: &'a [String],
    /// The bundles that would provide it if they were assigned.
    pub assignable: &'a [String],
}

/// Why a requirement gets no provider. The text says how to fix it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NoProvider(String),
    SeveralProviders(String),
}

impl Refusal {
    pub(crate) fn into_text(self) -> String {
        let (Self::NoProvider(text) | Self::SeveralProviders(text)) = self;
        text
    }
}

impl Question<'_> {
    fn admits(&self, provider: &Provider) -> bool {
        let Some(pin) = self.pin else { return true };
        match (&pin.from_node, &provider.node) {
            (Some(pinned), Some(node)) => pinned == node,
            (Some(_), None) => self.at_pin.contains(&provider.name),
            (None, Some(_)) => false,
            (None, None) => pin.from.strip_prefix("workload/") == Some(&provider.name),
        }
    }

    /// `SVC-1`: the only candidate, or a refusal that says how to fix it.
    pub(crate) fn choose(&self, candidates: &[Provider]) -> Result<Provider, Refusal> {
        let Self { node, provision, .. } = self;
        let mut admitted: Vec<&Provider> = candidates.iter().filter(|p| self.admits(p)).collect();
        admitted.sort();
        match (admitted.as_slice(), self.pin) {
            ([only], _) => Ok((*only).clone()),
            ([first, ..], _) if palisade_state::planted::named("second-provider-wins") => {
                Ok((*first).clone())
            }
            ([], Some(pin)) => Err(Refusal::NoProvider(format!(
                "{provision} is pinned to {}, which does not provide it; run `palisade pin {node} {provision} FROM` \
                 or `palisade unpin {node} {provision}`",
                pin.from
            ))),
            ([], None) => Err(Refusal::NoProvider(match self.assignable.iter().min() {
                Some(bundle) => format!(
                    "nothing provides {provision}; run `palisade bundle assign {bundle} --node NODE`"
                ),
                None => format!(
                    "nothing provides {provision}; apply a workload with this name, or with `provides: [{provision}]`"
                ),
            })),
            ([first, ..], _) => {
                let names: Vec<String> = admitted.iter().map(ToString::to_string).collect();
                let fix = match (self.tenant, &first.node) {
                    ("", Some(_)) => {
                        format!("`palisade pin {node} {provision} {}`", first.node_name)
                    }
                    ("", None) => format!(
                        "`requires: [{{name: {provision}, from: {}}}]` for a whole workload, or \
                         `palisade pin {node} {provision} {first}` for this node",
                        first.name
                    ),
                    _ => format!("`requires: [{{name: {provision}, from: {}}}]`", first.name),
                };
                let (count, names) = (names.len(), some_of(&names, ", "));
                Err(Refusal::SeveralProviders(format!(
                    "{provision} has {count} providers ({names}); choose one, as in {fix}"
                )))
            }
        }
    }
}
