//! Settles which images a deploy runs: builds, pull policies, logins, and tags that have moved on the nodes.

pub(super) mod docker_login;
pub(super) mod logins;
pub(super) mod selection;

use std::{fs, path::Path};

use palisade_apps::api::GET_MOVED_TAGS;
use palisade_client::Client;
use palisade_compose::{App, to_app_name};
use serde_json::{Map, Value};

use super::{
    mounts::refuse_replaced_data,
    project::{Project, names},
    responses::AppRecord,
};
use crate::{
    commands::{
        responses::{document::Task, lenient},
        uploads::{self, Build, Checkout, DirectoryFlags, ImageChoices, Mode, Pull, counterpart},
    },
    output::{self, Outcome},
};

/// Marks a workload whose pull policy comes from `--pull never`, and not from its files.
const OVERRIDE_LABEL: &str = "palisade.pull-override";

/// Builds images and packs directories, and puts their digests, the pull policy and the logins into the document.
pub(super) async fn prepare(
    client: &Client,
    project: &mut Project,
    mode: Mode,
    directories: DirectoryFlags,
    choices: &ImageChoices,
) -> Outcome {
    Box::pin(refuse_replaced_data(client, project, mode)).await?;
    if let Some(app) = &mut project.compose {
        if project.is_copy && choices.build == Build::Always {
            use_own_tags(app);
        }
        let tenant = project.target.whose.tenant.as_deref();
        app.document = project.document.take();
        let deploys = &project.current.history;
        let (directory, roles) = (&project.directory, &project.roles);
        let checkout =
            project.history.as_mut().map(|history| Checkout { history, deploys, directory, roles });
        let prepared =
            Box::pin(uploads::prepare(client, tenant, app, mode, directories, choices, checkout))
                .await;
        project.document = app.document.take();
        prepared?;
    }

    let mut tasks = pulled_tasks(&project.document);
    tasks.retain(|pointer| choices.includes(&project.document, pointer));
    if let Some(pull) = choices.pull {
        override_policy(&mut project.document, &project.deployed, &tasks, pull);
    } else {
        keep_override(&mut project.document, &project.deployed, &project.current, &tasks);
    }
    if choices.with_registry_auth {
        logins::store(client, project, &tasks, mode != Mode::Send).await?;
    }
    logins::attach(client, project, &tasks).await?;

    // After the builds, which can move a tag that another service uses.
    add_rebuilt(client, project).await
}

/// Keeps the builds of a preview or a staging copy from moving the local tags that the original is deployed from. A tag
/// that a Dockerfile of the project builds on has to move.
fn use_own_tags(app: &mut App) {
    let mut dockerfiles = String::new();
    for build in &app.builds {
        let path =
            Path::new(&build.context).join(build.dockerfile.as_deref().unwrap_or("Dockerfile"));
        // The build reports a Dockerfile that cannot be read.
        dockerfiles
            .extend(build.dockerfile_inline.clone().or_else(|| fs::read_to_string(path).ok()));
        dockerfiles.push('\n');
    }
    let bases = dockerfiles.lines().filter(|line| line.to_ascii_lowercase().contains("from"));
    let bases = Vec::from_iter(
        bases.flat_map(|line| line.split([' ', '='])).map(|word| word.trim_end_matches(":latest")),
    );

    for (service, image) in app.builds.iter_mut().flat_map(|build| &mut build.images) {
        image.tags.clear();
        if !bases.contains(&image.name.trim_end_matches(":latest")) {
            image.name = format!("{}-{}", app.name, to_app_name(service));
        }
    }
}

/// The pointers of the tasks whose image is not an upload. A sidecar with its main task's image follows that task.
fn pulled_tasks(document: &Value) -> Vec<String> {
    let list = |at: String| {
        let count = document.pointer(&at).and_then(Value::as_array).map_or(0, Vec::len);
        (0..count).map(move |position| format!("{at}/{position}"))
    };
    let image = |task: &str| output::text(document, &format!("{task}/image"));

    let mut tasks = Vec::new();
    for (member, _) in names(document) {
        for spec in list(format!("{member}/steps")).chain([member]) {
            let main = format!("{spec}/task");
            let others = list(format!("{spec}/init")).chain(list(format!("{spec}/sidecars")));
            tasks.extend(others.filter(|other| image(other) != image(&main)));
            tasks.push(main);
        }
    }
    tasks.retain(|task| {
        image(task)
            .is_some_and(|image| !image.starts_with(palisade_node_config::uploads::IMAGE_PREFIX))
    });
    tasks
}

/// A task's `container`, which is added if it is absent. The replica reports one that is not an object.
fn container_of<'a>(document: &'a mut Value, task: &str) -> Option<&'a mut Map<String, Value>> {
    let fields = document.pointer_mut(task)?.as_object_mut()?;
    fields.entry("container").or_insert_with(|| serde_json::json!({})).as_object_mut()
}

/// The deployed version of the task at a pointer, unless its image changes.
fn deployed_with_same_image(document: &Value, task: &str, deployed: &Value) -> Option<Task> {
    let before: Task = lenient::read(counterpart(document, task, deployed)?);
    let now: Task = lenient::read(document.pointer(task)?);
    (before.image == now.image).then_some(before)
}

