//! Decides which image a run gets, remembers the images that this node pulled, and removes those that are not used.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use bollard::query_parameters::RemoveImageOptions;
use palisade_node_config::{
    images,
    uploads::{IMAGE_PREFIX, UploadId},
};
use palisade_proto::agent::{Container, PullPolicy};
use serde::{Deserialize, Serialize};

use super::{
    Inner,
    api::{self, Image},
    connection::Connection,
    lock, now_ms,
    pull::Request,
    reference::Reference,
};
use crate::{
    driver::{Problem, Start, passable, prepare::io_problem, read_json, write_json},
    system::{
        blocking,
        space::{Level, Space},
    },
};

/// An image that was used this recently is kept even when the disk is full, since a restart may be about to need it.
const PRESSURE_KEEP_MS: u64 = 120_000;
/// The same, when a new image would not fit otherwise.
const URGENT_KEEP_MS: u64 = 5000;
/// How far the stored time of an image's last use may lag.
const USE_PRECISION_MS: u64 = 600_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Pulled {
    /// The references by which it was pulled.
    names: BTreeSet<String>,
    used_at_ms: u64,
    /// The secrets with which it was pulled; `None` stands for a pull without credentials.
    secrets: BTreeSet<Option<String>>,
    /// The uploads from which it was loaded.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    uploads: BTreeSet<UploadId>,
    /// The [keys](images::key) of the names under which it has run.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    keys: BTreeSet<u32>,
}

impl Pulled {
    /// Whether it is public, or the tenant has pulled or sent it itself.
    fn is_open_to(&self, tenant: &str) -> bool {
        let own = format!("{tenant}/");
        self.secrets.iter().any(|secret| secret.as_ref().is_none_or(|name| name.starts_with(&own)))
            || self.uploads.iter().any(|upload| upload.tenant() == tenant)
    }
}

/// The images that this node pulled, by id. Others belong to the operator: any workload may use them, and they are kept.
pub(super) struct Ledger {
    path: PathBuf,
    images: BTreeMap<String, Pulled>,
    saved_at_ms: u64,
    /// The condition that lists the images. It can be read while the ledger is locked.
    pub(super) listed: Arc<std::sync::Mutex<Option<Problem>>>,
}

impl Ledger {
    pub(super) fn load(root: &Path) -> Result<Self, Problem> {
        let path = root.join("images.json");
        let images = read_json(&path).map_err(|error| io_problem("cannot read images", &error))?;
        let images = images.unwrap_or_default();
        let ledger = Self { path, images, saved_at_ms: 0, listed: Arc::default() };
        ledger.list();
        Ok(ledger)
    }

    fn list(&self) {
        let mut by_use = Vec::from_iter(self.images.values());
        by_use.sort_by_key(|image| std::cmp::Reverse(image.used_at_ms));
        let keys = by_use.into_iter().flat_map(|image| &image.keys).take(images::REPORTED_MAX);
        let keys = BTreeSet::from_iter(keys);
        *lock(&self.listed) = (!keys.is_empty())
            .then(|| Problem::new(images::CONDITION, serde_json::json!(keys).to_string()));
    }

    /// Notes the name under which an image runs, so that placement can prefer this node for it.
    pub(super) async fn runs_as(&mut self, id: &str, reference: &str) -> Result<(), Problem> {
        let is_new = |image: &mut Pulled| image.keys.insert(images::key(reference));
        if self.images.get_mut(id).is_some_and(is_new) { self.save().await } else { Ok(()) }
    }

    async fn save(&mut self) -> Result<(), Problem> {
        self.list();
        let (path, images) = (self.path.clone(), self.images.clone());
        self.saved_at_ms = now_ms();
        let write = move || {
            path.parent().map(passable).transpose()?;
            write_json(&path, &images)
        };
        blocking(write).await.flatten().map_err(|error| io_problem("cannot record images", &error))
    }

