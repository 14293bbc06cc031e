//! Brings back the built images and sent files of an app that no node has.

use std::collections::BTreeMap;

use palisade_apps::api::State as DeployState;
use palisade_client::{BASE, Call, Client, segment};
use palisade_node_config::uploads::{IMAGE_PREFIX, hex_of};
use palisade_uploads::api::{GET_UPLOAD, OneUpload};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{
        app::responses::AppRecord,
        job::follow,
        responses::document::{Mount, Task, at_any_depth},
        volume::say_outputs,
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

const NAME_CHARS_MAX: usize = 128;

#[derive(Serialize)]
pub(super) struct Wanted {
    digest: String,
    name: String,
    /// It only fills a new volume, so a restored app can run without it.
    optional: bool,
}

/// The uploads that an app names, by digest.
#[derive(Default)]
pub(super) struct Uploads(BTreeMap<String, Wanted>);

impl Uploads {
    /// Those of the newest deploy, and of the last successful one, which may be what runs.
    pub(crate) async fn of_app(client: &Client, whose: &Whose, app: &AppRecord) -> Outcome<Self> {
        let mut uploads = Self::default();
        // What the app ran before its last removal is not needed any more.
        let mut deploys = app.history.iter().take_while(|deploy| !deploy.is_removal());
        let newest = deploys.clone().next().map(|deploy| deploy.version);
        let good =
            deploys.find(|deploy| deploy.state == DeployState::Done).map(|deploy| deploy.version);

        for version in newest.into_iter().chain(good.filter(|_| good != newest)) {
            let call = Call::get(format!("{BASE}/apps/{}/document", segment(&app.name)));
            let call = whose.say(call.query("version", version));
            uploads.collect(&client.call(call).await?.body);
        }
        Ok(uploads)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn collect(&mut self, document: &Value) {
        for image in at_any_depth::<Task>(document).into_iter().filter_map(|task| task.image) {
            let built = image.strip_prefix(IMAGE_PREFIX).and_then(|rest| rest.split_once('@'));
            if let Some((name, digest)) = built {
                self.add(digest, name, false);
            }
        }
        for Mount { seed, path, volume, .. } in at_any_depth(document) {
            if let Some(digest) = seed.filter(|_| !path.is_empty()) {
                let is_of_volume = volume.is_some_and(|name| !name.is_empty());
                self.add(&digest, &format!("files-for{path}"), is_of_volume);
            }
        }
    }

    fn add(&mut self, digest: &str, name: &str, optional: bool) {
        if hex_of(digest).is_none() {
            return;
        }
        let mut name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-");
        name.truncate(NAME_CHARS_MAX);
        let new = Wanted { digest: digest.to_owned(), name, optional };
        self.0.entry(digest.to_owned()).or_insert(new).optional &= optional;
    }

    /// Returns why the app still lacks some, if it does.
    pub async fn restore(
        &self,
        session: &Session,
        client: &Client,
        whose: &Whose,
    ) -> Outcome<Option<Failure>> {
        if self.is_empty() {
            return Ok(None);
        }

        let input = json!({ "uploads": Vec::from_iter(self.0.values()) });
        let call = whose.say(Call::post(format!("{BASE}/upload-restores")).json(input));
        let job = match client.call(call).await {
            // The cluster has no store.
            Err(error) if error.is("NOT_FOUND") || error.is("INVALID_STATE") => {
                let mut lost = self.lost(client, whose).await?;
                lost.retain(|upload| !upload.optional);
                let reason = Failure::from(error).detail;
                return Ok(lost.first().map(|upload| {
                    Failure::new(Exit::Error, format!("cannot restore {}: {reason}", upload.name))
                }));
            }
            response => match follow::submitted(session, response?) {
                Ok(job) => job,
                Err(held) => return Ok(Some(held)),
            },
        };

        let failure = follow::failure_at_end(session, client, &job).await?;
        say_outputs(client, &job).await?;
        Ok(failure)
    }

    /// Says what [`Uploads::restore`] would look for in the stores.
    pub async fn preview(&self, client: &Client, whose: &Whose) -> Outcome {
        for upload in self.lost(client, whose).await? {
            output::say(format!("would restore upload {}, if a backup has it", upload.name));
        }
        Ok(())
    }

    /// Those that no connected node has, according to the cluster's records.
    pub async fn lost(&self, client: &Client, whose: &Whose) -> Outcome<Vec<&Wanted>> {
        let mut lost = Vec::new();
        for upload in self.0.values() {
            let request = OneUpload { digest: upload.digest.clone(), tenant: whose.tenant.clone() };
            let is_on_a_node = match client.fetch(GET_UPLOAD, &request).await {
                Err(error) if error.is("NOT_FOUND") => false,
                response => response?.is_on_a_node(),
            };
            if !is_on_a_node {
                lost.push(upload);
            }
        }
        Ok(lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_needs_its_built_images_and_mounted_files_but_not_the_seeds_of_volumes() {
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let mut uploads = Uploads::default();
        uploads.collect(&json!({"workloads": [{
            "task": {"image": format!("{IMAGE_PREFIX}web@{a}"), "mounts": [
                {"path": "/static", "seed": b}, {"volume": "data", "path": "/data", "seed": c},
            ]},
            "sidecars": [{"image": format!("redis@{d}")}],
        }]}));
        let found = Vec::from_iter(uploads.0.values().map(|one| (&*one.name, one.optional)));
        assert_eq!(found, [("web", false), ("files-for-static", false), ("files-for-data", true)]);
    }
}
