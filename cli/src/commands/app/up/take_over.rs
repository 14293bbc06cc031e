//! Asks what to do about a project that Docker Compose has on a node. The cluster finds it, decides whether the app
//! may start without it, and takes it over.

use std::collections::{BTreeMap, BTreeSet};

use palisade_apps::api::State as DeployState;
use palisade_client::{Call, Client, edge};
use palisade_node_config::volume_names::{DIRECTORY_PREFIX, shared};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Request;
use crate::{
    commands::{
        app::{
            project::{Project, names},
            responses::{parse, printable},
        },
        responses::{
            document::{Document, VolumeEntry, at_any_depth},
            lenient,
        },
        uploads::TakenDirectories,
    },
    output::{self, Exit, Failure, Outcome, say},
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Found {
    projects: Vec<Offer>,
    unchecked: Vec<String>,
    verdict: Verdict,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Verdict {
    refusal: Option<String>,
    hint: String,
}

impl Found {
    /// Why the app may not start without the projects' data.
    fn refusal(&self) -> Option<Failure> {
        let Verdict { refusal, hint } = &self.verdict;
        Some(Failure::new(Exit::Conflict, printable(refusal.as_ref()?)).hint(printable(hint)))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Offer {
    name: String,
    node_name: String,
    running: bool,
    /// The request that takes it over, which goes back to the cluster as it is. Null if the caller may not make it.
    take_over: Value,
    warnings: Vec<String>,
    unlocated: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TakeOver {
    volumes: BTreeMap<String, String>,
}

impl Offer {
    fn title(&self) -> String {
        let state = if self.running { "running" } else { "stopped" };
        let title = format!("the {state} project {} on node {}", self.name, self.node_name);
        printable(&title)
    }

    /// For each volume of the app, the directory or Docker volume that has its data.
    fn volumes(&self) -> BTreeMap<String, String> {
        lenient::read::<TakeOver>(&self.take_over).volumes
    }

    fn show(&self) {
        say(format!("Docker Compose has {}", self.title()));
        for (volume, source) in &self.volumes() {
            let kind = if source.starts_with('/') { "the directory" } else { "Docker's volume" };
            say(format!("  {kind} {} has the data for {}", printable(source), printable(volume)));
        }
    }

    /// Says what would stay behind, and refuses if that is a whole directory.
    fn check(&self) -> Outcome {
        for warning in &self.warnings {
            output::warn(output::Harmless, printable(warning));
        }
        if self.unlocated.is_empty() {
            return Ok(());
        }
        let volumes = self.unlocated.join(", ");
        let detail = format!(
            "the project has no containers that show where the files for {} are",
            printable(&volumes)
        );
        Err(Failure::new(Exit::Conflict, detail).hint(
            "run `docker compose create` in its directory on the server, and try again; or pass --start-empty",
        ))
    }

    /// Puts it into the document. The local files of the directories that it brings are not sent.
    fn accept(&self, project: &mut Project) -> TakenDirectories {
        project.document["takeOver"] = self.take_over.clone();
        let name = &project.target.name;
        let prefix = shared(name, DIRECTORY_PREFIX);
        let directories =
            self.volumes().into_keys().filter(|volume| format!("{volume}-").starts_with(&prefix));
        let mut taken: TakenDirectories = directories.map(|volume| (volume, None)).collect();

        let Some(app) = &mut project.compose else { return taken };
        app.seeds.retain(|seed| {
            let found =
                seed.volume.as_ref().and_then(|volume| taken.get_mut(&shared(name, volume)));
            let Some(path) = found else { return true };
            *path = Some(seed.path.clone());
            let volume = seed.volume.as_deref().unwrap_or_default();
            // The converter's note that the directory goes to this volume has no code.
            app.notes.retain(|note| !note.message.contains(&format!(" volume {volume},")));
            for pointer in &seed.pointers {
                if let Some(Value::Object(mount)) = project.document.pointer_mut(pointer) {
                    mount.remove("seed");
                }
            }
            false
        });
        taken
    }
}

/// The names of a document's members and volumes.
fn outline(document: &Value) -> BTreeSet<String> {
    let mut all = BTreeSet::from_iter(names(document).map(|(_, name)| name.to_owned()));
    for VolumeEntry { volume, name, .. } in at_any_depth(document) {
        if !volume.is_empty() {
            all.insert(format!("{volume:?} {name:?}"));
        }
    }
    all
}

/// Whether the app's last deploy has succeeded with all these services and volumes, so that nobody need be asked.
fn is_routine(project: &Project) -> bool {
    project.current.is_up()
        && project.current.history.first().is_some_and(|deploy| deploy.state == DeployState::Done)
        && outline(&project.document).is_subset(&outline(&project.deployed))
}

impl Request {
    /// Settles whether the deploy of the `chosen` services takes a project over.
    pub(super) async fn settle_take_over(
        &self,
        client: &Client,
        project: &mut Project,
        chosen: &BTreeSet<String>,
    ) -> Outcome<TakenDirectories> {
        if self.create.start_empty {
            project.document["startEmpty"] = true.into();
            return Ok(TakenDirectories::new());
        }
        let found = self.find_compose(client, project, chosen).await?;
        // Otherwise the deploy looks again, and has this warning itself.
        if self.up.take_over.is_some() && !found.unchecked.is_empty() {
            let nodes = found.unchecked.join(", ");
            output::warn(
                output::Harmless,
                format!("cannot look for data of Docker Compose on {}", printable(&nodes)),
            );
        }
        let offer = self.choose_offer(project, &found).await?;
        Ok(offer.map(|offer| offer.accept(project)).unwrap_or_default())
    }

    async fn find_compose(
        &self,
        client: &Client,
        project: &Project,
        chosen: &BTreeSet<String>,
    ) -> Outcome<Found> {
        // For spec files, the cluster looks by itself, and then names --take-over.
        let is_relevant = project.compose.is_some() || self.up.take_over.is_some();
        let has_nothing_to_ask = self.up.use_data.is_none() && is_routine(project);
        if !is_relevant || self.project.is_preview || has_nothing_to_ask {
            return Ok(Found::default());
        }
        let services = Vec::from_iter(chosen.iter().chain(&self.project.services));
        let node = self.up.take_over.clone().flatten();
        let mut input = json!({"document": project.document, "services": services, "node": node});
        if let Some(tenant) = Document::of(&project.document).tenant {
            input["tenant"] = tenant.into();
        }
        if let Some(whose) = &self.up.use_data {
            input["useData"] = whose.as_str().into();
        }
        let call = Call::post_query(format!("{}/find-compose", project.target.path()));
        let response = client.call(call.json(input)).await;
        parse(&response.map_err(|error| project.explain(error.into()))?.body)
    }

    async fn choose_offer<'a>(
        &self,
        project: &Project,
        found: &'a Found,
    ) -> Outcome<Option<&'a Offer>> {
        let (app, is_asked) = (&project.target.name, self.up.take_over.is_some());
        let (offers, refusal) = (found.projects.as_slice(), found.refusal());
        let refuse =
            |detail: String, hint: &str| Err(Failure::new(Exit::Conflict, detail).hint(hint));
        let titles = Vec::from_iter(offers.iter().map(Offer::title)).join(", and ");
        let offer = match offers {
            [] if is_asked => {
                return refuse(
                    format!("found no Compose project with data for a new volume of app {app}"),
                    "the app needs the project's name or directory, which `docker compose ls -a` shows; if it has its data already, omit \
                     --take-over, or replace that data with --use-data compose",
                );
            }
            [] => return Ok(None),
            _ if !is_asked && refusal.is_none() => {
                output::warn(
                    output::Harmless,
                    format!(
                        "Docker Compose has {titles}, which keeps its ports; --take-over stops it"
                    ),
                );
                return Ok(None);
            }
            [offer] => offer,
            _ => {
                let hint =
                    "choose one with --take-over=NODE or --app PROJECT, or pass --start-empty";
                return refuse(format!("Docker Compose has {titles}"), hint);
            }
        };

        offer.show();
        let is_whole = self.project.services.is_empty() && !self.up.no_start;
        if is_whole && !offer.take_over.is_null() {
            offer.check()?;
            let question = "Copy its data, stop its containers, and start the app in their place?";
            if is_asked || edge::asked(question).await == Some(true) {
                return Ok(Some(offer));
            }
        }
        match refusal {
            Some(refusal) => Err(refusal),
            None => refuse(
                format!("app {app} cannot take that project over"),
                "ask a cluster admin to run `palisade up --take-over` for the whole app",
            ),
        }
    }
}