    pub(super) async fn pulled(
        &mut self,
        id: &str,
        by: &Request,
        is_new: bool,
    ) -> Result<(), Problem> {
        if !is_new && !self.images.contains_key(id) {
            return Ok(());
        }
        let image = self.images.entry(id.to_owned()).or_default();
        image.names.extend(is_new.then(|| by.reference.full()));
        image.secrets.insert(by.secret().map(str::to_owned));
        image.used_at_ms = now_ms();
        self.save().await
    }

    /// Records an image that is loaded from an upload. One that `existed` as the operator's stays open to all.
    pub(super) async fn loaded(
        &mut self,
        id: &str,
        (upload, name): (&UploadId, &str),
        existed: bool,
    ) -> Result<(), Problem> {
        let is_operators = existed && !self.images.contains_key(id);
        let image = self.images.entry(id.to_owned()).or_default();
        image.secrets.extend(is_operators.then_some(None));
        image.names.insert(name.to_owned());
        image.uploads.insert(upload.clone());
        image.used_at_ms = now_ms();
        self.save().await
    }

    /// Whether a tenant may read every image.
    pub(super) fn is_open_to(&self, tenant: &str) -> bool {
        self.images.values().all(|image| image.is_open_to(tenant))
    }

    /// Whether an image was loaded from this upload.
    pub(super) fn admit_upload(&mut self, id: &str, upload: &UploadId) -> bool {
        let image = self.images.get_mut(id).filter(|image| image.uploads.contains(upload));
        image.map(|image| image.used_at_ms = now_ms()).is_some()
    }

    /// Whether a workload may use an image without asking the registry: not if only other credentials have pulled it.
    fn admit(&mut self, id: &str, secret: Option<&str>) -> bool {
        let Some(image) = self.images.get_mut(id) else { return true };
        image.used_at_ms = now_ms();
        image.secrets.iter().any(|known| known.is_none() || known.as_deref() == secret)
    }
}

