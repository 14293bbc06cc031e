//! What a name means to `logs` and `why` when it is not that of a workload, an instance or a node.

pub(in crate::commands) mod arguments;

use palisade_client::{BASE, Call, Client, segment, typed};
use palisade_contract::scope;
use palisade_workloads::api::GET_WORKLOAD;
use serde_json::Value;

use super::{
    responses::{AppRecord, Identity, parse, parse_all},
    target::AppFlags,
};
use crate::{
    commands::responses::Workload,
    kinds,
    output::{Exit, Failure, Outcome, word},
    qualified::is_id,
    session::Whose,
};

/// The resource that a name resolves to, with its record.
pub(in crate::commands) enum Named {
    App(Box<AppRecord>),
    Schedule(Value),
    Job(Value),
    /// A workload, and the name of one of its sidecars or init tasks.
    Task(Box<Workload>, String),
}

/// The kind that a name states, as `-o name` prints it, and the rest. Such a name means nothing of another kind, and
/// no service of this directory's app.
pub(in crate::commands) fn stated(given: &str) -> (Option<&str>, &str) {
    match given.split_once('/') {
        Some((kind @ ("workload" | "instance" | "node" | "app" | "schedule"), name)) => {
            (Some(kind), name)
        }
        _ => (None, given),
    }
}

/// Tells `KIND/NAME` and `TENANT/NAME` from `WORKLOAD/TASK`. That gets a dot, or a replica would read it as a tenant's.
pub(in crate::commands) async fn printed_or_task(
    client: &Client,
    given: &str,
    whose: &Whose,
) -> Outcome<String> {
    let (first, second) = match given.split_once('/') {
        None | Some(("workload" | "instance", _)) => return Ok(given.to_owned()),
        Some(("job", id)) if is_id(id) => return Ok(id.to_owned()),
        Some(parts) => parts,
    };
    let workloads = workloads(client, whose).await?;
    let task = given.replace('/', ".");

    if !kinds::is_printed(first) {
        if means_task(&workloads, first, second) {
            return Ok(task);
        }
        crate::hints::note(first);
        return Ok(given.to_owned());
    }

    // A workload can be named after a kind, as in `app/proxy`.
    let is_task =
        workloads.iter().any(|workload| workload.name == first && workload.has_task(second));
    let (Some(kind), _) = stated(given) else {
        return if is_task { Ok(task) } else { Err(kinds::wrong_kind(first)) };
    };
    if !is_task {
        return Ok(given.to_owned());
    }

    let records: Vec<Identity> = parse_all(&list(client, kind, whose).await?)?;
    if records.iter().any(|record| record.name == second) {
        let detail =
            format!("{given} is both the {kind} {second} and a task of the workload {first}");
        let hint = format!("write {task} for the task, or {second} for the {kind}");
        return Err(Failure::new(Exit::Conflict, detail).hint(hint));
    }
    Ok(task)
}

/// Whether `first/second` is a workload's task, perhaps misspelled, and not a tenant's resource.
fn means_task(workloads: &[Workload], first: &str, second: &str) -> bool {
    let is_tenant = workloads.iter().any(|workload| workload.tenant == first);
    workloads
        .iter()
        .any(|workload| workload.name == first && (!is_tenant || workload.has_task(second)))
}

/// Lists the records of a kind. Empty if the caller may not list them.
async fn list(client: &Client, kind: &str, whose: &Whose) -> Outcome<Vec<Value>> {
    match client.list(whose.say(Call::get(format!("{BASE}/{kind}s")))).await.map_err(Failure::from)
    {
        Err(failure) if matches!(failure.exit, Exit::Denied | Exit::NotFound) => Ok(Vec::new()),
        listed => listed,
    }
}

async fn workloads(client: &Client, whose: &Whose) -> Outcome<Vec<Workload>> {
    let bodies = list(client, "workload", whose).await?;
    bodies.into_iter().map(|body| Ok(typed::read(GET_WORKLOAD, body)?)).collect()
}

