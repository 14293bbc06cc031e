//! Completes a converted document with what a client added to the deployed one: built images, sent files, logins, and
//! the members of spec files.

use std::collections::BTreeMap;

use palisade_compose::{App, Bundle};
use palisade_contract::{Code, Error, Result};
use serde_json::Value;

use super::{entries, entry, push, tasks};

/// A deployed document, and the conversion that it came from.
#[derive(Default)]
pub(crate) struct Carry {
    pub converted: App,
    pub deployed: Value,
}

/// A document, and by member why it cannot be deployed from it.
pub struct Completed {
    pub document: Value,
    pub lacking: BTreeMap<String, String>,
}

impl Completed {
    pub fn check(&self, is_deployed: impl Fn(&str) -> bool) -> Result<()> {
        let Some((service, what)) = self.lacking.iter().find(|(service, _)| is_deployed(service))
        else {
            return Ok(());
        };
        Err(Error::new(
            Code::InvalidState,
            format!("{service} needs {what}, which the cluster does not have"),
        )
        .hint("run `palisade up` in the project"))
    }

    fn set(&mut self, pointer: &str, value: Option<&Value>, what: &str) {
        if let (Some(value), Some(field)) = (value, self.document.pointer_mut(pointer)) {
            field.clone_from(value);
        } else if let Some((service, _)) = split(&self.document, pointer) {
            self.lacking.insert(service.to_owned(), what.to_owned());
        }
    }
}

/// Refuses to replace instances that were sent files which the cluster does not have.
pub(crate) fn check_keeps_sent(
    bundle: &Bundle,
    app: &App,
    is_deployed: impl Fn(&str) -> bool,
) -> Result<()> {
    for seed in app.seeds.iter().filter(|seed| bundle.lacks_sent_files(&seed.path)) {
        let mut services = seed.pointers.iter().filter_map(|pointer| split(&app.document, pointer));
        if let Some((service, _)) = services.find(|(service, _)| is_deployed(service)) {
            let detail = format!(
                "{service} would lose the changes in {} that it was sent since its deploy",
                seed.path
            );
            return Err(
                Error::new(Code::InvalidState, detail).hint("first deploy them with `palisade up`")
            );
        }
    }
    Ok(())
}

/// The member that a pointer leads into, and the rest of the pointer.
fn split<'a>(document: &'a Value, pointer: &'a str) -> Option<(&'a str, &'a str)> {
    entries(document).into_iter().find_map(|entry| {
        let rest = pointer.strip_prefix(&format!("/{}/{}", entry.list, entry.position))?;
        rest.starts_with('/').then_some((entry.name, rest))
    })
}

fn registry(task: &Value) -> &str {
    let first = task["image"].as_str().and_then(|image| image.split_once('/'));
    first
        .map(|(first, _)| first)
        .filter(|first| first.contains(['.', ':']) || *first == "localhost")
        .unwrap_or_default()
}

impl Carry {
    /// What the deployed document has where a pointer leads in another.
    fn counterpart(&self, document: &Value, pointer: &str) -> Option<&Value> {
        let (service, rest) = split(document, pointer)?;
        entry(&self.deployed, service)?.value.pointer(rest)
    }

    /// The deployed mount at the same path as the one at a pointer.
    fn mount(&self, document: &Value, pointer: &str) -> Option<&Value> {
        let (list, _) = pointer.rsplit_once('/')?;
        let path = &document.pointer(pointer)?["path"];
        self.counterpart(document, list)?.as_array()?.iter().find(|mount| mount["path"] == *path)
    }

    pub(crate) fn complete(&self, app: &App) -> Completed {
        let mut completed = Completed { document: app.document.clone(), lacking: BTreeMap::new() };
        for (service, path) in &app.incomplete {
            completed.lacking.insert(service.clone(), format!("the file or variable of {path}"));
        }
        self.add_images(app, &mut completed);
        self.add_seeds(app, &mut completed);
        self.add_settings(&mut completed.document);
        self.add_other_members(&mut completed.document);
        completed
    }