impl Inner {
    /// The image of a run and its digest, pulled if that is necessary.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        engine: &Arc<Connection>,
        start: &Start,
        container: &Container,
    ) -> Result<(Image, String), Problem> {
        if container.image.starts_with(IMAGE_PREFIX) {
            return self.resolve_upload(engine, &container.image).await;
        }
        let pinned = container.digest.as_str();
        // An image that came from no registry is pinned by its id, which cannot be pulled.
        let is_id = pinned.strip_prefix("sha256:").is_some_and(|hex| hex::decode(hex).is_ok());
        let reference =
            Reference::parse(if pinned.is_empty() || is_id { &container.image } else { pinned })?;
        let request = request(reference, start, container)?;
        let (name, id) = (request.reference.full(), &start.spec.id);
        let never = container.pull() == PullPolicy::PullNever;
        let may_be_stale = container.pull() == PullPolicy::PullAlways
            && pinned.is_empty()
            && !request.reference.is_digest();
        let mut found = None;
        if !may_be_stale {
            found = self.inspections.image(engine, if is_id { pinned } else { &name }).await?;
        }
        if found.is_none() && !may_be_stale && pinned.is_empty() {
            found = self.operators_build(engine, container).await?;
        }
        // The containerd image store forgets `NAME@DIGEST` when the tag moves. There the digest is also the image's id.
        if found.is_none() && pinned.contains('@') {
            found = engine.image(&request.reference.version).await?;
        }
        // Checked in this order, a pull that is just ending is seen either as under way or in the ledger.
        let is_arriving = lock(&self.pulls).concern(id, &request);
        let mut ledger = self.ledger.lock().await;
        let found = found.filter(|image| !is_arriving && ledger.admit(&image.id, request.secret()));
        drop(ledger);
        let mismatch = |other: &Image| {
            let (tag, other) = (&container.image, &other.id);
            let why = format!("this version runs the image {pinned}, but {tag} is {other}");
            Problem::new("IMAGE_DIGEST_MISMATCH", why)
        };
        let image = match found {
            Some(image) => image,
            // A pull cannot bring an image that came from no registry, and it could replace the operator's.
            None if is_id || never => match self.operators_image(engine, container).await? {
                Some(other) if !pinned.is_empty() && !is_arriving => return Err(mismatch(&other)),
                _ if never => {
                    let name = if is_id { pinned } else { &name };
                    let why = format!(
                        "this node does not have {name}, and the pull policy is never; `palisade upload image` sends an image from your machine"
                    );
                    return Err(Problem::new("IMAGE_NOT_FOUND", why));
                }
                _ => self.pull(engine, &start.spec, &request).await?,
            },
            None => self.pull(engine, &start.spec, &request).await?,
        };
        if is_id && image.id != pinned {
            return Err(mismatch(&image));
        }
        let digest = if pinned.is_empty() {
            engine.digest(&image, &request, never).await
        } else {
            pinned.into()
        };
        Ok((image, digest))
    }

    /// The digest of the operator's image under a tag, unless that is the image which a version is pinned to.
    pub(super) async fn moved_tag(
        &self,
        tag: &str,
        pinned: &str,
    ) -> Result<Option<String>, Problem> {
        let (engine, reference) = (self.engine()?, Reference::parse(tag)?);
        let container =
            Container { image: tag.to_owned(), digest: pinned.to_owned(), ..Container::default() };
        let Some(tagged) = self.operators_image(&engine, &container).await? else {
            return Ok(None);
        };
        if let Some(running) = engine.image(&image_name(pinned)?).await? {
            // A pull by digest leaves the tag on an older image.
            let created = |image: &Image| image.created.as_ref()?.parse::<jiff::Timestamp>().ok();
            let was_pulled = self.ledger.lock().await.images.contains_key(&running.id);
            if running.id == tagged.id || (was_pulled && created(&tagged) <= created(&running)) {
                return Ok(None);
            }
        }
        let request = Request { reference, login: None, has_secret: false };
        Ok(Some(engine.digest(&tagged, &request, true).await).filter(|found| found != pinned))
    }

    /// The image under the spec's name, unless this node pulled it.
    async fn operators_image(
        &self,
        engine: &Connection,
        container: &Container,
    ) -> Result<Option<Image>, Problem> {
        let found = engine.image(&Reference::parse(&container.image)?.full()).await?;
        let built = self.operators_build(engine, container).await?;
        let ledger = self.ledger.lock().await;
        Ok(found.or(built).filter(|image| !ledger.images.contains_key(&image.id)))
    }

    /// Podman's `localhost/NAME`, unless a workload brought it here or it would replace a registry's image.
    async fn operators_build(
        &self,
        engine: &Connection,
        container: &Container,
    ) -> Result<Option<Image>, Problem> {
        if container.digest.contains('@') {
            return Ok(None);
        }
        let Some(built) = engine.built_image(&container.image).await? else { return Ok(None) };
        let (key, ledger) = (images::key(&container.image), self.ledger.lock().await);
        // A pull by digest sets no tag, so only the ledger has the name.
        let was_pulled = ledger.images.values().any(|image| image.keys.contains(&key));
        Ok((!was_pulled && !ledger.images.contains_key(&built.id)).then_some(built))
    }

    /// Removes pulled images that no container uses: the old ones, and while the disk is too full the least recently used.
    /// `needed_bytes` are about to be stored.
    pub(super) async fn collect_images(
        &self,
        engine: &Connection,
        in_use: &BTreeSet<&str>,
        needed_bytes: u64,
    ) -> Result<(), Problem> {
        let mut ledger = self.ledger.lock().await;
        let now = now_ms();
        let mut unused = Vec::new();
        for (id, image) in &mut ledger.images {
            if in_use.contains(id.as_str()) {
                image.used_at_ms = now;
                // Its next version probably has most of the same layers.
                if let Some(uploads) = &self.context.uploads {
                    image.uploads.iter().for_each(|upload| uploads.touch(upload, 0));
                }
            } else {
                unused.push((image.used_at_ms, id.clone(), image.names.clone()));
            }
        }
        unused.sort();
        let mut is_changed = unused.len() < ledger.images.len()
            && now.saturating_sub(ledger.saved_at_ms) > USE_PRECISION_MS;
        for (used_at_ms, id, names) in unused {
            let space = Space::of(&engine.image_dir).unwrap_or_default().after(needed_bytes);
            let is_low = space.is_below(Level::Low);
            let is_full = || is_low || used_percent(space) > Some(self.settings.image_disk_percent);
            let keep_ms = match is_low && needed_bytes > 0 {
                true => URGENT_KEEP_MS,
                false => self.settings.image_keep_seconds.saturating_mul(1000),
            };
            if !is_due(now.saturating_sub(used_at_ms), keep_ms, is_full) {
                break;
            }
            match remove(engine, &id, &names).await {
                Ok(()) => is_changed |= ledger.images.remove(&id).is_some(),
                Err(problem) => {
                    tracing::warn!(image = id, %problem, "cannot remove an unused image")
                }
            }
        }
        if is_changed { ledger.save().await } else { Ok(()) }
    }
}