/// The whole record of an `app` or a `schedule`.
pub(in crate::commands) async fn read(
    client: &Client,
    kind: &str,
    name: &str,
    whose: &Whose,
) -> Outcome<Option<Named>> {
    let (whose, name) = whose.split(name)?;
    let mut tenants = Vec::new();
    for record in list(client, kind, &whose).await? {
        if parse::<Identity>(&record)?.name == name {
            tenants.push(Whose::of(&record).tenant.unwrap_or_default());
        }
    }

    let tenant = scope::only(kind, name, &tenants).map_err(|error| Failure {
        hint: error.hint.map(Into::into),
        ..Failure::new(Exit::of(error.code), error.detail)
    })?;
    if tenant.is_none() {
        return Ok(None);
    }

    let whose = Whose { tenant };
    let record = client.call(whose.say(Call::get(format!("{BASE}/{kind}s/{name}")))).await?.body;
    Ok(Some(if kind == "app" {
        Named::App(Box::new(AppRecord::new(record)?))
    } else {
        Named::Schedule(record)
    }))
}

/// A sidecar or an init task is named alone, or as `WORKLOAD/TASK`.
pub(in crate::commands) async fn find(
    client: &Client,
    name: &str,
    whose: &Whose,
) -> Outcome<Option<Named>> {
    match stated(name) {
        (Some(kind @ ("app" | "schedule")), name) => return read(client, kind, name, whose).await,
        (Some(_), _) => return Ok(None),
        (None, _) => {}
    }

    if name.starts_with("jb_") {
        let call = whose.say(Call::get(format!("{BASE}/jobs/{}", segment(name))));
        return Ok(Some(Named::Job(client.call(call).await?.body)));
    }
    for kind in ["app", "schedule"] {
        if let Some(found) = read(client, kind, name, whose).await? {
            return Ok(Some(found));
        }
    }

    let (owner, task) = match name.split_once('.') {
        Some((owner, task)) => (Some(owner), task),
        None => (None, name),
    };
    let mut found = workloads(client, whose).await?;
    found.retain(|workload| {
        owner.is_none_or(|owner| workload.name == owner) && workload.has_task(task)
    });

    if let [first, _, ..] = &found[..] {
        let hint =
            format!("name one, such as {}/{task}, and its --tenant if it has one", first.name);
        return Err(Failure::new(
            Exit::Conflict,
            format!("{} workloads have a task {task:?}", found.len()),
        )
        .hint(hint));
    }
    Ok(found.pop().map(|workload| Named::Task(Box::new(workload), task.to_owned())))
}

/// A member or an instance of an app.
pub(in crate::commands) struct AppPart {
    /// The app's record.
    pub app: AppRecord,
    pub kind: String,
    /// Its full name.
    pub name: String,
}

/// The service or instance of this name in the app of this directory.
pub(in crate::commands) async fn service(
    client: &Client,
    name: &str,
    whose: &Whose,
) -> Outcome<Option<AppPart>> {
    let flags = AppFlags { whose: whose.clone(), ..AppFlags::default() };
    let Some(target) = flags.find(&[])? else { return Ok(None) };
    let app = target.find_own(client).await?;

    let full = format!("{}-{}", target.name, palisade_compose::to_app_name(name));
    let (kind, name) = if let Some(member) = app.member(name) {
        (word(&member.kind), member.name.clone())
    } else if app.instances.iter().any(|instance| instance.name == full) {
        ("instance".to_owned(), full)
    } else {
        return Ok(None);
    };
    Ok(Some(AppPart { app, kind, name }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_with_a_slash_is_a_task_or_else_a_tenants() {
        let spec = json!({"sidecars": [{"name": "proxy"}]});
        let all = ["web", "shop"].map(|name| json!({"name": name, "tenant": "shop", "spec": spec}));
        let all = Vec::from_iter(all.into_iter().map(crate::samples::record));
        assert!(means_task(&all, "shop", "proxy") && means_task(&all, "web", "porxy"));
        assert!(!means_task(&all, "shop", "web") && !means_task(&all, "_", "web"));
    }
}
