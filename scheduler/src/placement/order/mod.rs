//! Who gets capacity next: the order of a pool's pending requests, by the [`Rule`]s in turn.
//!
//! Each grant changes the shares of one job and one tenant, and so can change who is next. Jobs are ranked by their
//! first claim within their tenant, and tenants by their first job, so a grant moves one entry of each ranking.
//!
//! # Invariants
//! - `ORDER-1` The order depends only on the claims, on what is held, and on the scale.
//! - `ORDER-2` A task's priority is compared only with those of its tenant's other tasks.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use palisade_state::planted;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::share::{Held, Scale, Usage};

/// A rule of the queue. Each decides only among requests that the earlier rules find equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "QueueRule")]
pub enum Rule {
    /// A request for which capacity is kept comes first.
    Reservation,
    /// The workload with the higher priority comes first. Tasks count as priority 0.
    Priority,
    /// The replacement of a service's instance comes first.
    Replacement,
    /// The tenant with the smallest weighted share comes first.
    TenantShare,
    /// Among the tasks of one tenant, the higher priority comes first.
    TaskPriority,
    /// Within a tenant, the job or workload with the smallest share comes first.
    JobShare,
    /// The longest wait comes first. The wait of a tenant or a job starts again when it gives capacity back,
    /// so those with equal shares take turns.
    Oldest,
}

impl Rule {
    /// Its name in responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Reservation => "reservation",
            Self::Priority => "priority",
            Self::Replacement => "replacement",
            Self::TenantShare => "tenantShare",
            Self::TaskPriority => "taskPriority",
            Self::JobShare => "jobShare",
            Self::Oldest => "oldest",
        }
    }
}

/// A clause that says why a request waits behind another.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reservation => "capacity is kept for another request",
            Self::Priority => "a higher priority comes first",
            Self::Replacement => "the replacement of a service's instance comes first",
            Self::TenantShare => "another tenant has a smaller share",
            Self::TaskPriority => "a task of the same tenant has a higher priority",
            Self::JobShare => "other work of the same tenant has a smaller share",
            Self::Oldest => "another request has waited longer",
        })
    }
}

/// Equal pending requests.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    /// Their tenant.
    pub tenant: Arc<str>,
    /// Their job or workload.
    pub job: Arc<str>,
    /// See [`Rule::Reservation`].
    pub is_reserved: bool,
    /// See [`Rule::Priority`].
    pub priority: i64,
    /// They follow a standby, whose capacity is kept. It counts within their priority, because any spec can ask for it.
    pub fails_over: bool,
    /// See [`Rule::Replacement`].
    pub is_replacement: bool,
    /// See [`Rule::TaskPriority`]. `None` unless they are tasks.
    pub task_priority: Option<i64>,
    /// The revision since which their tenant has waited with them. See [`Rule::Oldest`].
    pub tenant_since: u64,
    /// The same for their job.
    pub job_since: u64,
    /// What each of them counts as.
    pub each: Usage,
    /// How many there are.
    pub count: usize,
}

/// The fields of a [`Claim`] that come before shares, from `is_reserved` to `is_replacement`. In all keys the least is first.
type Class = Reverse<(bool, i64, bool, bool)>;
/// A claim within its job: class, task priority and number. The number is also its age.
type ClaimKey = (Class, Reverse<i64>, usize);
/// The share of a job or a tenant, and since when it has waited.
type Turn = (u64, u64);
/// A job within its tenant: the key of its first claim, with the job's turn before the number.
type JobKey = (Class, Reverse<i64>, Turn, usize);
/// A tenant: the class of its first claim, its turn, and that claim's number.
type TenantKey = (Class, Turn, usize);

#[derive(Debug)]
struct Entry {
    key: ClaimKey,
    tenant: usize,
    job: usize,
    claim: Claim,
    granted: usize,
    is_set_aside: bool,
}

#[derive(Debug, Default)]
struct Job {
    held: Usage,
    claims: BTreeSet<ClaimKey>,
}

#[derive(Debug, Default)]
struct Tenant {
    held: Usage,
    weight: u32,
    /// Apart from `workloads`, because of `ORDER-2`.
    tasks: BTreeSet<JobKey>,
    workloads: BTreeSet<JobKey>,
}

/// The queue of a pool. Claims are known by their numbers, which are their positions in the list given to [`Order::new`].
#[derive(Debug)]
pub struct Order {
    total: Usage,
    entries: Vec<Entry>,
    jobs: Vec<Job>,
    tenants: Vec<Tenant>,
    line: BTreeSet<TenantKey>,
}

impl Order {
    /// Orders claims, which are given with the oldest first.
    #[must_use]
    pub fn new(claims: Vec<Claim>, held: &Held, scale: &Scale) -> Self {
        let (entries, jobs, tenants, line) = Default::default();
        let mut order = Self { total: scale.total.clone(), entries, jobs, tenants, line };
        let (mut tenants, mut jobs) = (BTreeMap::new(), BTreeMap::new());
        for (number, claim) in claims.into_iter().enumerate() {
            let is_task = claim.task_priority.is_some();
            let tenant = *tenants.entry(claim.tenant.clone()).or_insert_with_key(|name| {
                let (held, weight) = (held.tenants.of(name), scale.weight(name));
                order.tenants.push(Tenant { held, weight, ..Tenant::default() });
                order.tenants.len() - 1
            });
            let job = *jobs.entry((tenant, is_task, claim.job.clone())).or_insert_with_key(
                |(.., name)| {
                    order.jobs.push(Job { held: held.jobs.of(name), ..Job::default() });
                    order.jobs.len() - 1
                },
            );
            let class = Reverse((
                claim.is_reserved,
                claim.priority,
                claim.fails_over,
                claim.is_replacement,
            ));
            order.entries.push(Entry {
                key: (class, Reverse(claim.task_priority.unwrap_or(0)), number),
                tenant,
                job,
                claim,
                granted: 0,
                is_set_aside: false,
            });
            order.change(number, |_, _| {});
        }
        order
    }

