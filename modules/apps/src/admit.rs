//! Compares a document with the cluster, and admits the deploy as a whole or not at all.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Code, Error, MethodContext, Resource, Result, instance_options::PullPolicy,
};
use palisade_state::Tx;
use palisade_workloads::{
    apps::{self, Current, Desired},
    spec::{RouteEntry, WorkloadSpec},
    task::{OneOff, with_default_limits},
};

use crate::{
    differences,
    part::Scope,
    records::{APPS, AppRow, BY_MEMBER, Kind, Member, scoped},
    resolve::{Item, Resolved},
    responses::{Change, MemberChange},
};

/// Refuses a caller who may not do to a member what the deploy would do. `change` is not `Unchanged`.
pub(crate) fn authorize(
    cx: &MethodContext,
    tx: &Tx,
    tenant: &str,
    member: &MemberChange,
) -> Result<()> {
    let may = |action: &str, kind: &str, name: &str| {
        let part = Resource::of_tenant(kind, name, tenant);
        crate::access::authorize_part(&cx.context, tx.view(), &cx.principal, action, &part)
    };
    let name = &member.name;
    let (Some(kind), Some(change)) = (member.kind.known(), member.change.known()) else {
        return Err(Error::internal(format!("the change of {name} is unknown")));
    };
    match (kind, change) {
        (_, Change::Unchanged | Change::Kept) | (Kind::Step, Change::Removed) => Ok(()),
        (Kind::Workload, Change::Removed) => may("compute:workloads:remove", "workload", name),
        // Like `workloads.deploy`, an app's deploy waits for the approvals that the policy requires.
        (Kind::Workload, _) => may("compute:workloads:deploy", "workload", name)
            .or_else(|_| may("compute:workloads:write", "workload", name)),
        (Kind::Step, _) => may("compute:jobs:run", "job", ""),
        (Kind::Schedule, _) => may("compute:schedules:write", "schedule", name),
        (Kind::Volume, _) => may("compute:volumes:remove", "volume", name),
    }
}

/// The workload of this name, if it belongs to the app.
pub(crate) fn own_workload(
    tx: &mut Tx,
    tenant: &str,
    app: &str,
    name: &str,
) -> Result<Option<Current>> {
    let is_own = |workload: &Current| workload.spec.app.as_ref().is_some_and(|own| own.name == app);
    Ok(apps::current(tx, tenant, name)?.filter(is_own))
}

/// `APP-1`: the workload of this name, unless it belongs to another app or to none.
pub(crate) fn claim_workload(
    tx: &mut Tx,
    tenant: &str,
    app: &str,
    name: &str,
) -> Result<Option<Current>> {
    let found = apps::current(tx, tenant, name)?;
    match found.as_ref().map(|workload| workload.spec.app.as_ref().map(|own| own.name.as_str())) {
        // What is being removed frees its name, and the deploy waits for that.
        Some(owner)
            if owner != Some(app)
                && found.as_ref().is_some_and(|workload| !workload.is_removing) =>
        {
            Err(taken("workload", name, owner))
        }
        _ => Ok(found),
    }
}

/// `APP-1`: as [`claim_workload`], for a schedule.
pub(crate) fn claim_schedule(
    tx: &mut Tx,
    tenant: &str,
    app: &str,
    name: &str,
) -> Result<Option<palisade_batch::Pipeline>> {
    match palisade_batch::apps::schedule(tx, tenant, name)? {
        Some(other) if other.app() != Some(app) => Err(taken("schedule", name, other.app())),
        found => Ok(found),
    }
}

fn taken(noun: &str, name: &str, owner: Option<&str>) -> Error {
    let mut error = match owner {
        Some(app) => Error::new(Code::Conflict, format!("{noun} {name} belongs to app {app}"))
            .hint("give the service or the app another name"),
        None => Error::new(Code::Conflict, format!("{noun} {name} exists and belongs to no app"))
            .hint(format!(
                "give the service or the app another name, or run `palisade {noun} rm {name}`"
            )),
    };
    error.retryable = false;
    error
}

/// Chooses the image of a spec. `wanted` is what a pull found or a rollback restores. The spec changes only if instances
/// would otherwise run something else.
pub(crate) fn pin(spec: &mut WorkloadSpec, current: Option<&Current>, wanted: Option<&String>) {
    let same_image = current.filter(|workload| workload.spec.task.image == spec.task.image);
    let set = |spec: &mut WorkloadSpec, digest: &str| {
        if let Some(app) = &mut spec.app {
            digest.clone_into(&mut app.digest);
        }
    };
    let kept =
        same_image.and_then(|workload| workload.spec.app.as_ref()).map_or("", |app| &app.digest);
    set(spec, kept);

    let is_local = spec.task.container.pull == PullPolicy::Never || !kept.contains('@');
    let staying = same_image.filter(|workload| workload.spec.same_process(spec));
    match wanted {
        Some(digest) if staying.is_none_or(|workload| workload.digest != *digest) => {
            set(spec, digest)
        }
        // No pull can move an image that has no registry, so a new version asks its nodes again.
        None if staying.is_none() && is_local => set(spec, ""),
        _ => {}
    }
}

