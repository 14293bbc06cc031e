//! `volumes` and `volumes_from` of a service, as mounts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use serde_json::{Value, json};

use crate::{
    Entry,
    app::push,
    files::Files,
    gaps::Gap,
    keys::{NEEDS_APP, REMOVE},
    nesting::{Nesting, volume_name},
    node::Node,
    paths, remote,
    service::{Context, Kind, Service},
    to_name,
    variables::Variables,
    written_files::{MountedFile, WritableFiles},
};

const MOUNTS_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 255;
/// Services whose volumes one service mounts.
const LENDERS_MAX: usize = 16;

/// What all services together do with their mounts.
#[derive(Default)]
pub(crate) struct Usage<'a> {
    directories: Nesting,
    files: WritableFiles,
    /// The services that a `volumes_from` names.
    lenders: BTreeSet<&'a str>,
}

/// A service's use of a volume.
pub(crate) struct Use<'a> {
    name: String,
    /// Its key or its directory in the file.
    source: String,
    node: Node<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Volume,
    Bind,
    Tmpfs,
}

/// An entry of `volumes`, in either syntax.
#[derive(Clone, Copy)]
struct Mount<'a> {
    kind: Type,
    source: &'a str,
    target: &'a str,
    is_read_only: bool,
    /// A new volume starts with the image's files.
    copies: bool,
}

struct Storage<'a, 's> {
    service: &'s mut Service<'a>,
    context: &'s Context<'a>,
    /// The files of the user's machine that it mounts.
    copied: Vec<MountedFile<'a>>,
}

impl<'a> Usage<'a> {
    pub fn of<'n>(services: impl Iterator<Item = &'n Node<'a>>, variables: &Variables) -> Self
    where
        'a: 'n,
    {
        let (mut usage, mut sources) = (Self::default(), BTreeMap::new());
        for service in services {
            let mounts =
                service.child("volumes").items().into_iter().filter_map(|item| mount(&item));
            for mount in mounts.filter(|mount| mount.kind == Type::Bind) {
                if let Some(source) = local(mount.source, variables) {
                    *sources.entry(source).or_default() |= !mount.is_read_only;
                }
            }
            let lenders = service.child("volumes_from").texts();
            usage.lenders.extend(lenders.into_iter().filter_map(|text| text.split(':').next()));
        }
        let files = WritableFiles::of(&sources, variables);
        Self { directories: Nesting::of(&sources, variables), files, ..usage }
    }
}

/// The source of a bind mount, if it is a path of the user's machine and not of the node.
fn local(source: &str, variables: &Variables) -> Option<String> {
    let path = paths::clean(source);
    let is_in = |directory: String| paths::below(&path, &directory).is_some();
    (!path.starts_with('/') || variables.working_directory().is_some_and(is_in)).then_some(path)
}

pub(crate) fn convert<'a>(service: &mut Service<'a>, context: &Context<'a>) {
    let mut all = BTreeMap::new();
    collect(&context.root, service.key, false, &mut BTreeSet::new(), &mut all);
    if service.node.child("volumes_from").is_set() && !context.target.is_app() {
        service.node.child("volumes_from").refuse(NEEDS_APP);
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by_key(|(_, (position, ..))| *position);
    let mut storage = Storage { service, context, copied: Vec::new() };
    for (target, (_, owner, item, mount)) in all {
        storage.add(owner, &item, &mount, &target).unwrap_or_else(|why| item.refuse(why));
    }
    let copied = storage.copied;
    let mut files = Files::new(service, context);
    for MountedFile { item, source, target, .. } in &copied {
        files.copy(source, target).unwrap_or_else(|why| item.refuse(why));
    }
    files.add_references();

    for file in &copied {
        if context.target.is_app() {
            context.usage.files.share(service, file, context.variables);
        } else {
            file.keep_read_only();
        }
    }
}

/// By target: a position, the service that lists the mount, where it does, and the mount.
type Mounts<'a> = BTreeMap<String, (usize, &'a str, Node<'a>, Mount<'a>)>;

