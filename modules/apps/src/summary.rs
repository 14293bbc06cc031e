//! Says what a deploy changes in a workload. No line has the value of a variable.

use std::collections::BTreeSet;

use palisade_contract::{MethodContext, Result};
use palisade_node_config::uploads::IMAGE_PREFIX;
use palisade_state::View;
use palisade_workloads::{
    apps::{self, Current},
    spec::{RouteEntry, WorkloadSpec},
};

use crate::{
    admit::DeployPlan,
    differences::{self, Difference},
    methods::display_name,
    part::RECREATED,
    resolve::Resolved,
    responses::Change,
};

/// A response is stored with its request's idempotency key, so each list of names has a limit.
const LIST_BYTES_MAX: usize = 1000;
const ALL_LISTS_BYTES_MAX: usize = 16_000;

/// Gives each workload that the deploy changes its summary.
pub(crate) fn add(
    cx: &MethodContext,
    view: &View,
    plan: &mut DeployPlan,
    resolved: &Resolved,
) -> Result<()> {
    let changing = plan.changes().filter(|member| member.change != Change::Unchanged).count();
    let list_bytes_max = LIST_BYTES_MAX.min(ALL_LISTS_BYTES_MAX / changing.max(1));

    for (planned, item) in plan.workloads.iter_mut().zip(&resolved.workloads) {
        let wanted = &item.spec.spec;
        let mut summary = Summary { lines: Vec::new(), list_bytes_max };
        match (planned.change.change.known(), &planned.current) {
            (Some(Change::Created), _) => summary.routes(&[], &wanted.routes),
            (Some(Change::Updated), Some(now)) => {
                let replaced = plan.scope.replaced_secrets.get(&item.member.service);
                summary.list("secrets replaced", replaced.into_iter());
                summary.update(cx, view, now, wanted)?;
            }
            _ => {}
        }
        planned.change.summary = summary.lines;
    }

    for (change, workload) in &mut plan.removed {
        let Some(workload) = workload else { continue };
        let mut summary = Summary { lines: Vec::new(), list_bytes_max };
        summary.routes(&workload.spec.routes, &[]);
        change.summary = summary.lines;
    }
    Ok(())
}

struct Summary {
    lines: Vec<String>,
    list_bytes_max: usize,
}

impl Summary {
    fn update(
        &mut self,
        cx: &MethodContext,
        view: &View,
        now: &Current,
        new: &WorkloadSpec,
    ) -> Result<()> {
        let old = &now.spec;
        self.image(old, new);
        self.variables(old, new);
        self.routes(&old.routes, &new.routes);
        self.other_fields(old, new);

        for (author, fields) in apps::undone_edits(view, now, new, &cx.principal.name)? {
            let author = display_name(&cx.context, view, &author, &old.tenant)?;
            self.list(&format!("undoes a change by {author}"), fields.iter());
        }
        Ok(())
    }

    fn image(&mut self, old: &WorkloadSpec, new: &WorkloadSpec) {
        let Some(image) = &new.task.image else { return };
        let line = match &old.task.image {
            Some(before) if before == image => return,
            _ if image.starts_with(IMAGE_PREFIX) => "image: another build".to_owned(),
            Some(before) if !before.starts_with(IMAGE_PREFIX) => {
                format!("image: {before} -> {image}")
            }
            _ => format!("image: {image}"),
        };
        self.lines.push(line);
    }

    fn variables(&mut self, old: &WorkloadSpec, new: &WorkloadSpec) {
        let mut old = old.task.env.clone();
        let mut new = new.task.env.clone();
        old.remove(RECREATED);
        new.remove(RECREATED);
        let differs = |name: &&String| old.contains_key(*name) && old.get(*name) != new.get(*name);

        self.list("variables added", new.keys().filter(|name| !old.contains_key(*name)));
        self.list("variables changed", new.keys().filter(differs));
        self.list("variables removed", old.keys().filter(|name| !new.contains_key(*name)));
    }

    fn routes(&mut self, old: &[RouteEntry], new: &[RouteEntry]) {
        let differing = new.iter().filter(|route| !old.contains(route));
        let differing = BTreeSet::from_iter(differing.map(RouteEntry::address));
        let old = BTreeSet::from_iter(old.iter().map(RouteEntry::address));
        let new = BTreeSet::from_iter(new.iter().map(RouteEntry::address));

        self.list("routes added", new.difference(&old));
        self.list("routes changed", differing.intersection(&old));
        self.list("routes removed", old.difference(&new));
    }

    /// Names the other fields that differ, such as `health` or `task.args`.
    fn other_fields(&mut self, old: &WorkloadSpec, new: &WorkloadSpec) {
        let mut rest = new.clone();
        rest.task.image.clone_from(&old.task.image);
        rest.task.env.clone_from(&old.task.env);
        rest.app.clone_from(&old.app);
        rest.routes.clone_from(&old.routes);

        let mut names = BTreeSet::new();
        for Difference { path, .. } in differences::between(old, &rest) {
            let depth = if path.starts_with("/task/") { 2 } else { 1 };
            names.insert(Vec::from_iter(path.split('/').skip(1).take(depth)).join("."));
        }
        self.list("settings changed", names.iter());
    }

    /// Adds a line, unless there are no names.
    fn list<'a>(&mut self, label: &str, mut names: impl Iterator<Item = &'a String>) {
        let Some(mut list) = names.next().cloned() else { return };
        while list.len() < self.list_bytes_max
            && let Some(name) = names.next()
        {
            list = format!("{list}, {name}");
        }

        self.lines.push(match names.count() {
            0 => format!("{label}: {list}"),
            more => format!("{label}: {list} and {more} more"),
        });
    }
}
