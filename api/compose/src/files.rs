//! Mounted files, `configs` and `secrets`, as `task.files`.

use std::{io, path::Path};

use serde_json::{Value, json};

use crate::{
    Entry, Secret, mounted_variables,
    node::Node,
    paths,
    service::{Context, Service},
    storage::{self, absolute},
    to_name,
};

const FILES_MAX: usize = 100;
/// Of a service's files together, and of one secret.
const BYTES_MAX: usize = 64 * 1024;
/// Of a file that an app keeps in its document. A larger one is uploaded.
pub(crate) const SMALL_BYTES_MAX: usize = 16 * 1024;
/// Files and directories that are read for one service. This also ends a loop of symbolic links.
const ENTRIES_MAX: usize = 2 * FILES_MAX;
/// Of a name or a path in the definition of a config or a secret.
const NAME_BYTES_MAX: usize = 1024;
const ELSEWHERE: &str = "put it into the image, or mount it as a file with `palisade up`";

pub(crate) struct Files<'a, 's> {
    service: &'s mut Service<'a>,
    context: &'s Context<'a>,
    bytes: usize,
    entries: usize,
}

/// Permissions: octal with a leading `0` or `0o`, and otherwise decimal, as in YAML.
pub(crate) fn mode(node: &Node, most: u32) -> Option<u32> {
    node.parse(|text| {
        let mode = match text.strip_prefix("0o").or_else(|| text.strip_prefix('0').map(|_| text)) {
            Some(digits) => u32::from_str_radix(digits, 8),
            None => text.parse(),
        };
        mode.ok().filter(|mode| *mode <= most).ok_or("must be octal with a leading 0, as in 0440")
    })
}

impl<'a, 's> Files<'a, 's> {
    pub fn new(service: &'s mut Service<'a>, context: &'s Context<'a>) -> Self {
        Self { service, context, bytes: 0, entries: 0 }
    }

    fn read(&mut self, path: &str) -> Result<Entry, String> {
        self.entries += 1;
        if self.entries > ENTRIES_MAX {
            return Err(too_much());
        }
        let entry = self.context.variables.host.entry(path, BYTES_MAX + 1);
        entry.map_err(|error| format!("cannot read {path}: {error}"))
    }

    fn read_file(&mut self, path: &str) -> Result<Vec<u8>, String> {
        match self.read(path)? {
            Entry::File { bytes, .. } => Ok(bytes),
            Entry::Directory(_) => Err(format!("{path} is a directory, not a file")),
        }
    }

    /// Copies a file, or the files of a directory, into the spec.
    pub fn copy(&mut self, source: &str, target: &str) -> Result<(), String> {
        match self.read(source)? {
            Entry::File { bytes, is_executable } => {
                let variables = self.context.variables;
                let can_own = self.context.target.is_app() && !variables.options.for_unkept_project;
                let private = variables.host.private(source).filter(|_| can_own);
                let mode = private.map(|private| private.mode).or(is_executable.then_some(0o755));
                self.add_bytes(source, target, bytes, mode)?;

                // Many images start as root and then become the user that owns the file. A `user` gets it anyway.
                let task = &mut self.service.spec["task"];
                if let Some(uid) = private.and_then(|private| private.uid)
                    && task["user"].is_null()
                    && task["files"][target].is_object()
                {
                    task["files"][target]["uid"] = json!(uid);
                }
                Ok(())
            }
            Entry::Directory(mut names) => {
                names.sort();
                names.iter().try_for_each(|name| {
                    self.copy(&format!("{source}/{name}"), &absolute(&format!("{target}/{name}"))?)
                })
            }
        }
    }

    /// An app uploads a file that does not fit into the spec.
    fn add_bytes(
        &mut self,
        source: &str,
        target: &str,
        bytes: Vec<u8>,
        mode: Option<u32>,
    ) -> Result<(), String> {
        let is_app = self.context.target.is_app();
        let rewritten = mounted_variables::rewritten(self.context.variables, source, &bytes);
        let bytes = rewritten.map_or(bytes, String::into_bytes);
        let added = match is_app && bytes.len() > SMALL_BYTES_MAX {
            true => Err(too_much()),
            false => text_of(source, bytes).and_then(|text| self.add_text(target, text, mode)),
        };
        if added.is_ok() || !is_app {
            return added;
        }
        if self.overlapping(target).any(|other| other == target) {
            return Err(format!("overlaps another file or mount at {target}"));
        }
        let seed = storage::seed(self.service, self.context, &paths::clean(source));
        storage::add_mount(
            &mut self.service.spec["task"],
            json!({"seed": seed, "path": target, "readOnly": true}),
        )
    }