/// Adds a service's mounts, and those that it borrows and whose targets it does not use itself.
fn collect<'a>(
    root: &Node<'a>,
    key: &'a str,
    is_read_only: bool,
    seen: &mut BTreeSet<&'a str>,
    all: &mut Mounts<'a>,
) {
    if seen.len() > LENDERS_MAX || !seen.insert(key) {
        return;
    }
    let service = root.child("services").child(key);
    for item in service.child("volumes").items() {
        let Some(mut mount) = mount(&item) else { continue };
        mount.is_read_only |= is_read_only;
        match absolute(mount.target) {
            Ok(target) => {
                let position = all.len();
                all.entry(target).or_insert((position, key, item, mount));
            }
            Err(why) => item.refuse(why),
        }
    }
    let lenders = service.child("volumes_from");
    for text in lenders.texts() {
        let (lender, mode) = text.split_once(':').unwrap_or((text, ""));
        collect(root, lender, is_read_only || mode == "ro", seen, all);
    }
    if seen.len() > LENDERS_MAX {
        lenders.refuse(format!("leads to more than {LENDERS_MAX} services"));
    }
}

pub(crate) fn check_sharing(context: &Context, services: &[Service]) {
    let mut first = BTreeMap::new();
    for service in services {
        for one in &service.volumes {
            let (user, source) = *first.entry(&one.name).or_insert((service.key, &one.source));
            if *source != one.source && (context.target.is_app() || user == service.key) {
                one.node.refuse(format!(
                    "becomes the volume {}, as {source} does; rename one",
                    one.name
                ));
            } else if context.target.is_app() {
                continue;
            } else if user != service.key && *source == one.source {
                one.node.refuse(format!("is also mounted by {user}, so it {NEEDS_APP}"));
            } else if service.has_replicas() {
                one.node.refuse(format!("is mounted by several replicas, so it {NEEDS_APP}"));
            }
        }
    }
}

/// An absolute path without empty parts and dots.
pub(crate) fn absolute(path: &str) -> Result<String, String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let clean = format!("/{}", parts.join("/"));
    let is_valid = path.starts_with('/') && !parts.is_empty() && !parts.contains(&"..");
    if is_valid && clean.len() <= PATH_BYTES_MAX {
        return Ok(clean);
    }
    Err(format!("needs an absolute path below /, of up to {PATH_BYTES_MAX} bytes and without .."))
}

fn mount<'a>(item: &Node<'a>) -> Option<Mount<'a>> {
    if !item.value.is_object() {
        return item.parse(|text| short(item, text));
    }
    if item.value["type"] == "image" {
        item.child("type").refuse("an image cannot be mounted; add its files to the service's image with `COPY --from=IMAGE`");
        return None;
    }
    item.keys(
        "type source target read_only bind volume tmpfs",
        &[("consistency", Gap::Harmless, "it is for Docker Desktop")],
        &[("image", REMOVE)],
    );
    item.child("bind").keys(
        "create_host_path",
        &[
            ("selinux", Gap::Harmless, "files are not relabelled"),
            ("propagation recursive", Gap::NotHonoured, PROPAGATION),
        ],
        &[],
    );
    item.child("volume").keys(
        "nocopy subpath",
        &[("labels", Gap::Harmless, "only workloads have labels")],
        &[],
    );
    item.child("tmpfs").keys("size mode", &[], &[]);
    item.child("type").required()?;
    let types = [("volume", Type::Volume), ("bind", Type::Bind), ("tmpfs", Type::Tmpfs)];
    Some(Mount {
        kind: item.child("type").choice(&types)?,
        source: item.child("source").text().unwrap_or_default(),
        target: item.child("target").required()?,
        is_read_only: item.child("read_only").flag() == Some(true),
        copies: item.child("volume").child("nocopy").flag() != Some(true),
    })
}

