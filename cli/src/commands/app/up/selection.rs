//! Decides which members of an app a deploy is about, and what it does to each.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use super::request::Request;
use crate::{
    commands::{
        app::{
            compose_model::ComposeModel,
            power,
            project::{ProjectFlags, names, workloads_mut},
            responses::{AppRecord, Change, Member, Plan},
        },
        responses::document::{Condition, Document, Spec},
    },
    output::{Failure, Outcome},
};

/// The `part` of a request, which the reference of apps describes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Selection {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only: Option<BTreeSet<String>>,
    pub remove: BTreeSet<String>,
    pub keep: BTreeSet<String>,
    pub recreate: BTreeSet<String>,
    pub start_only: BTreeSet<String>,
    pub fail_fast: bool,
}

/// The workload of a document that has a service as its sidecar.
pub(in crate::commands::app) fn main_of(document: &Value, service: &str) -> Option<String> {
    Document::of(document).sidecar(service).map(|(workload, _)| workload.name.clone())
}

/// The services of the Compose files, whatever their profiles.
pub(in crate::commands::app) fn declared(project: &ProjectFlags) -> Outcome<BTreeSet<String>> {
    let all = ProjectFlags { profiles: vec!["*".to_owned()], ..project.clone() };
    let model = all.model()?.unwrap_or_default();
    Ok(ComposeModel::of(&model).services.into_keys().collect())
}

/// The member of a document that runs a service, which can be one of its sidecars.
pub(in crate::commands::app) fn member_of(document: &Value, service: &str) -> Outcome<String> {
    let all = members(document);
    if all.contains(service) {
        return Ok(service.to_owned());
    }
    if let Some(main) = main_of(document, service) {
        return Ok(main);
    }
    Err(Failure::usage(format!("no such service: {service}"))
        .hint(format!("choose from: {}", Vec::from_iter(all).join(", "))))
}

pub(super) fn members(document: &Value) -> BTreeSet<String> {
    names(document).map(|(_, name)| name.to_owned()).collect()
}

/// What these members wait for, directly or not.
fn dependencies(document: &Document, of: &BTreeSet<String>) -> BTreeSet<String> {
    of.iter().flat_map(|member| power::needs(document, member).into_keys()).collect()
}

fn workload_mut<'a>(document: &'a mut Value, service: &str) -> Option<(Spec, &'a mut Value)> {
    workloads_mut(document).find(|(spec, _)| spec.name == service)
}

/// A service's workload, if that exists and is not being removed.
fn live_workload<'a>(app: &'a AppRecord, service: &str) -> Option<&'a Member> {
    app.workload(service).filter(|member| !member.is_missing() && member.state != "removing")
}

impl Request {
    /// The members that the command line names, or else all.
    pub fn named(&self, document: &Value) -> Outcome<BTreeSet<String>> {
        if self.create.services.is_empty() {
            return Ok(members(document));
        }
        self.create.services.iter().map(|service| member_of(document, service)).collect()
    }

    /// The app need not exist.
    pub(super) fn select(&self, document: &Value, app: &AppRecord) -> Outcome<Selection> {
        let named = self.named(document)?;
        let document = &Document::of(document);
        let mut chosen =
            if self.up.no_deps { BTreeSet::new() } else { dependencies(document, &named) };
        if !self.only_dependencies {
            chosen.extend(named.iter().cloned());
        }
        if self.up.no_start {
            chosen.retain(|service| document.workload(service).is_some());
        }

        let mut selection =
            Selection { fail_fast: self.is_compose || self.start_only, ..Selection::default() };
        for service in &chosen {
            let is_forced = if named.contains(service) {
                self.create.force_recreate || self.up.renew_anon_volumes
            } else {
                self.up.always_recreate_deps
            };
            // Compose starts each container that has exited.
            let runs_again = document.steps.iter().any(|step| step.spec.name == *service)
                && (self.is_compose || self.create.services.contains(service));
            if is_forced || runs_again {
                selection.recreate.insert(service.clone());
            }
            if document.workload(service).is_none() {
                continue;
            }

            if self.create.no_recreate && live_workload(app, service).is_some() {
                selection.keep.insert(service.clone());
            }
            let mut conditions =
                named.iter().filter_map(|user| document.after.get(user)?.get(service));
            let is_awaited = conditions.any(|condition| *condition == Condition::Healthy);
            if self.start_only && !(self.only_dependencies && is_awaited) {
                selection.start_only.insert(service.clone());
            }
        }
        selection.only = self.is_partial.then_some(chosen);
        Ok(selection)
    }

    /// Puts the numbers of instances into the document.
    pub(super) fn set_counts(&self, document: &mut Value, selection: &Selection) -> Outcome {
        for (spec, workload) in workloads_mut(document) {
            // Compose undoes a `scale`. The cluster would keep the count that a document leaves out.
            if self.is_compose && spec.lacks_count() {
                workload["count"] = 1.into();
            }
        }

        for wanted in &self.create.scale {
            let service = &wanted.service;
            member_of(document, service)?;
            let is_chosen = selection.chosen(document).contains(service);
            let why = match workload_mut(document, service) {
                None => "it runs once, on a schedule or as a sidecar",
                Some(_) if !is_chosen => "it is not among the services to deploy",
                Some((spec, _)) if spec.autoscale.is_some() => "it is autoscaled",
                Some((_, workload)) => {
                    workload["count"] = wanted.count.into();
                    continue;
                }
            };
            return Err(Failure::usage(format!("cannot scale {service}, because {why}")));
        }
        Ok(())
    }
}

impl Selection {
    /// Makes it the `part` of a request. A plain `up` has none.
    pub fn add_to(&self, document: &mut Value) {
        if *self != Self::default() {
            document["part"] = json!(self);
        }
    }

