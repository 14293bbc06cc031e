//! The Compose services that `build`, `pull`, `push` and `watch` work on.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{
    commands::app::{compose_model::ComposeModel, project::ProjectFlags},
    output::{Exit, Failure, Outcome},
};

/// Some services of a project.
pub(in crate::commands::app) struct Selection {
    /// With the profiles of the named services.
    pub flags: ProjectFlags,
    /// See [`ProjectFlags::model`].
    pub model: Value,
    /// Each comes after those that it depends on.
    pub services: Vec<String>,
}

impl Selection {
    /// Without names, it has all services that are enabled.
    pub fn of(project: &ProjectFlags, named: &[String], with_dependencies: bool) -> Outcome<Self> {
        let mut flags = project.clone();
        flags.services = named.to_vec();
        let model = flags.model()?.ok_or_else(|| {
            Failure::usage("this command needs a Compose file")
                .hint("change to its directory, or name it with -f")
        })?;

        let declared = ComposeModel::of(&model);
        let all = Vec::from_iter(declared.services.keys().cloned());
        if let Some(unknown) = named.iter().find(|name| !all.contains(name)) {
            return Err(Failure::new(Exit::NotFound, format!("no such service: {unknown}"))
                .hint(format!("choose from: {}", all.join(", "))));
        }

        let named = if named.is_empty() { all.as_slice() } else { named };
        let (mut seen, mut services) = (BTreeSet::new(), Vec::new());
        for name in named {
            add_in_order(&declared, name, &mut seen, &mut services);
        }
        services.retain(|name| with_dependencies || named.contains(name));
        Ok(Self { flags, model, services })
    }

    pub fn builds(&self) -> Outcome<Vec<palisade_compose::Build>> {
        self.flags.builds(self.services.clone())
    }
}

fn add_in_order(
    model: &ComposeModel,
    name: &str,
    seen: &mut BTreeSet<String>,
    order: &mut Vec<String>,
) {
    let Some(service) = model.services.get(name) else { return };
    if !seen.insert(name.to_owned()) {
        return;
    }
    for dependency in service.depends_on.keys() {
        add_in_order(model, dependency, seen, order);
    }
    order.push(name.to_owned());
}
