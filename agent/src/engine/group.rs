//! Where the engine treats an instance and its companions as one: see [`Group`].

use std::{collections::BTreeSet, time::Duration};

use palisade_node_config::instance::{NETWORK, Role, companion_id, instance_of};

use super::Engine;
use crate::{
    converge::{Group, Member},
    driver::settings,
};

impl Engine {
    /// The ids of an instance's companions that are wanted or on the node.
    pub(super) fn companions(&self, instance: &str) -> impl Iterator<Item = &String> {
        let prefix = companion_id(instance, "");
        let from = self.observed.range(prefix.clone()..).map(|(id, _)| id);
        from.take_while(move |id| id.starts_with(&prefix))
    }

    /// The tasks of the instance that this task belongs to; `None` if it has no companions.
    pub(super) fn group(&self, id: &str, now: Duration) -> Option<Group<'_>> {
        let instance = instance_of(id);
        self.companions(instance).next()?;
        let main = self.observed.get_key_value(instance).map(|(id, _)| id);
        let mut ids: Vec<&String> = self.companions(instance).chain(main).collect();
        ids.sort_by_key(|id| self.positions.get(*id).unwrap_or(&usize::MAX));
        let members = ids.into_iter().filter_map(|id| {
            let spec = self.instance_spec(id);
            let role = match spec {
                _ if id == instance => Role::Main,
                Some(spec) => settings::of(spec).role,
                None if id.ends_with(NETWORK) => Role::Network,
                None => Role::Sidecar,
            };
            Some(Member { id, role, spec, seen: self.observed.get(id)? })
        });
        Some(Group {
            members: members.collect(),
            is_cut_off: self.cut_off(instance, now).is_some(),
        })
    }

    /// Adds the other tasks of each instance, because their turn may have come.
    pub(super) fn with_companions(&self, mut due: Vec<String>) -> Vec<String> {
        let mut more = BTreeSet::new();
        for id in &due {
            let instance = instance_of(id);
            more.extend(self.companions(instance).cloned());
            more.extend((instance != id).then(|| instance.to_owned()));
        }
        due.iter().for_each(|id| _ = more.remove(id));
        due.extend(more);
        due
    }
}