    /// The members that are deployed.
    pub fn chosen(&self, document: &Value) -> BTreeSet<String> {
        self.only.clone().unwrap_or_else(|| members(document))
    }

    /// Limits a partial deploy to starting the workloads that exist.
    pub(crate) fn keep_deployed(&mut self, app: &AppRecord) {
        let mut live = self.only.take().unwrap_or_default();
        live.retain(|service| live_workload(app, service).is_some());
        self.start_only.retain(|service| live.contains(service));
        self.recreate.clear();
        self.keep.clone_from(&live);
        self.only = Some(live);
    }

    /// `--no-start`: leaves out what a plan does not change, and keeps new instances stopped.
    pub(crate) fn hold_back(&mut self, document: &mut Value, app: &AppRecord, plan: &Plan) {
        let mut changed = BTreeSet::new();
        for member in &plan.members {
            if !matches!(member.change.known(), Some(Change::Created | Change::Updated)) {
                continue;
            }
            let service = member.service.clone();
            let is_running =
                live_workload(app, &service).is_some_and(|workload| !workload.is_stopped());
            if (!is_running || member.replaces_instances())
                && let Some((_, workload)) = workload_mut(document, &service)
            {
                workload["wanted"] = "offline".into();
            }
            changed.insert(service);
        }

        for services in [&mut self.keep, &mut self.recreate, &mut self.start_only] {
            services.retain(|service| changed.contains(service));
        }
        self.only = Some(changed);
    }

    /// `depends_on.restart`: also replaces the deployed services that ask for it when a plan replaces their dependency.
    pub(crate) fn add_restarts(&mut self, document: &Value, model: &ComposeModel, plan: &Plan) {
        let replaced = plan.members.iter().filter(|member| member.replaces_instances());
        let replaced = BTreeSet::from_iter(replaced.map(|member| member.service.clone()));
        for service in &self.chosen(document) - &self.keep {
            let Some(declared) = model.services.get(&service) else { continue };
            let mut awaited = declared.depends_on.iter();
            if !replaced.contains(&service)
                && awaited.any(|(other, dependency)| dependency.restart && replaced.contains(other))
            {
                self.recreate.insert(service);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::app::{
        project::keep_single_counts,
        up::{CreateFlags, UpFlags},
    };

    fn shop() -> Value {
        json!({
            "workloads": [{"name": "db"}, {"name": "web", "sidecars": [{"name": "my-proxy"}]}, {"name": "worker"}],
            "steps": [{"spec": {"name": "migrate"}}],
            "after": {"web": {"migrate": "completed"}, "migrate": {"db": "healthy"}},
        })
    }

    fn up(service: &str) -> Request {
        let create = CreateFlags { services: vec![service.to_owned()], ..CreateFlags::default() };
        Request::new(ProjectFlags::default(), create, UpFlags::default())
    }

    fn part(request: &Request) -> Value {
        json!(request.select(&shop(), &AppRecord::default()).unwrap())
    }

    #[test]
    fn a_plain_up_has_no_part() {
        assert_eq!(part(&Request::default()), json!(Selection::default()));
    }

    #[test]
    fn dependencies_are_deployed_and_not_recreated() {
        let mut request = up("my_proxy");
        request.create.force_recreate = true;
        assert_eq!(part(&request)["only"], json!(["db", "migrate", "web"]));
        assert_eq!(part(&request)["recreate"], json!(["web"]));
        request.up.no_deps = true;
        assert_eq!(part(&request)["only"], json!(["web"]));
        assert!(up("wbe").select(&shop(), &AppRecord::default()).is_err());
    }

    #[test]
    fn a_command_waits_for_the_health_that_its_service_asks_for() {
        let request = Request { only_dependencies: true, start_only: true, ..up("migrate") };
        assert_eq!(part(&request)["only"], json!(["db"]));
        assert_eq!(part(&request)["startOnly"], json!([]));
    }

    #[test]
    fn no_start_neither_stops_nor_starts_an_unchanged_service() {
        let members = [("db", "unchanged"), ("web", "created"), ("worker", "started")];
        let members =
            members.map(|(service, change)| json!({"service": service, "change": change}));
        let (mut selection, mut document) = (Selection::default(), shop());
        let plan = Plan::sample(json!({ "members": members }));
        selection.hold_back(&mut document, &AppRecord::default(), &plan);
        assert_eq!(json!(selection.only), json!(["web"]));
        assert_eq!(document["workloads"][1]["wanted"], "offline");
    }

    #[test]
    fn a_service_can_ask_to_restart_with_its_dependency() {
        let asking = |restart: bool| json!({"depends_on": {"db": {"restart": restart}}});
        let model = json!({"services": {"web": asking(true), "worker": asking(false)}});
        let plan = json!({"members": [{"service": "db", "plan": {"restart": ["shop-db-1"]}}]});
        let mut selection = Selection::default();
        selection.add_restarts(&shop(), &ComposeModel::of(&model), &Plan::sample(plan));
        assert_eq!(json!(selection.recreate), json!(["web"]));
    }

    #[test]
    fn other_commands_repeat_the_count_of_compose_unless_it_was_scaled() {
        let (mut deployed, mut document) = (shop(), shop());
        let request = Request { is_compose: true, ..Request::default() };
        request.set_counts(&mut deployed, &Selection::default()).unwrap();

        let members = json!([{"service": "db", "desired": 1}, {"service": "web", "desired": 3}]);
        let app = AppRecord::sample(json!({ "members": members }));
        keep_single_counts(&mut document, &deployed, &app);
        assert_eq!(document["workloads"][0], deployed["workloads"][0]);
        assert!(document["workloads"][1]["count"].is_null());
    }
}