/// What a deploy does to one workload.
pub(crate) struct Planned {
    pub change: MemberChange,
    /// The workload now, unless it is being removed.
    pub current: Option<Current>,
    /// Workloads on their way out that must be gone before it can run.
    pub displaced: Vec<String>,
    /// By the address of each route that it takes over, the member that has it now.
    pub taken_routes: BTreeMap<String, String>,
    /// The addresses of the app's present routes that have one of its own below them, if it changes.
    pub routes_above: BTreeSet<String>,
    /// The addresses of its present routes whose protection changes.
    pub reguarded_routes: BTreeSet<String>,
    /// An earlier workload of its name that is being removed.
    predecessor: Option<Current>,
}

/// What a deploy does to an app. The lists of members follow those of the document.
pub(crate) struct DeployPlan {
    pub workloads: Vec<Planned>,
    pub steps: Vec<MemberChange>,
    pub schedules: Vec<MemberChange>,
    /// The members that leave, and the workloads among them that exist.
    pub removed: Vec<(MemberChange, Option<Current>)>,
    pub scope: Scope,
}

impl Planned {
    fn new(change: MemberChange, current: Option<Current>) -> Self {
        Self {
            change,
            current,
            displaced: Vec::new(),
            taken_routes: BTreeMap::new(),
            routes_above: BTreeSet::new(),
            reguarded_routes: BTreeSet::new(),
            predecessor: None,
        }
    }
}

/// The members of an app that exist and are not among `staying`.
pub(crate) fn removals(
    tx: &mut Tx,
    row: &AppRow,
    staying: &[Member],
) -> Result<Vec<(MemberChange, Option<Current>)>> {
    let mut found = Vec::new();
    for member in row.members.iter().filter(|member| !member.is_among(staying)) {
        let (tenant, name) = (&row.tenant, &member.name);
        let workload = match member.kind {
            Kind::Workload => own_workload(tx, tenant, &row.name, name)?,
            _ => None,
        };
        let exists = match member.kind {
            Kind::Workload => workload.is_some(),
            Kind::Schedule => palisade_batch::apps::schedule(tx, tenant, name)?
                .is_some_and(|schedule| schedule.app() == Some(&row.name)),
            Kind::Step | Kind::Volume => true,
        };
        if exists {
            found.push((MemberChange::new(member, Change::Removed), workload));
        }
    }
    Ok(found)
}

impl DeployPlan {
    /// Compares the members with the cluster, and completes their specs. Steps are `Unchanged` so far.
    pub(crate) fn new(
        tx: &mut Tx,
        row: &AppRow,
        resolved: &mut Resolved,
        digests: &BTreeMap<String, String>,
        scope: &Scope,
    ) -> Result<Self> {
        let (tenant, app, members) = (&row.tenant, &row.name, resolved.members());
        check_names(tx, row, &members)?;
        let removed = removals(tx, row, &members)?;

        let mut workloads = Vec::new();
        for Item { member, spec: desired, .. } in &mut resolved.workloads {
            let found = claim_workload(tx, tenant, app, &member.name)?;
            let predecessor = found.clone().filter(|workload| workload.is_removing);
            let current = found.filter(|workload| !workload.is_removing);
            if !scope.touches(&member.service) {
                // The checks of the whole app must see it as it is, which may be scaled or stopped.
                if let Some(now) = &current {
                    desired.spec = now.spec.clone();
                }
                workloads.push(Planned::new(MemberChange::new(member, Change::Unchanged), current));
                continue;
            }

            scope.mark_recreation(&member.service, &mut desired.spec, current.as_ref());
            desired.complete(tx.view(), current.as_ref())?;
            pin(&mut desired.spec, current.as_ref(), digests.get(&member.service));
            let mut change = MemberChange::new(member, change_of(desired, current.as_ref()));
            if let Some(now) = current.as_ref()
                && change.change == Change::Updated
            {
                change.differences = differences::between(&now.spec, &desired.spec);
            }

            let leaving = removed.iter().filter_map(|(_, workload)| workload.as_ref());
            let displaced = leaving.filter(|old| {
                desired.displaces(&old.spec)
                    && !current.as_ref().is_some_and(|now| is_beside(now, desired))
            });
            let displaced = displaced.map(|old| old.spec.name.clone()).collect();
            workloads.push(Planned { displaced, predecessor, ..Planned::new(change, current) });
        }

        let mut schedules = Vec::new();
        for Item { member, spec, .. } in &resolved.schedules {
            schedules.push(match claim_schedule(tx, tenant, app, &member.name)? {
                _ if !scope.touches(&member.service) => {
                    MemberChange::new(member, Change::Unchanged)
                }
                None => MemberChange::new(member, Change::Created),
                Some(now) if now == *spec => MemberChange::new(member, Change::Unchanged),
                Some(now) => MemberChange {
                    differences: differences::between(&now, spec),
                    ..MemberChange::new(member, Change::Updated)
                },
            });
        }

        let steps =
            resolved.steps.iter().map(|item| MemberChange::new(&item.member, Change::Unchanged));
        let mut plan =
            Self { workloads, steps: steps.collect(), schedules, removed, scope: scope.clone() };
        plan.find_taken_routes(resolved);
        Ok(plan)
    }