    /// The services whose images would be built differently now.
    pub(crate) fn stale_builds(&self, app: &App) -> Vec<String> {
        let stale = app
            .builds
            .iter()
            .filter(|new| !self.converted.builds.iter().any(|old| old.is_same(new)));
        stale.flat_map(|build| build.services.clone()).collect()
    }

    fn add_images(&self, app: &App, completed: &mut Completed) {
        let old = &self.converted;
        let mut images = BTreeMap::new();
        for (service, pointer) in
            old.builds.iter().flat_map(|build| build.services.iter().zip(&build.pointers))
        {
            images.extend(self.counterpart(&old.document, pointer).map(|image| (service, image)));
        }

        for build in &app.builds {
            for (service, pointer) in build.services.iter().zip(&build.pointers) {
                let image = [service]
                    .into_iter()
                    .chain(&build.services)
                    .find_map(|service| images.get(service));
                completed.set(pointer, image.copied(), "a built image");
            }
        }
    }

    fn add_seeds(&self, app: &App, completed: &mut Completed) {
        let old = &self.converted;
        for seed in &app.seeds {
            let same = old
                .seeds
                .iter()
                .filter(|old| (&old.path, &old.volume) == (&seed.path, &seed.volume));
            let mount = same
                .flat_map(|old| &old.pointers)
                .find_map(|pointer| self.mount(&old.document, pointer));
            let digest = mount.and_then(|mount| mount.get("seed"));

            for pointer in &seed.pointers {
                match completed.document.pointer_mut(pointer) {
                    // The client sends no files to a volume that has data of its own.
                    Some(Value::Object(fields)) if mount.is_some() && digest.is_none() => {
                        _ = fields.remove("seed")
                    }
                    _ => completed.set(
                        &format!("{pointer}/seed"),
                        digest,
                        &format!("the files of {}", seed.path),
                    ),
                }
            }
        }

        for volume in self.deployed["volumes"].as_array().into_iter().flatten() {
            if volume.get("files").is_some() {
                push(&mut completed.document["volumes"], volume.clone());
            }
        }
    }

    /// Adds what neither conversion has: logins, the seeds of directories that the client lacked, and the `failover` of
    /// a spec file.
    fn add_settings(&self, document: &mut Value) {
        let old = &self.converted.document;
        let written = |pointer: &str, document: &Value| {
            let (service, rest) = split(document, pointer)?;
            entry(old, service)?.value.pointer(rest)
        };

        let mut carried = Vec::new();
        for at in tasks(document, "") {
            let Some((new, deployed)) = document.pointer(&at).zip(self.counterpart(document, &at))
            else {
                continue;
            };
            if registry(new) == registry(deployed) {
                carried.push((format!("{at}/container"), "pullSecret"));
            }
            for (position, mount) in new["mounts"].as_array().into_iter().flatten().enumerate() {
                if mount["volume"].is_string()
                    && mount["volume"] == deployed["mounts"][position]["volume"]
                {
                    carried.push((format!("{at}/mounts/{position}"), "seed"));
                }
            }
        }
        if old["failover"].is_null() && document["failover"].is_null() {
            let members = entries(document).into_iter();
            carried.extend(
                members.map(|entry| (format!("/{}/{}", entry.list, entry.position), "failover")),
            );
        }

        for (parent, field) in carried {
            let pointer = format!("{parent}/{field}");
            if written(&pointer, document).is_none()
                && let Some(value) = self.counterpart(document, &pointer)
                && let Some(Value::Object(fields)) = document.pointer_mut(&parent)
            {
                fields.entry(field).or_insert_with(|| value.clone());
            }
        }
    }

    fn add_other_members(&self, document: &mut Value) {
        for member in entries(&self.deployed) {
            if entry(&self.converted.document, member.name).is_some()
                || entry(document, member.name).is_some()
            {
                continue;
            }
            push(&mut document[member.list], member.value.clone());
            if let Some(awaited) = self.deployed["after"].get(member.name) {
                document["after"][member.name] = awaited.clone();
            }
        }
    }
}
