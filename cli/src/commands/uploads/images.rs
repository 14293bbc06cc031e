//! Chooses the image of each service that has `build`: a new build, the one in the local engine, or the deployed one.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use palisade_apps::api::DeployRecord;
use palisade_client::Client;
use palisade_compose::{
    App, LocalImage,
    checkout::{Choice, Hashes, Seen, Side, Verdict},
};
use palisade_node_config::uploads::{IMAGE_PREFIX, image_architecture};
use palisade_uploads::api::{GET_PLATFORMS, GetPlatforms};
use serde_json::Value;

use super::{
    builder::{Builder, chosen_platform},
    cluster::Cluster,
    engine::{Engine, Image},
    name_of,
    prepare::{Mode, counterpart, member_at},
    send::Content,
};
use crate::{
    commands::app::checkout::History,
    output::{self, Exit, Failure, Outcome, say},
};

/// What the command line says about images.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageChoices {
    pub build: Build,
    pub build_on: Option<BuildOn>,
    /// Overrides the pull policies of the files.
    pub pull: Option<Pull>,
    pub quiet_build: bool,
    pub with_registry_auth: bool,
    /// The document's members to prepare; `None` stands for all.
    pub only: Option<BTreeSet<String>>,
}

/// When an image is built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Build {
    #[default]
    Always,
    /// Only if the local engine lacks it.
    Missing,
    Never,
}

/// Where an image is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum BuildOn {
    Local,
    Cluster,
}

/// When an image is pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Pull {
    Always,
    #[value(alias = "if_not_present")]
    Missing,
    Never,
}

impl ImageChoices {
    /// Whether a pointer leads into a member that is to be prepared.
    pub fn includes(&self, document: &Value, pointer: &str) -> bool {
        let Some(only) = &self.only else { return true };
        member_at(document, pointer).is_some_and(|name| only.contains(name))
    }
}

/// A service that runs a built image.
struct Service<'a> {
    key: &'a str,
    /// The member of the document that runs it.
    member: &'a str,
    /// `APP-SERVICE`, as an upload can be named.
    name: String,
    /// Of its image in the document.
    pointer: &'a str,
    local: &'a LocalImage,
    /// The upload that it runs now.
    deployed: Option<&'a str>,
}

impl Service<'_> {
    /// An unchanged image keeps its deployed name, because another name would replace the instances.
    fn reference(&self, digest: &str) -> String {
        match self.deployed {
            Some(deployed) if deployed.ends_with(digest) => deployed.to_owned(),
            _ => format!("{IMAGE_PREFIX}{}@{digest}", self.name),
        }
    }
}

/// The checkout that a deploy comes from.
pub(in crate::commands) struct Checkout<'a> {
    pub history: &'a mut History,
    /// The app's, newest first.
    pub deploys: &'a [DeployRecord],
    /// The project's directory.
    pub directory: &'a std::path::Path,
    pub roles: &'a crate::commands::app::remembered::DirectoryRoles,
}

impl Checkout<'_> {
    /// A path of this machine, from the project's directory if it is in that.
    pub(super) fn name_of(&self, path: &std::path::Path) -> String {
        crate::commands::app::remembered::from_directory(path, self.directory)
    }

    /// Whether a service gets the image that this machine has, which was built or pulled at `made_at`.
    fn side(
        &self,
        service: &Service<'_>,
        digest: &str,
        made_at: Option<Timestamp>,
    ) -> Outcome<Side> {
        let key = service.key;
        let Some((_, deployed)) = service.deployed.and_then(|image| image.rsplit_once('@')) else {
            return Ok(Side::Local);
        };
        let History { memory, choice, .. } = &*self.history;
        let mut verdict = memory.compare(
            &format!("image {key}"),
            key,
            Some(deployed.as_bytes()),
            Some(digest.as_bytes()),
        );
        // A fresh build needs no history.
        let last = self.deploys.iter().find(|deploy| deploy.may_include(service.member));
        if made_at > last.and_then(|deploy| deploy.created_at.parse().ok()) {
            verdict = Verdict::Changed;
        }

        choice.side(key, verdict).ok_or_else(|| {
            let detail = format!(
                "your image {} is from before the last deploy of {key}, and {}",
                service.local.name,
                verdict.reason()
            );
            Failure::new(Exit::Conflict, detail)
                .hint(format!("pass --build to build it again; or {}", Choice::HINT))
        })
    }

    /// Remembers the image that this machine has for a service, once the deploy has succeeded.
    fn note(&mut self, key: &str, digest: &str) {
        let hash = self.history.memory.hash(key, digest.as_bytes());
        let to_deploy = Hashes::from([(format!("image {key}"), [(key.to_owned(), hash)].into())]);
        self.history.note(Seen { to_deploy, ..Seen::default() });
    }
}