/// The `volume.subpath` of an entry of `volumes`, without empty parts and dots. `None` stands for the whole volume.
fn subpath(item: &Node) -> Option<String> {
    let clean = item.child("volume").child("subpath").parse(|text| {
        let parts = Vec::from_iter(text.split('/').filter(|part| !matches!(*part, "" | ".")));
        if text.starts_with('/') || parts.contains(&"..") {
            return Err("must be a relative path within the volume, without ..");
        }
        Ok(parts.join("/"))
    });
    clean.filter(|path| !path.is_empty())
}

const PROPAGATION: &str = "the container sees only the mounts that exist when it starts";

/// `[SOURCE:]TARGET[:OPTIONS]`
fn short<'a>(item: &Node, text: &'a str) -> Result<Mount<'a>, &'static str> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        ["", ..] => return Err("has an empty source; is a variable not set?"),
        [source, target] => (source, target, ""),
        [source, target, options] if target.starts_with('/') => (source, target, options),
        _ => return Err("must be SOURCE:TARGET or SOURCE:TARGET:ro, with Linux paths"),
    };
    let kind = if source.starts_with(['.', '/', '~']) { Type::Bind } else { Type::Volume };
    let mut mount = Mount { kind, source, target, is_read_only: false, copies: true };
    for option in options.split(',') {
        match option {
            "ro" => mount.is_read_only = true,
            "nocopy" => mount.copies = false,
            "z" | "Z" if source.starts_with('/') => {
                item.warn(format!("the option {option} has no effect"))
            }
            // These are about a directory of the user's machine, which is copied.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private"
            | "rprivate" => {}
            "shared" | "rshared" | "slave" | "rslave" => {
                item.cannot_honour(format!("the option {option} has no effect: {PROPAGATION}"));
            }
            _ => return Err("has an option that is not supported; use ro or rw"),
        }
    }
    Ok(mount)
}

