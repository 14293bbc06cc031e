//! The spec of a command's service as the user's files have it, for a run that does not use the deployed one.

use palisade_client::Client;
use palisade_contract::node::InstancePhase;
use palisade_node_config::volume_names;
use serde_json::{Value, json};

use crate::{
    commands::{
        app::{
            data, images, items, power,
            project::{Project, ProjectFlags, names},
            responses::Instance,
            secrets,
        },
        responses::{
            Volume,
            document::{Document, Requirement, Spec, secrets_in, volumes_in},
            lenient,
        },
        uploads::{DirectoryFlags, ImageChoices, Mode, each_volume_mount},
    },
    output::{self, Exit, Failure, Outcome},
};

/// A service of a project that has been read.
pub(super) struct Local {
    pub project: Project,
    service: String,
    /// The pointer to its spec in the document.
    at: String,
}

impl Local {
    /// `None` if the files have no such workload, step or schedule.
    pub async fn read(
        client: &Client,
        flags: &ProjectFlags,
        service: &str,
    ) -> Outcome<Option<Self>> {
        let place = |project: &Project| {
            names(&project.document).find(|(_, name)| *name == service).map(|(at, _)| at)
        };
        let is_schedule = |at: &String| at.starts_with("/schedules/");

        let mut project = Box::pin(flags.read(client)).await?;
        if flags.one_off.is_none() && place(&project).as_ref().is_some_and(is_schedule) {
            let as_step = ProjectFlags { one_off: Some(service.to_owned()), ..flags.clone() };
            project = Box::pin(as_step.read(client)).await?;
        }
        check_may_run(&project, service)?;
        let at = place(&project).filter(|at| !is_schedule(at));
        Ok(at.map(|at| Self { project, service: service.to_owned(), at }))
    }

    pub(crate) fn is_step(&self) -> bool {
        self.at.starts_with("/steps/")
    }

    pub fn spec(&self) -> Spec {
        lenient::read(self.project.document.pointer(&self.at).unwrap_or(&Value::Null))
    }