/// The images of one deploy.
pub(super) struct Images<'a> {
    choices: &'a ImageChoices,
    mode: Mode,
    /// Those of the nodes.
    architectures: Vec<String>,
    /// The lack of an engine matters only once something must be built.
    builder: Outcome<Builder>,
    /// It takes the place of the local engine.
    cluster: Option<Cluster<'a>>,
    /// What to write into the document, by pointer.
    references: BTreeMap<String, String>,
    uploads: Vec<(String, Content)>,
}

impl<'a> Images<'a> {
    pub(crate) fn new(
        choices: &'a ImageChoices,
        mode: Mode,
        architectures: Vec<String>,
        cluster: Option<Cluster<'a>>,
    ) -> Self {
        let builder = Engine::find().map(|engine| Builder::new(engine.quiet(choices.quiet_build)));
        Self {
            choices,
            mode,
            architectures,
            builder,
            cluster,
            references: BTreeMap::new(),
            uploads: Vec::new(),
        }
    }

    /// Puts the images into the document, and returns what to upload. A local build blocks.
    pub(crate) async fn prepare(
        mut self,
        app: &mut App,
        deployed: &Value,
        mut checkout: Option<Checkout<'_>>,
    ) -> Outcome<Vec<(String, Content)>> {
        for build in &app.builds {
            let mut services = Vec::new();
            for (key, pointer) in build.services.iter().zip(&build.pointers) {
                if let Some(local) = build.images.get(key)
                    && self.choices.includes(&app.document, pointer)
                {
                    let name = name_of(&format!("{}-{key}", app.name));
                    let deployed = counterpart(&app.document, pointer, deployed)
                        .and_then(Value::as_str)
                        .filter(|image| image.starts_with(IMAGE_PREFIX));
                    let member = member_at(&app.document, pointer).unwrap_or(key);
                    services.push(Service { key, member, name, pointer, local, deployed });
                }
            }
            // The first one names the upload, and that should not be a migration.
            services.sort_by_key(|service| !service.pointer.starts_with("/workloads/"));
            self.choose(build, services, checkout.as_mut()).await?;
        }

        for (pointer, reference) in self.references {
            if let Some(image) = app.document.pointer_mut(&pointer) {
                *image = reference.into();
            }
        }
        Ok(self.uploads)
    }

    async fn choose(
        &mut self,
        build: &palisade_compose::Build,
        services: Vec<Service<'_>>,
        mut checkout: Option<&mut Checkout<'_>>,
    ) -> Outcome {
        let mut lacking = Vec::new();
        for service in services {
            match self.existing(build, &service)? {
                Some(image) => self.offer(image, service, checkout.as_deref_mut())?,
                None if self.choices.build == Build::Never => self.go_without(&service)?,
                None => lacking.push(service),
            }
        }
        let Some(first) = lacking.first() else { return Ok(()) };

        // The tags of the other services stay on their images.
        let mut build = build.clone();
        build.services = lacking.iter().map(|service| service.key.to_owned()).collect();
        build.images.retain(|key, _| build.services.contains(key));
        if self.mode == Mode::Skip {
            let names = build.services.join(", ");
            say(format!("note: a dry run does not build {names}; `palisade diff` does"));
            lacking.iter().for_each(|service| self.keep_deployed(service));
        } else if let Some(cluster) = &self.cluster {
            let deployed = lacking.iter().find_map(|service| service.deployed);
            let digest = Box::pin(cluster.image(&build, &first.name, deployed)).await?;
            self.refer_to(&digest, &lacking);
        } else {
            let image = self.build_for_nodes(&build, first)?;
            if let Some(checkout) = checkout {
                lacking.iter().for_each(|service| checkout.note(service.key, &image.digest));
            }
            self.assign(image, &lacking);
        }
        Ok(())
    }

