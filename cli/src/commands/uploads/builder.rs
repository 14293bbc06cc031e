//! Runs the builds of a Compose project in the local engine, each after those that it is based on. Everything here blocks.

use std::{collections::BTreeMap, fs, io::Write, path::Path};

use palisade_compose::Build;

use super::{
    engine::{Engine, no_temporary_file},
    keys::refuse_to_build,
    name_of,
    patterns::read_ignore_file,
};
use crate::output::{Failure, Outcome, say};

/// A base has this name while a build needs it. No registry has it, so a builder that cannot see the engine's images
/// fails, and does not pull an older image under the base's own name.
const BASE_PREFIX: &str = "local-image.invalid/";

/// See the module documentation.
pub(in crate::commands) struct Builder {
    pub engine: Engine,
    /// By a build's flags, which include its tags, the id that it has reported.
    built: BTreeMap<Vec<String>, String>,
}

/// The platform that the files choose.
pub(in crate::commands) fn chosen_platform(build: &Build) -> Option<&str> {
    build.flags.iter().find_map(|flag| flag.strip_prefix("--platform="))
}

/// All names of a build's image.
pub(in crate::commands) fn tags(build: &Build) -> impl Iterator<Item = &String> {
    build.images.values().flat_map(|image| std::iter::once(&image.name).chain(&image.tags))
}

fn flags(build: &Build, default_platform: Option<&str>) -> Vec<String> {
    let mut flags = Vec::from_iter(tags(build).map(|tag| format!("--tag={tag}")));
    if chosen_platform(build).is_none() {
        flags.extend(default_platform.map(|platform| format!("--platform={platform}")));
    }
    if let Some(name) = &build.dockerfile {
        // The engine finds a Dockerfile in a remote context by itself, and a local one from the working directory.
        let context = Path::new(&build.context);
        let path = if context.is_dir() { context.join(name) } else { name.into() };
        flags.push(format!("--file={}", path.display()));
    }
    flags.extend(build.target.iter().map(|target| format!("--target={target}")));
    flags.extend(build.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    flags.extend(build.flags.iter().cloned());
    flags
}

impl Builder {
    pub fn new(engine: Engine) -> Self {
        Self { engine, built: BTreeMap::new() }
    }

    /// Builds an image into the engine, and returns the id for [`Engine::built`].
    pub fn load(&mut self, build: &Build, default_platform: Option<&str>) -> Outcome<String> {
        let mut key = flags(build, default_platform);
        key.extend(build.services.iter().cloned());
        if let Some(id) = self.built.get(&key) {
            return Ok(id.clone());
        }

        let dir = tempfile::tempdir().map_err(|error| no_temporary_file(&error))?;
        let id_file = dir.path().join("id");
        let mut output = vec!["--iidfile".to_owned(), id_file.display().to_string()];
        // A buildx builder outside the engine keeps its result otherwise.
        if self.engine.has_build_flag("--load") {
            output.push("--load".to_owned());
        }
        self.run(build, default_platform, output)?;

        let id = fs::read_to_string(id_file)
            .map_err(|error| Failure::caused("the build reported no image", &error))?;
        self.built.insert(key, id.trim().to_owned());
        Ok(id.trim().to_owned())
    }

    /// Checks each local directory that a build can read.
    fn refuse_keys(&self, build: &Build, services: &str) -> Outcome {
        let dockerfile = match build.dockerfile_inline {
            Some(_) => "",
            None => build.dockerfile.as_deref().unwrap_or("Dockerfile"),
        };
        let mut contexts = vec![(Path::new(&build.context), dockerfile)];
        for flag in &build.flags {
            if let Some(value) = flag.strip_prefix("--build-context=")
                && let Some((_, path)) = value.split_once('=')
            {
                contexts.push((Path::new(path), ""));
            }
        }

        for (context, dockerfile) in contexts.into_iter().filter(|(context, _)| context.is_dir()) {
            let ignore = match fs::read_to_string(context.join(".containerignore")) {
                Ok(text) if self.engine.is_podman() => text,
                _ => read_ignore_file(context, dockerfile)
                    .map_err(Failure::usage)?
                    .unwrap_or_default(),
            };
            refuse_to_build(services, context, &ignore)?;
        }
        Ok(())
    }

    /// Runs a build. `output` has the flags that say what becomes of its result.
    pub fn run(
        &mut self,
        build: &Build,
        default_platform: Option<&str>,
        output: Vec<String>,
    ) -> Outcome {
        let services = build.services.join(", ");
        self.refuse_keys(build, &services)?;

        let mut flags = [output, flags(build, default_platform)].concat();
        let inline = build.dockerfile_inline.as_ref().map(|text| {
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(text.as_bytes()).map(|()| file)
        });
        let inline = inline.transpose().map_err(|error| no_temporary_file(&error))?;
        flags.extend(inline.iter().map(|file| format!("--file={}", file.path().display())));

        let mut aliases = BTreeMap::new();
        for (context, base) in &build.bases {
            self.load(base, chosen_platform(build).or(default_platform))?;
            let alias = format!("{BASE_PREFIX}{}", name_of(&base.image));
            flags.push(format!("--build-context={context}=docker-image://{alias}"));
            aliases.insert(alias, &base.image);
        }
        if !aliases.is_empty() && flags.iter().any(|flag| flag == "--pull") {
            say(format!(
                "note: the build of {services} pulls no newer images, because it uses another service's"
            ));
            flags.retain(|flag| flag != "--pull");
        }

        for (alias, image) in &aliases {
            self.engine.tag(image, alias)?;
        }
        if !self.engine.is_quiet {
            say(format!("building {services}"));
        }
        let built = self.engine.build(&services, &flags, &build.secrets, &build.context);
        built.and(aliases.keys().try_for_each(|alias| self.engine.remove(alias)))
    }
}