fn override_policy(document: &mut Value, deployed: &Value, tasks: &[String], pull: Pull) {
    if pull == Pull::Always {
        document["pull"] = true.into();
        return;
    }
    for task in tasks {
        // A deployed image is not pulled again, and a new policy would only replace its instances.
        let is_settled = deployed_with_same_image(document, task, deployed)
            .is_some_and(|before| before.container.pull.is_none());
        let container = format!("{task}/container");
        if pull == Pull::Never && !is_settled {
            forbid_pull(document, task);
        } else if let Some(Value::Object(fields)) = document.pointer_mut(&container) {
            fields.remove("pull");
        }
    }
}

/// The pointer of a task's workload. A step or a schedule has none.
fn workload_of(task: &str) -> Option<String> {
    let (position, _) = task.strip_prefix("/workloads/")?.split_once('/')?;
    Some(format!("/workloads/{position}"))
}

fn forbid_pull(document: &mut Value, task: &str) {
    let Some(container) = container_of(document, task) else { return };
    let written = container.insert("pull".to_owned(), "never".into());
    if written.is_none()
        && let Some(at) = workload_of(task)
        && let Some(Value::Object(workload)) = document.pointer_mut(&at)
        && let Value::Object(labels) =
            workload.entry("labels").or_insert_with(|| serde_json::json!({}))
    {
        labels.insert(OVERRIDE_LABEL.to_owned(), "never".into());
    }
}

/// Repeats an earlier `--pull never` where nothing needs a pull, because another policy would replace the instances.
fn keep_override(document: &mut Value, deployed: &Value, app: &AppRecord, tasks: &[String]) {
    for task in tasks {
        let Some(at) = workload_of(task) else { continue };
        let labels = counterpart(document, &format!("{at}/labels"), deployed);
        let is_marked = labels.is_some_and(|labels| labels[OVERRIDE_LABEL] == "never");
        let is_same = deployed_with_same_image(document, task, deployed)
            .is_some_and(|before| before.container.pull.as_deref() == Some("never"));
        let has_policy = document.pointer(&format!("{task}/container/pull")).is_some();

        let service = output::cell(document, &format!("{at}/name"));
        if is_marked && is_same && !has_policy && is_running(app, &service) {
            forbid_pull(document, task);
        }
    }
}

/// Whether a service has instances, and each has a process.
fn is_running(app: &AppRecord, service: &str) -> bool {
    let Some(member) = app.member(service) else { return false };
    let count = app.instances_of(member).count();
    count > 0 && super::power::with_process(app, &[service.to_owned()]).len() == count
}

/// Adds the new digests of the images that were rebuilt under their tags since the last deploy.
async fn add_rebuilt(client: &Client, project: &mut Project) -> Outcome {
    if !project.current.exists() {
        return Ok(());
    }

    let moved = match client.fetch(GET_MOVED_TAGS, &project.target.selector()).await {
        // The app has just been removed.
        Err(error) if error.is("NOT_FOUND") => return Ok(()),
        response => response?.value,
    };

    for warning in moved.warnings.iter() {
        output::warn(output::Harmless, warning);
    }
    if !moved.images.is_empty() {
        project.document["images"] = serde_json::json!(moved.images);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_task_with_an_image_of_a_registry_is_found() {
        let sidecars = json!([{"image": "web"}, {"image": "proxy"}, {}]);
        let document = json!({
            "workloads": [{"name": "web", "task": {"image": "web"}, "sidecars": sidecars}],
            "steps": [{"spec": {"name": "built", "task": {"image": "palisade.local/a@sha256:0"}}}],
            "schedules": [{"name": "nightly", "steps": [{"task": {"image": "tool"}}]}],
        });
        let expected =
            ["/workloads/0/sidecars/1", "/workloads/0/task", "/schedules/0/steps/0/task"];
        assert_eq!(pulled_tasks(&document), expected);
    }

    #[test]
    fn pull_never_replaces_no_service_whose_image_is_deployed() {
        let service = |name: &str, image: &str| json!({"name": name, "task": {"image": image, "container": {}}});
        let deployed = json!({"workloads": [service("web", "web:1"), service("db", "db")]});
        let mut document = json!({"workloads": [service("db", "db"), service("web", "web:2")]});
        let tasks = pulled_tasks(&document);
        override_policy(&mut document, &deployed, &tasks, Pull::Never);
        assert_eq!(document["workloads"][0], service("db", "db"));
        assert_eq!(document["workloads"][1]["task"]["container"]["pull"], "never");
    }

    #[test]
    fn a_plain_up_keeps_the_flags_policy_only_while_the_service_runs() {
        let written = json!({"workloads": [{"name": "web", "task": {"image": "web"}}]});
        let (tasks, mut deployed) = (pulled_tasks(&written), written.clone());
        override_policy(&mut deployed, &Value::Null, &tasks, Pull::Never);
        let next = |deployed: &Value, phase: &str| {
            let app = json!({
                "members": [{"kind": "workload", "service": "web", "name": "shop-web"}],
                "instances": [{"workload": "shop-web", "status": {"phase": phase, "pid": 7}}],
            });
            let mut document = written.clone();
            keep_override(&mut document, deployed, &AppRecord::sample(app), &tasks);
            document
        };
        assert_eq!(next(&deployed, "healthy"), deployed);
        assert_eq!(next(&deployed, "failed"), written);

        // The policy was in the files, and the user has removed it.
        deployed["workloads"][0]["labels"] = json!({});
        assert_eq!(next(&deployed, "healthy"), written);
    }
}