    /// Gives a service the image in the local engine, unless that would undo another checkout's deploy.
    fn offer(
        &mut self,
        image: Image,
        service: Service<'_>,
        checkout: Option<&mut Checkout<'_>>,
    ) -> Outcome {
        let is_deployed = service.deployed.is_some_and(|name| name.ends_with(&image.digest));
        let is_pulled = self.choices.pull == Some(Pull::Always) && service.local.is_named;
        let mut side = Side::Local;
        if let Some(checkout) = checkout {
            if !is_deployed && !is_pulled {
                side = checkout.side(&service, &image.digest, image.made_at()?)?;
            }
            checkout.note(service.key, &image.digest);
        }

        let (tag, key) = (&service.local.name, service.key);
        if side == Side::Deployed {
            say(format!(
                "note: {key} keeps its deployed image, because your {tag} is from before its last deploy"
            ));
            self.keep_deployed(&service);
            return Ok(());
        }
        if !is_deployed {
            say(format!("using your image {tag} for {key}"));
        }
        self.assign(image, &[service]);
        Ok(())
    }

    fn refer_to(&mut self, digest: &str, services: &[Service<'_>]) {
        for service in services {
            self.references.insert(service.pointer.to_owned(), service.reference(digest));
        }
    }

    fn assign(&mut self, image: Image, services: &[Service<'_>]) {
        self.refer_to(&image.digest, services);
        let is_listed = self.uploads.iter().any(|(_, content)| content.digest() == image.digest);
        if let Some(first) = services.first().filter(|_| !is_listed) {
            self.uploads.push((first.name.clone(), Content::Image(image)));
        }
    }

    fn keep_deployed(&mut self, service: &Service<'_>) {
        if let Some(deployed) = service.deployed {
            self.references.insert(service.pointer.to_owned(), deployed.to_owned());
        }
    }

    /// Without a build or a local image, the nodes pull `image`. A service that has none keeps what it runs.
    fn go_without(&mut self, service: &Service<'_>) -> Outcome {
        if self.mode != Mode::Skip {
            if service.local.is_named {
                return Ok(());
            }
            if service.deployed.is_none() {
                let detail =
                    format!("this machine has no image {} for the nodes", service.local.name);
                return Err(Failure::new(Exit::NotFound, detail).hint("leave out --no-build"));
            }
        }
        self.keep_deployed(service);
        Ok(())
    }

    /// The service's image in the local engine, if that may be used and the nodes can run it.
    fn existing(
        &self,
        build: &palisade_compose::Build,
        service: &Service<'_>,
    ) -> Outcome<Option<Image>> {
        let may_be_used = match self.choices.build {
            Build::Always => false,
            Build::Missing => !service.local.is_always_built && self.cluster.is_none(),
            Build::Never => true,
        };
        let engine = match &self.builder {
            Ok(builder) if may_be_used && self.mode != Mode::Skip => &builder.engine,
            _ => return Ok(None),
        };

        let (tag, chosen) = (&service.local.name, chosen_platform(build));
        if self.choices.pull == Some(Pull::Always) && service.local.is_named {
            let foreign = foreign_platform(&self.architectures);
            if let Err(failure) = engine.pull(tag, chosen.or(foreign.as_deref())) {
                output::warn(output::Harmless, &failure.detail);
            }
        }
        if engine.id_of(tag).is_none() {
            return Ok(None);
        }

        let image = engine.image(tag, &service.name)?;
        let is_usable = match chosen {
            Some(platform) => {
                platform.split('/').any(|part| image_architecture(part) == image.architecture)
            }
            None => fits(&self.architectures, &image.architecture),
        };
        if !is_usable {
            say(format!("note: your image {tag} is for {}, and is not used", image.architecture));
            return Ok(None);
        }
        Ok(Some(image))
    }

    /// Names a platform only where the engine's own does not fit: Podman pulls the base image again whenever one is named.
    fn build_for_nodes(
        &mut self,
        build: &palisade_compose::Build,
        service: &Service<'_>,
    ) -> Outcome<Image> {
        let builder = self.builder.as_mut().map_err(|failure| failure.clone())?;
        let mut run = |platform: Option<&str>| {
            let id = builder.load(build, platform)?;
            builder.engine.built(&id, &service.local.name, &service.name)
        };
        let common = self.architectures.first().filter(|_| chosen_platform(build).is_none());
        let Some(common) = common else { return run(None) };

        if foreign_platform(&self.architectures).is_none() {
            // The engine may be on another machine.
            let image = run(None)?;
            if fits(&self.architectures, &image.architecture) {
                return Ok(image);
            }
        }
        let platform = format!("linux/{common}");
        say(format!("note: building for {platform}, the nodes' platform"));
        run(Some(&platform))
    }
}

fn fits(architectures: &[String], architecture: &str) -> bool {
    architectures.is_empty() || architectures.iter().any(|known| known == architecture)
}

/// The nodes' platform, if none of them has this machine's.
pub(in crate::commands) fn foreign_platform(architectures: &[String]) -> Option<String> {
    if fits(architectures, image_architecture(std::env::consts::ARCH)) {
        return None;
    }
    architectures.first().map(|common| format!("linux/{common}"))
}

/// The most common is first. There are none if the caller may not ask.
pub(in crate::commands) async fn node_architectures(
    client: &Client,
    tenant: Option<&str>,
) -> Outcome<Vec<String>> {
    let request = GetPlatforms { tenant: tenant.map(str::to_owned) };
    match client.fetch(GET_PLATFORMS, &request).await {
        Ok(platforms) => Ok(platforms.value.architectures),
        Err(error) if error.is("ACCESS_DENIED") => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_local_image_does_not_replace_a_colleagues() {
        let local = LocalImage::default();
        let at = |second| Timestamp::from_second(second).ok();
        let deploys = [("down", vec![], 5), ("up db", vec!["web"], 4), ("up", vec![], 2)];
        let deploys = deploys.map(|(cause, untouched, second)| {
            let created_at = at(second).unwrap().to_string();
            crate::samples::sample(serde_json::json!({"cause": cause, "untouched": untouched, "createdAt": created_at}))
        });
        // The image that this checkout has deployed, the one that runs, the local one, and when that was built.
        for (had, deployed, own, built, expected) in [
            (Some("mine"), "theirs", "mine", 1, Some(Side::Deployed)),
            (Some("mine"), "mine", "new", 1, Some(Side::Local)),
            (Some("mine"), "theirs", "new", 1, None),
            (None, "theirs", "old", 1, None),
            (Some("mine"), "theirs", "new", 3, Some(Side::Local)),
            (None, "theirs", "new", 3, Some(Side::Local)),
        ] {
            let memory = palisade_compose::checkout::Memory::new("key".to_owned());
            let mut history = History::unsaved(memory);
            let roles = crate::commands::app::remembered::DirectoryRoles::default();
            let mut checkout = Checkout {
                history: &mut history,
                deploys: &deploys,
                directory: ".".as_ref(),
                roles: &roles,
            };
            if let Some(digest) = had {
                checkout.note("web", digest);
                checkout.history.note_deployed();
            }

            let running = format!("palisade.local/shop-web@{deployed}");
            let name = String::new();
            let web = Service {
                key: "web",
                member: "web",
                name,
                pointer: "",
                local: &local,
                deployed: Some(&running),
            };
            let side = checkout.side(&web, own, at(built)).ok();
            assert_eq!(side, expected, "{had:?} {deployed} {own} {built}");
        }
    }

    #[test]
    fn an_image_gets_the_name_of_its_own_service_once_it_changes() {
        let (local, old) = (LocalImage::default(), "palisade.local/shop-migrate@sha256:01");
        let name = "shop-web".to_owned();
        let web = Service {
            key: "web",
            member: "web",
            name,
            pointer: "",
            local: &local,
            deployed: Some(old),
        };
        assert_eq!(web.reference("sha256:01"), old);
        assert_eq!(web.reference("sha256:02"), "palisade.local/shop-web@sha256:02");
    }
}