    /// Whether the deploy applies a workload of this short name.
    pub(crate) fn applies(&self, service: &str) -> bool {
        self.scope.touches(service)
            && self.workloads.iter().any(|planned| planned.change.service == service)
    }

    fn existing(&self) -> impl Iterator<Item = &Current> {
        let staying = self.workloads.iter().filter_map(|planned| planned.current.as_ref());
        staying.chain(self.removed.iter().filter_map(|(_, workload)| workload.as_ref()))
    }

    fn find_taken_routes(&mut self, resolved: &Resolved) {
        let mut holders: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for workload in self.existing() {
            for route in &workload.spec.routes {
                holders.entry(route.address()).or_default().insert(workload.spec.name.clone());
            }
        }

        for (planned, item) in self.workloads.iter_mut().zip(&resolved.workloads) {
            if !self.scope.touches(&item.member.service) {
                continue;
            }
            let wanted = item.spec.spec.routes.iter().filter(|route| route.move_to.is_empty());
            let present = planned.current.iter().flat_map(|workload| &workload.spec.routes);
            for old in present.filter(|route| route.is_guarded()) {
                let is_same = |new: &RouteEntry| {
                    (new.address(), &new.allow, &new.basic_auth, &new.forward_auth)
                        == (old.address(), &old.allow, &old.basic_auth, &old.forward_auth)
                };
                if !item.spec.spec.routes.iter().any(is_same) {
                    planned.reguarded_routes.insert(old.address());
                }
            }

            for address in wanted.map(RouteEntry::address) {
                if planned.change.change != Change::Unchanged {
                    let cuts = address
                        .match_indices('/')
                        .flat_map(|(at, _)| [&address[..at], &address[..=at]]);
                    let above =
                        cuts.filter(|prefix| *prefix != address && holders.contains_key(*prefix));
                    planned.routes_above.extend(above.map(str::to_owned));
                }
                // After a deploy that failed, the specs of both may have the route.
                let mut all = holders.get(&address).into_iter().flatten();
                let other = all.find(|name| **name != item.member.name);
                if let Some(holder) = other {
                    planned.taken_routes.insert(address, holder.clone());
                }
            }
        }
    }