/// The engine's name for a digest or an id.
fn image_name(pinned: &str) -> Result<String, Problem> {
    match pinned.strip_prefix("sha256:").is_some_and(|hex| hex::decode(hex).is_ok()) {
        true => Ok(pinned.to_owned()),
        false => Ok(Reference::parse(pinned)?.full()),
    }
}

fn is_due(unused_ms: u64, keep_ms: u64, is_disk_full: impl FnOnce() -> bool) -> bool {
    unused_ms >= keep_ms || (unused_ms >= PRESSURE_KEEP_MS && is_disk_full())
}

fn request(reference: Reference, start: &Start, container: &Container) -> Result<Request, Problem> {
    let key = &container.pull_secret;
    let login = match start.secrets.get(key).zip(start.spec.secret_env.get(key)) {
        Some((value, secret)) => reference
            .credentials(value.reveal())?
            .map(|credentials| (credentials, format!("{}/{}", secret.tenant, secret.name))),
        None => None,
    };
    Ok(Request { reference, login, has_secret: !key.is_empty() })
}

/// Removes the names by which an image was pulled. The image stays if somebody has given it another tag.
async fn remove(engine: &Connection, id: &str, names: &BTreeSet<String>) -> Result<(), Problem> {
    for name in names.iter().map(String::as_str).chain([id]) {
        let Some(image) = engine.image(name).await?.filter(|image| image.id == id) else {
            continue;
        };
        if name == id && image.repo_tags.is_some_and(|tags| !tags.is_empty()) {
            continue;
        }
        let removed = engine.docker.remove_image(name, None::<RemoveImageOptions>, None).await;
        removed.map_err(|error| api::problem("cannot remove the image", &error))?;
        tracing::info!(image = name, "unused image removed");
    }
    Ok(())
}

fn used_percent(space: Space) -> Option<u64> {
    ((space.size_bytes - space.free_bytes).saturating_mul(100)).checked_div(space.size_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_image_is_open_only_to_the_builds_of_its_tenant() {
        let upload = UploadId::new("a", &format!("sha256:{}", "0".repeat(64))).unwrap();
        let sent = Pulled { uploads: [upload].into(), ..Pulled::default() };
        let pulled = Pulled { secrets: [Some("a/login".to_owned())].into(), ..Pulled::default() };
        for mut image in [sent, pulled] {
            assert!(image.is_open_to("a") && !image.is_open_to(""), "BUILD-2");
            image.secrets.insert(None);
            assert!(image.is_open_to(""));
        }
    }

    #[test]
    fn a_full_disk_shortens_the_time_for_which_images_are_kept() {
        let day = 86_400_000;
        assert!(is_due(day, day, || false) && !is_due(day - 1, day, || false));
        assert!(is_due(PRESSURE_KEEP_MS, day, || true) && !is_due(1000, day, || true));
        assert_eq!(
            used_percent(Space { size_bytes: 50, free_bytes: 5, ..Space::default() }),
            Some(90)
        );
    }
}