    fn add_text(&mut self, target: &str, text: String, mode: Option<u32>) -> Result<(), String> {
        let bytes = self.bytes + text.len();
        if bytes > BYTES_MAX {
            return Err(too_much());
        }
        let file = match mode {
            Some(mode) => json!({"content": text, "mode": format!("{mode:04o}")}),
            None => text.into(),
        };
        self.add_file(target, file)?;
        self.bytes = bytes;
        Ok(())
    }

    /// The files and mounts that leave no room for a file. Only a writable volume can have one inside.
    fn overlapping(&self, target: &str) -> impl Iterator<Item = &str> {
        let task = &self.service.spec["task"];
        let files =
            task["files"].as_object().into_iter().flatten().map(|(path, _)| (path.as_str(), false));
        let mounts = task["mounts"].as_array().into_iter().flatten().filter_map(|one| {
            Some((one["path"].as_str()?, one["volume"].is_string() && one["readOnly"] != true))
        });
        let overlaps = move |(other, takes_files): &(&str, bool)| {
            Path::new(other).starts_with(target)
                || (!takes_files && Path::new(target).starts_with(other))
        };
        files.chain(mounts).filter(overlaps).map(|(other, _)| other)
    }

    fn add_file(&mut self, target: &str, file: Value) -> Result<(), String> {
        if self.service.spec["task"]["files"].as_object().is_some_and(|all| all.len() >= FILES_MAX)
        {
            return Err(too_much());
        }
        if let Some(other) = self.overlapping(target).next() {
            return Err(format!(
                "overlaps {other}; each needs its own path, and a file can be only in a writable volume"
            ));
        }
        self.service.spec["task"]["files"][target] = file;
        Ok(())
    }

    /// Adds the service's `configs` and `secrets`.
    pub(crate) fn add_references(&mut self) {
        for kind in ["configs", "secrets"] {
            for item in self.service.node.child(kind).items() {
                self.reference(kind, &item).unwrap_or_else(|why| item.refuse(why));
            }
        }
    }

    fn reference(&mut self, kind: &str, item: &Node) -> Result<(), String> {
        let source = if item.value.is_object() {
            item.keys("source target mode uid gid", &[], &[]);
            item.child("source").required()
        } else {
            item.text()
        };
        let Some(source) = source else { return Ok(()) };
        if !self.context.root.child(kind).has(source) {
            return Err(format!("is not defined; add it to the top-level `{kind}`"));
        }
        let definition = self.context.root.child(kind).child(source);
        // Many entries can refer to one definition, so its size is checked before it is read.
        let size = |key: &str| definition.value[key].as_str().map_or(0, str::len);
        if size("content") > BYTES_MAX.saturating_sub(self.bytes) {
            return Err(too_much());
        }
        if let Some(key) =
            ["name", "file", "environment"].iter().find(|key| size(key) > NAME_BYTES_MAX)
        {
            return Err(format!("{}.{key} is longer than {NAME_BYTES_MAX} bytes", definition.path));
        }
        let target = item.child("target").text().unwrap_or(source);
        let directory =
            if kind == "secrets" && !target.starts_with('/') { "/run/secrets" } else { "" };
        let target = absolute(&format!("{directory}/{target}"))?;
        let mode = mode(&item.child("mode"), 0o777);
        if kind == "secrets" {
            let mode = format!("{:04o}", mode.unwrap_or(0o444));
            let name = self.secret(source, &definition)?;
            self.add_file(&target, json!({"secret": name, "mode": mode}))?;
        } else {
            self.add_config(&definition, &target, mode)?;
        }
        for field in ["uid", "gid"] {
            self.set_owner(&target, field, &item.child(field));
        }
        Ok(())
    }

    /// Gives the file at `target` the `uid` or the `gid` that a node has, if any.
    fn set_owner(&mut self, target: &str, field: &str, node: &Node) {
        let Some(text) = node.text().filter(|text| !text.is_empty()) else { return };
        if !self.context.target.is_app() {
            return node
                .warn("has no effect outside an app: the file belongs to the service's user");
        } else if self.context.variables.options.for_unkept_project {
            return node.warn(
                "has no effect until the cluster keeps this project: the file belongs to the service's user",
            );
        }
        let Some(id) = text.parse::<i32>().ok().filter(|id| *id >= 0) else {
            return node.cannot_honour("must be a numeric id, such as 1000");
        };
        let files = self.service.spec["task"].get_mut("files");
        let Some(file) = files.and_then(|files| files.get_mut(target)) else {
            return node.cannot_honour(format!(
                "has no effect on a config that is not text of up to {} KiB",
                SMALL_BYTES_MAX >> 10
            ));
        };
        if file.is_string() {
            *file = json!({"content": file.take()});
        }
        file[field] = json!(id);
    }