    /// All members and what happens to them, those that leave first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &MemberChange> {
        let removed = self.removed.iter().map(|(change, _)| change);
        let workloads = self.workloads.iter().map(|planned| &planned.change);
        removed.chain(workloads).chain(&self.steps).chain(&self.schedules)
    }

    /// Makes every change in a transaction that is thrown away, so that what a step would refuse is refused now.
    pub(crate) fn rehearse(
        &mut self,
        cx: &MethodContext,
        tx: &Tx,
        (tenant, resolved): (&str, &Resolved),
        assumed: &[String],
    ) -> Result<()> {
        for change in self.changes() {
            authorize(cx, tx, tenant, change)?;
        }

        let cx = &without_if_match(cx);
        let mut trial = Tx::new(tx.view().clone());
        let mut quota = Tx::new(tx.view().clone());
        for (change, workload) in &mut self.removed {
            let Some(workload) = workload else { continue };
            change.plan = Some(apps::start_removal(cx, &mut trial, workload)?);
            apps::forget(&cx.context, &mut trial, workload)?;
            if self.workloads.iter().any(|planned| planned.displaced.contains(&change.name)) {
                apps::forget(&cx.context, &mut quota, workload)?;
            }
        }

        for (planned, item) in self.workloads.iter().zip(&resolved.workloads) {
            if let Some(old) = &planned.predecessor {
                apps::forget(&cx.context, &mut trial, old)?;
                apps::forget(&cx.context, &mut quota, old)?;
            }
            if let Some(now) = &planned.current {
                let kept: BTreeSet<_> =
                    item.spec.spec.routes.iter().map(RouteEntry::address).collect();
                apps::release_routes(&cx.context, &mut trial, now, |route| {
                    !kept.contains(&route.address())
                })?;
            }
        }

        for (planned, item) in self.workloads.iter_mut().zip(&resolved.workloads) {
            if matches!(planned.change.change.known(), Some(Change::Unchanged | Change::Started)) {
                continue;
            }
            let plan =
                item.spec.deploy(cx, &mut trial, assumed).map_err(|error| located(item, error))?;
            planned.change.plan = Some(plan);
            item.spec.charge(&cx.context, &mut quota, planned.current.as_ref())?;
        }

        let specs = Vec::from_iter(resolved.workloads.iter().map(|item| &item.spec.spec));
        apps::admit_shared_failover(&cx.context, tx.view(), &specs)?;
        palisade_contract::harms::check(&cx.context, &mut trial)?;
        self.rehearse_tasks(cx, (&mut trial, &mut quota), (tenant, resolved), assumed)
    }

    fn rehearse_tasks(
        &self,
        cx: &MethodContext,
        (trial, quota): (&mut Tx, &mut Tx),
        (tenant, resolved): (&str, &Resolved),
        assumed: &[String],
    ) -> Result<()> {
        for (step, item) in self.steps.iter().zip(&resolved.steps) {
            if step.change != Change::Run {
                continue;
            }
            let spec = with_default_limits(trial.view(), item.spec.clone())?;
            let admitted = OneOff::new(&spec).admit(&cx.context, trial);
            apps::assuming(admitted, tenant, assumed).map_err(|error| located(item, error))?;
            // From the second deploy on, a step runs beside all workloads.
            let fits = OneOff::new(&spec).check_quota_beside_workloads(quota);
            fits.map_err(|error| located(item, error))?;
        }

        for (schedule, item) in self.schedules.iter().zip(&resolved.schedules) {
            if schedule.change == Change::Unchanged {
                continue;
            }
            let applied = palisade_batch::apps::apply(cx, trial, item.spec.clone());
            apps::assuming(applied, tenant, assumed).map_err(|error| located(item, error))?;
        }
        Ok(())
    }
}

/// Whether a deploy has nothing to change in a spec.
pub(crate) fn is_same(now: &WorkloadSpec, wanted: &WorkloadSpec) -> bool {
    let mut wanted = wanted.clone();
    crate::stored::ignore_new_wave_size(now, &mut wanted);
    now.same_meaning(&wanted)
}

pub(crate) fn change_of(desired: &Desired, current: Option<&Current>) -> Change {
    match current {
        None => Change::Created,
        Some(now) if is_same(&now.spec, &desired.spec) && !now.is_halted => Change::Unchanged,
        Some(_) => Change::Updated,
    }
}

/// Whether a workload already has the ports and volumes that it wants, so that it runs beside whatever else has them.
fn is_beside(now: &Current, desired: &Desired) -> bool {
    now.spec.ports == desired.spec.ports && now.spec.task.mounts == desired.spec.task.mounts
}

/// `APP-1`: refuses names that another app has reserved, and shared volumes that would be a plain workload's.
pub(crate) fn check_names(tx: &mut Tx, row: &AppRow, members: &[Member]) -> Result<()> {
    for member in members.iter().filter(|member| !member.is_among(&row.members)) {
        let owners = tx.by_index(&APPS, BY_MEMBER, &scoped(&row.tenant, &member.name))?;
        if let Some((_, other)) = owners.iter().find(|(_, other)| other.name != row.name) {
            return Err(taken("the name", &member.name, Some(&other.name)));
        }
    }

    let namesake = apps::current(tx, &row.tenant, &row.name)?.map(|workload| workload.spec);
    if let Some(spec) = namesake
        && spec.app.is_none()
        && spec.task.mounts.iter().any(|mount| mount.shared)
    {
        return Err(taken("workload", &spec.name, None));
    }
    Ok(())
}

/// `If-Match` is about the app, and not about its members.
pub(crate) fn without_if_match(cx: &MethodContext) -> MethodContext {
    MethodContext {
        context: cx.context.clone(),
        principal: cx.principal.clone(),
        request_id: cx.request_id.clone(),
        dry_run: cx.dry_run,
        if_match: None,
    }
}

/// Says which member an error is about.
fn located<T>(item: &Item<T>, mut error: Error) -> Error {
    if error.problems.is_empty() {
        error.detail = format!("{}: {}", item.member.service, error.detail);
        return error;
    }
    for problem in &mut error.problems {
        problem.pointer.insert_str(0, &item.at);
    }
    Error::invalid(error.problems)
}