    /// The claim whose request is next.
    #[must_use]
    pub fn first(&self) -> Option<usize> {
        self.line.first().map(|(.., number)| *number)
    }

    /// How many requests of a claim have been granted.
    #[must_use]
    pub fn granted(&self, number: usize) -> usize {
        self.entries[number].granted
    }

    /// Counts one request of a claim as placed.
    pub fn grant(&mut self, number: usize) {
        self.change(number, |entry, held| {
            entry.granted += 1;
            held.into_iter().for_each(|held| held.add(&entry.claim.each));
        });
    }

    /// Takes back so many grants of a claim.
    pub fn revoke(&mut self, number: usize, count: usize) {
        self.change(number, |entry, held| {
            entry.granted -= count;
            for held in held {
                (0..count).for_each(|_| held.remove(&entry.claim.each));
            }
        });
    }

    /// Takes a claim out of the order, as when no more of it fits.
    pub fn set_aside(&mut self, number: usize) {
        self.change(number, |entry, _| entry.is_set_aside = true);
    }

    /// The rule by which a claim is not next. `None` if it is next.
    #[must_use]
    pub fn holds_back(&self, number: usize) -> Option<Rule> {
        let first = &self.entries[self.first().filter(|first| *first != number)?];
        let own = &self.entries[number];
        let (Reverse(ahead), (Reverse(class), task_priority, _)) = (first.key.0, own.key);
        let best_task =
            self.tenants[own.tenant].tasks.first().filter(|_| own.claim.task_priority.is_some());
        let best_job = self.first_job(own.tenant).map(|(.., (share, _), _)| share);
        let rules = [
            (Rule::Reservation, ahead.0 != class.0),
            (Rule::Priority, ahead.1 != class.1),
            (Rule::Reservation, ahead.2 != class.2),
            (Rule::Replacement, ahead.3 != class.3),
            (Rule::TenantShare, self.tenant_share(first.tenant) < self.tenant_share(own.tenant)),
            (Rule::TaskPriority, best_task.is_some_and(|best| best.1 < task_priority)),
            (Rule::JobShare, best_job.is_some_and(|best| best < self.job_share(own.job))),
        ];
        Some(rules.into_iter().find(|(_, applies)| *applies).map_or(Rule::Oldest, |(rule, _)| rule))
    }

    fn share(&self, held: &Usage, weight: u32) -> u64 {
        if planted::named("queue-first-come") { 0 } else { held.share(&self.total, weight) }
    }

    fn tenant_share(&self, tenant: usize) -> u64 {
        self.share(&self.tenants[tenant].held, self.tenants[tenant].weight)
    }

    fn job_share(&self, job: usize) -> u64 {
        self.share(&self.jobs[job].held, 1)
    }

    fn job_key(&self, job: usize) -> Option<JobKey> {
        let (class, task_priority, number) = *self.jobs[job].claims.first()?;
        let turn = (self.job_share(job), self.entries[number].claim.job_since);
        Some((class, task_priority, turn, number))
    }

    /// The first of a tenant's tasks or the first of its workloads, whatever the priority of that task.
    fn first_job(&self, tenant: usize) -> Option<JobKey> {
        let Tenant { tasks, workloads, .. } = &self.tenants[tenant];
        let firsts = tasks.first().into_iter().chain(workloads.first()).copied();
        firsts.min_by_key(|(class, _, turn, number)| (*class, *turn, *number))
    }

    fn tenant_key(&self, tenant: usize) -> Option<TenantKey> {
        let (class, .., number) = self.first_job(tenant)?;
        Some((class, (self.tenant_share(tenant), self.entries[number].claim.tenant_since), number))
    }

    /// Changes a claim and what its job and its tenant hold, and ranks all three again.
    fn change(&mut self, number: usize, change: impl FnOnce(&mut Entry, [&mut Usage; 2])) {
        let Entry { tenant, job, key, .. } = self.entries[number];
        let (old_job, old_tenant) = (self.job_key(job), self.tenant_key(tenant));
        let entry = &mut self.entries[number];
        change(entry, [&mut self.jobs[job].held, &mut self.tenants[tenant].held]);
        let waits = entry.granted < entry.claim.count && !entry.is_set_aside;
        let is_task = entry.claim.task_priority.is_some();
        replace(&mut self.jobs[job].claims, Some(key), waits.then_some(key));

        let new_job = self.job_key(job);
        let Tenant { tasks, workloads, .. } = &mut self.tenants[tenant];
        replace(if is_task { tasks } else { workloads }, old_job, new_job);

        let new_tenant = self.tenant_key(tenant);
        replace(&mut self.line, old_tenant, new_tenant);
    }
}

/// Yields the claim of each request in turn, as if all were placed and nothing ended.
impl Iterator for Order {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        let number = self.first()?;
        self.grant(number);
        Some(number)
    }
}

fn replace<K: Ord>(set: &mut BTreeSet<K>, old: Option<K>, new: Option<K>) {
    if let Some(old) = old {
        set.remove(&old);
    }
    set.extend(new);
}