    fn add_config(
        &mut self,
        definition: &Node,
        target: &str,
        mode: Option<u32>,
    ) -> Result<(), String> {
        match ["file", "content", "environment"].map(|key| definition.child(key).text()) {
            [Some(path), None, None] => {
                let bytes = self.read_file(path)?;
                self.add_bytes(path, target, bytes, mode)
            }
            [None, Some(content), None] => self.add_text(target, content.to_owned(), mode),
            [None, None, Some(name)] => {
                self.add_text(target, self.variable(definition, name)?, mode)
            }
            _ => Err(format!("{} needs one of file, content and environment", definition.path)),
        }
    }

    fn variable(&self, definition: &Node, name: &str) -> Result<String, String> {
        self.context
            .variables
            .get_for(definition, name)
            .ok_or_else(|| format!("the variable {name} is not set"))
    }

    /// The content of a secret's file, or the deployed value if there is no such file.
    fn secret_file(&self, key: &str, definition: &Node, path: &str) -> Result<Vec<u8>, String> {
        let variables = self.context.variables;
        variables.charge(0)?;
        if variables.options.is_copy {
            definition.warn(format!(
                "this copy gets the secret in {path}; the original may have the same"
            ));
        }

        variables.uses.borrow_mut().secret_files.insert(to_name(key), crate::bundle::key_of(path));
        let deployed =
            variables.options.deployed_secrets.iter().find(|secret| secret.name == to_name(key));
        match (variables.host.secret_file(path, BYTES_MAX + 1), deployed) {
            (Ok(Entry::File { bytes, .. }), _) => variables.charge(bytes.len()).map(|()| bytes),
            (Ok(Entry::Directory(_)), _) => Err(format!("{path} is a directory, not a file")),
            (Err(error), Some(deployed)) if error.kind() == io::ErrorKind::NotFound => {
                variables.charge(deployed.value.len()).map(|()| deployed.value.clone())
            }
            (Err(error), _) => Err(format!("cannot read {path}: {error}")),
        }
    }

    /// The name of the cluster's secret. Its value never ends up in a spec.
    fn secret(&mut self, key: &str, definition: &Node) -> Result<String, String> {
        let value = match ["file", "environment"].map(|key| definition.child(key).text()) {
            _ if !self.context.target.is_app() || !definition.child("external").is_off() => {
                return stored_secret(key, definition);
            }
            [Some(path), None] => self.secret_file(key, definition, path)?,
            [None, Some(name)] => self.variable(definition, name)?.into_bytes(),
            _ => {
                return Err(format!(
                    "{} needs one of file, environment and external",
                    definition.path
                ));
            }
        };
        if value.len() > BYTES_MAX {
            return Err(format!("is larger than a secret's limit of {} KiB", BYTES_MAX >> 10));
        }
        // With one hyphen, the app `a` with `b-c` would overwrite the secret `c` of the app `a-b`.
        let name = format!("{}--{}", self.context.app_name(), to_name(key));
        if name != to_name(&name) {
            return Err(format!("becomes the secret {name}, which is no valid name; rename it"));
        }
        self.context.output.add(value.len())?;
        self.service.secrets.push(Secret { name: name.clone(), value });
        Ok(name)
    }
}

/// The name of a secret that the user stores in the cluster.
fn stored_secret(key: &str, definition: &Node) -> Result<String, String> {
    let old = definition.child("external").child("name");
    let written = definition.child("name").or(old).text().unwrap_or(key);
    let name = to_name(written);
    if name.is_empty() {
        return Err("needs a name with a letter or a digit".to_owned());
    }
    let is_plain = |path: &&str| path.chars().all(|c| c.is_alphanumeric() || "./_-".contains(c));
    let file = definition.child("file").text().filter(is_plain).unwrap_or("FILE");
    definition.warn(format!(
        "uses the cluster's secret; if you have not stored it, run `palisade secret set {name} --from-file {file}`"
    ));
    Ok(name)
}

fn too_much() -> String {
    format!(
        "is over a service's limit of {FILES_MAX} files and {} KiB; {ELSEWHERE}",
        BYTES_MAX >> 10
    )
}

fn text_of(path: &str, bytes: Vec<u8>) -> Result<String, String> {
    if bytes.len() > BYTES_MAX {
        return Err(too_much());
    }
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| format!("{path} is not UTF-8 text; {ELSEWHERE}"))
}