impl<'a> Storage<'a, '_> {
    fn add(
        &mut self,
        owner: &str,
        item: &Node<'a>,
        mount: &Mount<'a>,
        target: &str,
    ) -> Result<(), String> {
        self.context.output.add_value(item.value)?;
        if subpath(item).is_some() && (mount.kind != Type::Volume || mount.source.is_empty()) {
            return Err("can have a `subpath` only with a named volume".to_owned());
        }
        let entry = match mount.kind {
            Type::Tmpfs => {
                self.add_tmpfs(target, &tmpfs_options(&item.child("tmpfs"), mount.is_read_only));
                None
            }
            Type::Bind => self.bind(item, mount, target)?,
            Type::Volume if mount.source.is_empty() => {
                Some(self.anonymous(owner, item, mount, target)?)
            }
            Type::Volume => self.named(item, mount, target)?,
        };
        let Some(mut entry) = entry else { return Ok(()) };
        entry["path"] = json!(target);
        if mount.is_read_only {
            entry["readOnly"] = json!(true);
        } else if (entry["shared"] == true || entry["remote"].is_object())
            && self.service.node.value["deploy"]["update_config"]["order"] == "start-first"
        {
            entry["overlap"] = json!(true);
        }
        add_mount(&mut self.service.spec["task"], entry)
    }

    fn add_tmpfs(&mut self, target: &str, options: &str) {
        self.service.spec["task"]["container"]["tmpfs"][target] = json!(options);
    }

    fn volume(
        &mut self,
        item: &Node<'a>,
        name: &str,
        source: &str,
        is_shared: bool,
    ) -> Result<Value, String> {
        let name = to_name(name);
        let mounts = self.service.spec["task"]["mounts"].as_array();
        let is_repeated = mounts.into_iter().flatten().any(|other| other["volume"] == name);
        if name.is_empty() || (is_repeated && !is_shared) {
            return Err("needs a volume name of its own, in letters and digits".to_owned());
        }
        let mut entry = json!({"volume": name});
        if is_shared {
            entry["shared"] = json!(true);
        }
        if !source.is_empty() {
            self.service.volumes.push(Use { name, source: source.to_owned(), node: item.clone() });
        }
        Ok(entry)
    }

    fn anonymous(
        &mut self,
        owner: &str,
        item: &Node<'a>,
        mount: &Mount,
        target: &str,
    ) -> Result<Value, String> {
        if self.context.target.is_app() {
            item.warn("keeps its files after `down`, unlike under Compose, until `volume rm`");
        }
        // Only a workload's instances have volumes of their own.
        let is_shared =
            self.context.usage.lenders.contains(owner) || self.service.kind != Kind::Workload;
        let name = if is_shared { format!("{owner}{target}") } else { target.to_owned() };
        let mut entry = self.volume(item, &name, if is_shared { &name } else { "" }, is_shared)?;
        if mount.copies {
            entry["fromImage"] = json!(true);
        }
        Ok(entry)
    }

    fn named(
        &mut self,
        item: &Node<'a>,
        mount: &Mount<'a>,
        target: &str,
    ) -> Result<Option<Value>, String> {
        let volumes = self.context.root.child("volumes");
        if !volumes.has(mount.source) {
            return Err("is not defined; add it to the top-level `volumes`, or begin a relative path with ./".to_owned());
        }
        let (definition, is_app) = (volumes.child(mount.source), self.context.target.is_app());
        self.context.output.add_value(definition.value)?;
        let (options, external) = (definition.child("driver_opts"), definition.child("external"));
        let subpath = subpath(item);
        if remote::is_remote(&definition) {
            if subpath.is_some() {
                return Err("cannot have a `subpath` of a remote volume; define a volume for that directory".to_owned());
            }
            let volume = remote::convert(mount.source, self.context, &mut self.service.secrets);
            let mut entry = json!({"remote": volume});
            if mount.copies {
                entry["fromImage"] = json!(true);
            }
            return Ok(Some(entry));
        }
        if let Some(source) = remote::bound_path(&definition) {
            let source = subpath.map_or(source.to_owned(), |part| format!("{source}/{part}"));
            return self.bind(item, &Mount { source: &source, ..*mount }, target);
        }
        if !options.is_off() {
            options.cannot_honour("has no effect: the volume is on the node's disk; for files in memory, use the service's `tmpfs`");
        }
        if !is_app && !external.is_off() {
            external
                .refuse("is not supported; remove it for a new volume, or mount an absolute path");
        }
        let mut entry = self.volume(item, mount.source, mount.source, is_app)?;
        if let Some(subpath) = subpath {
            entry["subpath"] = json!(subpath);
        } else if mount.copies {
            entry["fromImage"] = json!(true);
        }
        Ok(Some(entry))
    }

    fn bind(
        &mut self,
        item: &Node<'a>,
        mount: &Mount,
        target: &str,
    ) -> Result<Option<Value>, String> {
        let (variables, is_app) = (self.context.variables, self.context.target.is_app());
        if mount.source.is_empty() {
            return Err("has an empty source; is a variable not set?".to_owned());
        }
        if is_app && mount.source == target && matches!(target, "/etc/localtime" | "/etc/timezone")
        {
            if variables.options.for_unkept_project {
                item.warn(
                    "is left out, so the container has its image's time zone; set TZ instead",
                );
            } else {
                self.service.spec["task"]["container"]["nodeTimeZone"] = json!(true);
            }
            return Ok(None);
        }
        let Some(source) =
            local(mount.source, variables).filter(|path| is_app || !path.starts_with('/'))
        else {
            let path = paths::clean(mount.source);
            let flag = match path.as_str() {
                "/" => "--driver-option docker.allowHostRoot=true",
                _ => "--allow-host-path",
            };
            item.warn(format!("is a path of the node, whose agent must allow it: add {flag} to `palisade cluster install`"));
            return Ok(Some(
                json!({"hostPath": if path == "/" { path } else { absolute(&path)? }}),
            ));
        };
        if !is_app && source.starts_with('~') {
            return Err(format!("is a path of this machine, so it {NEEDS_APP}"));
        }
        let is_empty = match variables.host.entry(&source, 1) {
            Ok(Entry::Directory(names)) if is_app => names.is_empty(),
            Ok(Entry::Directory(_)) if !mount.is_read_only => {
                return Err(format!("is a directory of this machine, so it {NEEDS_APP}"));
            }
            Ok(_) => {
                self.copied.push(MountedFile {
                    item: item.clone(),
                    source,
                    target: target.to_owned(),
                    is_read_only: mount.is_read_only,
                });
                return Ok(None);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("cannot read {source}: {error}"));
            }
            Err(_) if !is_app => {
                return Err(format!(
                    "{source} does not exist; as a directory for data, it {NEEDS_APP}"
                ));
            }
            Err(_) => {
                let is_file = |path: &str| {
                    path.rsplit('/').next().is_some_and(|name| {
                        name.contains('.') && !name.starts_with('.') && !name.ends_with(".d")
                    })
                };
                if is_file(&source) && is_file(target) {
                    item.warn(format!("{source} does not exist, so it becomes a directory; if it is a file, create it"));
                }
                true
            }
        };
        self.directory(item, &source, &Mount { target, ..*mount }, is_empty)
    }

    /// A directory of the user's machine. It is a volume if any service writes to it, and otherwise a copy.
    fn directory(
        &mut self,
        item: &Node<'a>,
        source: &str,
        mount: &Mount,
        is_empty: bool,
    ) -> Result<Option<Value>, String> {
        let (variables, directories) = (self.context.variables, &self.context.usage.directories);
        if let Some((outer, subpath)) = directories.part_of(source) {
            return self.part(item, outer, subpath).map(Some);
        }
        if let Some(outer) = directories.separate_from(source) {
            item.warn(format!(
                "is separate from {outer} here: what is written to one is not seen in the other; the guide to \
                 Compose files says how to join them"
            ));
        }

        let mut entry = if directories.is_volume(source) || !mount.is_read_only {
            let entry = self.volume(item, &volume_name(source, variables), source, true)?;
            let volume = entry["volume"].as_str().unwrap_or_default();
            item.warn(match is_empty {
                true => format!("the data of {source} is kept in the app's volume {volume}, on a node"),
                false => format!(
                    "{source} is sent to the app's volume {volume}, on a node; what the service writes stays there"
                ),
            });
            entry
        } else if is_empty {
            item.warn(format!("{source} has no files, so the container sees an empty directory"));
            self.add_tmpfs(mount.target, "ro");
            return Ok(None);
        } else {
            json!({})
        };
        if !is_empty {
            entry["seed"] = json!(seed(self.service, self.context, source));
        }
        Ok(Some(entry))
    }

    /// A directory within the volume of `outer`. It has that one's seed, because its service may be the first to start.
    fn part(&mut self, item: &Node<'a>, outer: &str, subpath: &str) -> Result<Value, String> {
        let variables = self.context.variables;
        let mut entry = self.volume(item, &volume_name(outer, variables), outer, true)?;
        entry["subpath"] = json!(subpath);
        if matches!(variables.host.entry(outer, 1), Ok(Entry::Directory(names)) if !names.is_empty())
        {
            entry["seed"] = json!(seed(self.service, self.context, outer));
        }
        Ok(entry)
    }
}

/// Notes a path to upload, and returns what a mount has as its `seed` until the app is assembled.
pub(crate) fn seed(service: &mut Service, context: &Context, source: &str) -> String {
    let path = context.variables.host.locate(source);
    service.seeds.push(path.clone());
    path
}

pub(crate) fn add_mount(task: &mut Value, mount: Value) -> Result<(), String> {
    if task["mounts"].as_array().is_some_and(|all| all.len() >= MOUNTS_MAX) {
        return Err(format!("is over the limit of {MOUNTS_MAX} mounts"));
    }
    push(&mut task["mounts"], mount);
    Ok(())
}

fn tmpfs_options(tmpfs: &Node, is_read_only: bool) -> String {
    let size = tmpfs
        .child("size")
        .parse(palisade_values::size::parse)
        .map(|bytes| format!("size={bytes}"));
    let mode =
        crate::files::mode(&tmpfs.child("mode"), 0o7777).map(|mode| format!("mode={mode:o}"));
    [size, mode, is_read_only.then(|| "ro".to_owned())]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(",")
}