    /// Refuses ports that the task would not get, or would wait for.
    pub fn check_ports(&self) -> Outcome {
        let (app, service) = (&self.project.current, &self.service);
        if self.is_step() {
            return Err(Failure::usage(format!(
                "{service} is a one-off step or has a schedule, so it cannot publish ports"
            )));
        }

        let deployed = Document::of(&self.project.deployed);
        for port in self.spec().fixed_ports() {
            for member in &app.members {
                let publishes = deployed
                    .workload(&member.service)
                    .is_some_and(|spec| spec.fixed_ports().any(|other| other == port));
                // An instance that has finished has given its ports back.
                let has_ports = |instance: &Instance| {
                    !matches!(
                        instance.status.phase.known(),
                        Some(InstancePhase::Exited | InstancePhase::Failed)
                    )
                };
                if publishes && app.instances_of(member).any(has_ports) {
                    let holder = &member.service;
                    let detail = format!(
                        "port {port} is already allocated to {holder}, which keeps it even while stopped"
                    );
                    return Err(Failure::new(Exit::Conflict, detail).hint(format!(
                        "choose another port with --publish, or first run `palisade down {holder}`"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Says where the files go that the command writes to a directory of `--volume`.
    pub(crate) fn warn_of_copies(&self, given: &[String]) {
        for target in given.iter().filter_map(|mount| mount.split(':').nth(1)) {
            for mount in self.spec().task.mounts {
                if let Some(volume) = &mount.volume
                    && mount.path == target.trim_end_matches('/')
                    && !mount.from_image
                    && !mount.read_only
                {
                    let volume = volume_names::shared(&self.project.target.name, volume);
                    output::warn(
                        output::Harmless,
                        format!(
                            "what is written to {target} stays in the volume {volume}; `palisade volume cp` fetches it"
                        ),
                    );
                }
            }
        }
    }

    /// Builds and sends what only this service needs. Returns its spec, and the document's `volumes`.
    /// The `current` volumes have their directories' files already, which no seed must replace.
    pub async fn prepare(
        self,
        client: &Client,
        mut choices: ImageChoices,
        current: &[String],
    ) -> Outcome<(Value, Value)> {
        let Self { mut project, service, at } = self;
        let checked =
            data::check_directories(&project.current.json, &project.deployed, &project.document);
        checked.map_err(|failure| {
            failure.hint(format!("{service} would not see the app's data; mount the same directories as the deployed services"))
        })?;

        keep_needs_of(&mut project, &at, current);
        let missing = secrets::choose(client, &mut project).await?;
        // A command deploys neither its image nor its data.
        project.history = None;
        let directories = DirectoryFlags::default();
        choices.only = Some([service.clone()].into());
        Box::pin(images::prepare(client, &mut project, Mode::Send, directories, &choices)).await?;
        secrets::store(client, &project, missing).await?;

        let (app, document) = (&project.current, &project.document);
        let mut spec = document.pointer(&at).cloned().unwrap_or_default();
        each_volume_mount(&mut spec, |volume, _, mount| {
            if current.iter().any(|name| name == volume)
                && let Some(fields) = mount.as_object_mut()
            {
                fields.remove("seed");
            }
        });
        drop_absent_peers(&mut spec, document, &power::deployed(app, &[]));

        let together = items(document, "together");
        let peers = app.members.iter().filter(|member| together.contains(&json!(member.service)));
        let placed = peers
            .flat_map(|peer| app.instances_of(peer))
            .find(|instance| !instance.node_name.is_empty());
        if together.contains(&json!(service))
            && let Some(instance) = placed
        {
            spec["placement"]["includes"] = json!([instance.node_name]);
        }
        Ok((spec, json!(items(document, "volumes"))))
    }
}

/// Refuses a step for clones in any other app. The cluster does so when it converts the files, but some projects are
/// converted here.
fn check_may_run(project: &Project, service: &str) -> Outcome {
    let steps = Document::of(&project.document).steps;
    let is_for_clones =
        steps.iter().any(|step| step.spec.name == service && step.only_in.is_some());
    if !is_for_clones || project.current.clone.is_some() {
        return Ok(());
    }
    let detail =
        format!("{service} runs only in clones, and app {} is not one", project.target.name);
    Err(Failure::new(Exit::Conflict, detail).hint("`palisade app clone` creates one"))
}

/// A required name that the app lacks would lead to a workload of that name outside the app.
fn drop_absent_peers(spec: &mut Value, document: &Value, deployed: &[String]) {
    let Some(Value::Array(requires)) = spec.get_mut("requires") else { return };
    requires.retain(|entry| {
        let Requirement { name, from } = lenient::read(entry);
        let provider = entry.as_str().or(from.as_deref()).unwrap_or(&name);
        let is_of_project = names(document).any(|(_, name)| name == provider);
        !is_of_project || deployed.iter().any(|name| name == provider)
    });
}

/// Drops the secrets and files that the member at a pointer does not need. A task brings no seed to a deployed volume that is in use.
fn keep_needs_of(project: &mut Project, at: &str, current: &[String]) {
    let secrets = secrets_in(project.document.pointer(at).unwrap_or(&Value::Null));
    project.retain_secrets(&secrets);
    if let Some(record) = &mut project.record {
        // A command leaves no record.
        record.missing.retain(|name| secrets.contains(name));
    }

    let Some(app) = &mut project.compose else { return };
    let below = format!("{at}/");
    let is_needed =
        |pointers: &[String]| pointers.iter().any(|pointer| pointer.starts_with(&below));
    let deployed = volumes_in(&project.deployed);
    let is_filled = |name: &String| {
        let found = Volume::find(
            &project.current.volumes,
            &volume_names::shared(&project.target.name, name),
        );
        found.is_some_and(|found| found.used) && (current.contains(name) || deployed.contains(name))
    };
    app.seeds
        .retain(|seed| is_needed(&seed.pointers) && !seed.volume.as_ref().is_some_and(is_filled));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_is_not_deployed_is_not_looked_up_outside_the_app() {
        let document = json!({"workloads": [{"name": "db"}, {"name": "cache"}]});
        let mut spec = json!({"requires": [{"name": "db"}, {"name": "cache"}, {"name": "redis", "from": "cache"}, "mail"]});
        drop_absent_peers(&mut spec, &document, &["db".to_owned()]);
        assert_eq!(spec["requires"], json!([{"name": "db"}, "mail"]));
    }
}
