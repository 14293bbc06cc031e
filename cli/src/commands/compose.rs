//! Compose files: what `up`, `convert`, `workload apply` and `workload diff` need of them.

use std::{
    fs,
    io::{self, Read},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use palisade_client::{BASE, Call, Client, edge};
use palisade_compose::{
    App, Bundle, Conversion, Entry, Finding, Host, Model, ModelOptions, Options, PROJECT_LABEL,
    Private, Project, to_app_name,
};
use palisade_document::{Document, Language, Limits};
use palisade_workloads::api::Change;
use serde_json::Value;

use super::{
    responses::{workload, workload_change},
    spec_file::Spec,
    workload::apply::send,
};
use crate::{
    commands::uploads::keys::refuse_to_send,
    document,
    output::{self, Failure, Outcome},
    session::Whose,
};

/// The maximum number of conversion errors listed.
const LISTED_MAX: usize = 100;
const LISTED_PASTED_MAX: usize = 5;
const HAS_SERVICES: &str = "a Compose file has `services:` at its top level";
/// The files that Compose looks for, in its order.
const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// Each document of a project's files, with its path from the project's directory.
type Documents = Vec<(String, Value)>;

/// What a Compose file says about a spec, besides the spec.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Member {
    project: String,
    /// The workloads that must be healthy before it is applied.
    pub after: Vec<String>,
}

/// The Compose files of a directory: those of `COMPOSE_FILE`, or else the main file and its override file.
pub(super) fn find(dir: &Path, options: &Options) -> Vec<PathBuf> {
    if let Some(list) = listed(dir, options) {
        // With `--project-directory`, Compose still names them from the working directory.
        let base = if options.directory.is_some() { Path::new("") } else { dir };
        return list.iter().map(|file| base.join(file)).collect();
    }
    let Some(main) = main_file(dir) else { return Vec::new() };
    let overrides = override_of(&main);
    [main].into_iter().chain(overrides).collect()
}

/// The files that `COMPOSE_FILE` lists, as they are written in the environment or in this directory's `.env`.
pub(super) fn listed(dir: &Path, options: &Options) -> Option<Vec<PathBuf>> {
    let directory = Directory(dir);
    let list = palisade_compose::listed_files_with(&directory, &directory.rebase(options))?;
    Some(list.into_iter().map(PathBuf::from).collect())
}

/// The files that Compose finds in a directory. Its override file need not be named like the main file.
pub(super) fn defaults(dir: &Path) -> Vec<PathBuf> {
    let Some(main) = main_file(dir) else { return Vec::new() };
    let overrides = NAMES.iter().find_map(|name| override_of(&dir.join(name)));
    [main].into_iter().chain(overrides).collect()
}

fn main_file(dir: &Path) -> Option<PathBuf> {
    NAMES.iter().map(|name| dir.join(name)).find(|file| file.is_file())
}

fn override_of(file: &Path) -> Option<PathBuf> {
    let names =
        ["yml", "yaml"].map(|extension| file.with_extension(format!("override.{extension}")));
    names.into_iter().find(|other| other.is_file())
}

/// Whether a file is a Compose file. If it cannot be parsed, its name decides.
pub(super) fn is_file(path: &Path) -> bool {
    let is_named =
        || path.file_name().is_some_and(|name| name.to_string_lossy().contains("compose"));
    (path.is_file() || document::is_pipe(path))
        && match documents(path) {
            Ok(all) if !all.is_empty() => {
                all.iter().any(|one| palisade_compose::is_compose(&one.written))
            }
            _ => is_named(),
        }
}

/// Converts Compose files to an app. A later file is merged over those before it.
pub(super) fn project(files: &[PathBuf], options: &Options) -> Outcome<App> {
    let (directory, all, options) = read(files, options)?;
    let mut app = palisade_compose::app(all, &directory, &options)
        .map_err(|refusals| refused(&origin(files), refusals))?;
    for file in files {
        app.notes.extend(documents(file)?.iter().flat_map(palisade_compose::unquoted_values));
    }
    Ok(app)
}

/// Converts Compose files as far as this machine can, and records what that reads. `None` if a replica would not parse them.
pub(super) fn gather(files: &[PathBuf], options: &Options) -> Outcome<Option<Conversion>> {
    let (directory, _, options) = read(files, options)?;
    let mut texts = Vec::new();
    for file in files {
        let text = document::read(file)?;
        let parsed = palisade_document::parse_compose(&text, Limits::REQUEST);
        if !parsed.is_ok_and(|all| all.iter().all(|document| document.written.is_object())) {
            return Ok(None);
        }
        texts.push((directory.name_of(file), text));
    }
    Ok(Some(Bundle::gather(&texts, &directory, &options)))
}

/// Where a path of a project is on this machine.
pub(super) fn locate(files: &[PathBuf], options: &Options, path: &str) -> String {
    Directory(directory_of(files, options)).locate(path)
}

/// The canonical form of Compose files.
pub(super) fn model(files: &[PathBuf], options: &Options, wanted: &ModelOptions) -> Outcome<Model> {
    let (directory, documents, options) = read(files, options)?;
    palisade_compose::model(documents, &directory, &options, wanted).map_err(|refusals| Failure {
        detail: format!("{} is not valid", origin(files)),
        hint: None,
        ..refused(&origin(files), refusals)
    })
}

/// A variable of the project, unless it is empty.
pub(super) fn setting(files: &[PathBuf], options: &Options, name: &str) -> Option<String> {
    let directory = Directory(directory_of(files, options));
    palisade_compose::setting(&directory, &directory.rebase(options), name)
}

/// The builds of `options.services`.
pub(super) fn builds(
    files: &[PathBuf],
    options: &Options,
) -> Outcome<Vec<palisade_compose::Build>> {
    let (directory, documents, options) = read(files, options)?;
    palisade_compose::builds(documents, &directory, &options)
        .map_err(|refusals| refused(&origin(files), refusals))
}

/// The name of a project's app.
pub(super) fn name(files: &[PathBuf], options: &Options) -> Outcome<String> {
    let (directory, documents, options) = read(files, options)?;
    palisade_compose::app_name(&documents, &directory, &options)
        .map_err(|refusals| refused(&origin(files), refusals))
}

/// Whether the project has a name besides that of its directory.
pub(super) fn is_named(files: &[PathBuf], options: &Options) -> Outcome<bool> {
    let (directory, documents, options) = read(files, options)?;
    Ok(palisade_compose::is_named(&documents, &directory, &options))
}

pub(super) fn origin(files: &[PathBuf]) -> String {
    files.iter().map(|file| document::origin(file)).collect::<Vec<_>>().join(" with ")
}

fn documents(file: &Path) -> Outcome<Vec<Document>> {
    let (origin, text) = (document::origin(file), document::read(file)?);
    match Language::of(file) {
        Some(Language::Yaml) => palisade_document::parse_compose(&text, Limits::FILE)
            .map_err(|error| Failure::usage(format!("{origin}:{error}"))),
        language => document::parse(&origin, &text, language, Limits::FILE).or_else(|failure| {
            palisade_document::parse_compose(&text, Limits::FILE).map_err(|_| failure)
        }),
    }
}

/// Where a project's relative paths start. It is empty for the working directory.
pub(super) fn directory_of<'a>(files: &'a [PathBuf], options: &'a Options) -> &'a Path {
    let of_first_file = || files.iter().find(|file| !document::is_pipe(file))?.parent();
    options.directory.as_deref().map(Path::new).or_else(of_first_file).unwrap_or(Path::new(""))
}

/// In the options that it returns, the files of variables are named from the project's directory.
pub(super) fn read<'a>(
    files: &'a [PathBuf],
    options: &'a Options,
) -> Outcome<(Directory<'a>, Documents, Options)> {
    let directory = Directory(directory_of(files, options));
    let mut all = Documents::new();
    for file in files {
        all.extend(
            documents(file)?
                .into_iter()
                .map(|document| (directory.name_of(file), document.written)),
        );
    }
    if all.is_empty() {
        return Err(Failure::usage(format!("{} is empty", origin(files))).hint(HAS_SERVICES));
    } else if !all.iter().any(|(_, document)| palisade_compose::is_compose(document)) {
        return Err(not_compose(&origin(files)));
    }
    let options = directory.rebase(options);
    Ok((directory, all, options))
}

pub(super) fn not_compose(origin: &str) -> Failure {
    Failure::usage(format!("{origin} is not a Compose file")).hint(HAS_SERVICES)
}

pub(super) fn refused(origin: &str, refusals: Vec<Finding>) -> Failure {
    let mut failure = Failure::usage(format!("{origin} cannot be converted"))
        .hint("nothing was sent; docs/guides/compose.md lists what is supported");
    if let Some(more @ 1..) = refusals.len().checked_sub(LISTED_MAX) {
        failure = failure.note(format!("and {more} more"));
    }
    let listed = refusals.into_iter().take(LISTED_MAX);
    failure.problems = listed.map(|one| (one.path, one.message)).collect();
    failure
}

pub(super) fn warn(findings: &[Finding]) {
    for finding in findings {
        output::warn(output::Harmless, format!("{}: {}", finding.path, finding.message));
    }
}

pub(super) fn warn_of_override(file: &Path) {
    if let Some(other) = override_of(file) {
        output::warn(
            output::Harmless,
            format!("{} is not read; `palisade up` without -f merges it", other.display()),
        );
    }
}

/// As [`project`], for a deploy that the cluster does not convert itself.
pub(super) fn to_deploy(files: &[PathBuf], options: &Options) -> Outcome<App> {
    let app = project(files, options)?;
    if app.unhonoured.is_empty() { Ok(app) } else { Err(refused(&origin(files), app.unhonoured)) }
}

/// Converts a pasted text to an app, if it is a Compose file.
pub(super) fn pasted_app(text: &str, options: &Options) -> Outcome<Option<App>> {
    let all = palisade_document::parse_compose(text, Limits::REQUEST).unwrap_or_default();
    if !all.iter().any(|document| palisade_compose::is_compose(&document.written)) {
        return Ok(None);
    }
    let documents = all.into_iter().map(|document| ("compose.yaml".to_owned(), document.written));
    let app = palisade_compose::app(documents.collect(), &Pasted, options);
    match app {
        Ok(app) if app.unhonoured.is_empty() => Ok(Some(app)),
        Ok(App { unhonoured: refusals, .. }) | Err(refusals) => {
            Err(refused_pasted("the Compose file", &refusals))
        }
    }
}

fn refused_pasted(origin: &str, refusals: &[Finding]) -> Failure {
    let listed = refusals.iter().take(LISTED_PASTED_MAX);
    let listed: Vec<_> = listed.map(|one| format!("{}: {}", one.path, one.message)).collect();
    Failure::usage(format!("{origin} cannot be converted. {}", listed.join(". ")))
}

/// Converts the document of a Compose file, and prints its warnings. Without a `file`, the text was pasted.
pub(super) fn specs(file: Option<&Path>, origin: &str, written: Value) -> Outcome<Vec<Spec>> {
    let Some(file) = file else {
        let project = palisade_compose::convert(written, &Pasted)
            .map_err(|refusals| refused_pasted(origin, &refusals))?;
        return Ok(specs_of(origin, project));
    };
    let directory = Directory(file.parent().unwrap_or(Path::new("")));
    let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let project =
        palisade_compose::workloads(vec![(name, written)], &directory, &Options::default())
            .map_err(|refusals| refused(origin, refusals))?;
    warn(&project.warnings);
    warn_of_override(file);
    Ok(specs_of(origin, project))
}

pub(super) fn specs_of(origin: &str, project: Project) -> Vec<Spec> {
    let spec = |workload: palisade_compose::Workload| Spec {
        value: workload.spec,
        origin: format!("{origin} (service {})", workload.service),
        compose: Some(Member { project: project.name.clone(), after: workload.after }),
        is_clusters: false,
    };
    project.workloads.into_iter().map(spec).collect()
}

impl Member {
    /// Refuses to replace a workload of another project. Under Compose, two projects can each have a `db`.
    pub(super) async fn check_owner(&self, client: &Client, origin: &str, call: &Call) -> Outcome {
        let look = call.clone().dry_run(true).idempotency_key(edge::idempotency_key());
        let after = workload_change(send(client, origin, look).await?.body)?;
        match after.change.known() {
            Some(Change::Updated) | None => {
                let whose = Whose::named(&after.workload.tenant);
                self.check_replaces(
                    origin,
                    &workload(client, after.workload.id.as_str(), &whose).await?.body,
                )
            }
            Some(Change::Created) => self.warn_of_app(client, &after.body).await,
            Some(Change::Unchanged) => Ok(()),
        }
    }

    /// Warns if a new workload would run beside the same service of the project's app.
    async fn warn_of_app(&self, client: &Client, created: &Value) -> Outcome {
        let name = to_app_name(&self.project);
        let call = Whose::of(created).say(Call::get(format!("{BASE}/apps/{name}")));
        let app = match client.call(call).await {
            // Applying a workload needs no permission to read apps.
            Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => return Ok(()),
            answer => answer?.body,
        };
        if let Some(service) = doubled_service(&app, created) {
            output::warn(
                output::Harmless,
                format!(
                    "app {name} already runs the service {service}, and this workload is a second copy with its own \
                 data; to update the app's, run `palisade up {service}`"
                ),
            );
        }
        Ok(())
    }

    /// As [`Self::check_owner`], given the workload's record or null.
    pub(super) fn check_replaces(&self, origin: &str, existing: &Value) -> Outcome {
        let owner = existing["spec"]["labels"][PROJECT_LABEL].as_str();
        if existing.is_null() || owner == Some(self.project.as_str()) {
            return Ok(());
        }
        let (name, project) = (output::cell(existing, "/name"), &self.project);
        let replace = owner.map_or_else(
            || "apply the output of `palisade convert`".to_owned(),
            |owner| format!("set COMPOSE_PROJECT_NAME={owner}"),
        );
        Err(Failure::usage(format!(
            "{origin}: the workload {name} exists, and is not part of the project {project}"
        ))
        .hint(format!("use another --tenant or rename the service; to replace it, {replace}")))
    }
}

/// The deployed service of an app that a workload from the same Compose file would copy.
fn doubled_service<'a>(app: &'a Value, created: &Value) -> Option<&'a str> {
    let deployed = app["members"].as_array()?.iter().filter(|member| member["state"] != "missing");
    let mut services = deployed.filter_map(|member| member["service"].as_str());
    services.find(|service| created["name"] == to_app_name(service))
}

/// The host of a pasted text. The files and the environment of this process are a replica's, and not the user's.
struct Pasted;

const NO_FILES: &str = "a pasted Compose file cannot read files; run `palisade up`";

impl Host for Pasted {
    fn directory_name(&self) -> String {
        String::new()
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn has_variables(&self) -> bool {
        false
    }

    fn text(&self, path: &str) -> Result<Option<String>, String> {
        if path == ".env" { Ok(None) } else { Err(NO_FILES.to_owned()) }
    }

    fn entry(&self, _: &str, _: usize) -> io::Result<Entry> {
        Err(io::Error::other(NO_FILES))
    }
}

/// The directory of a Compose file, and this process's environment.
pub(super) struct Directory<'a>(&'a Path);

impl Directory<'_> {
    /// The path from here of a file that is named from the working directory.
    fn name_of(&self, file: &Path) -> String {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let whole = absolute(file);
        // A file of the project must have the same name in every checkout.
        let within = file.strip_prefix(self.0).or_else(|_| whole.strip_prefix(absolute(self.0)));
        within.unwrap_or(&whole).display().to_string()
    }

    /// The options, with their files of variables named from here.
    fn rebase(&self, options: &Options) -> Options {
        let mut options = options.clone();
        options.env_files.iter_mut().for_each(|file| *file = self.in_working_directory(file));
        options
    }

    /// The leading dot keeps a file named `-` from meaning standard input.
    fn path(&self, path: &str) -> PathBuf {
        let in_home =
            path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
        match in_home.zip(std::env::home_dir()) {
            Some((rest, home)) => home.join(rest.trim_start_matches('/')),
            None => Path::new(".").join(self.0).join(path).components().collect(),
        }
    }
}

impl Host for Directory<'_> {
    fn directory_name(&self) -> String {
        let directory = self.path(".").canonicalize().unwrap_or_default();
        directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = match std::env::var_os(name) {
            // Only a shell sets it.
            None if name == "PWD" => std::env::current_dir().ok()?.into_os_string(),
            value => value?,
        };
        Some(value.to_string_lossy().into_owned())
    }

    fn text(&self, path: &str) -> Result<Option<String>, String> {
        let path = self.path(path);
        match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // `.env` is a common name for a Python environment.
            Ok(metadata) if metadata.is_dir() => Ok(None),
            _ => document::read(&path).map(Some).map_err(|failure| failure.detail),
        }
    }

    fn entry(&self, path: &str, limit: usize) -> io::Result<Entry> {
        let entry = self.secret_file(path, limit)?;
        if matches!(entry, Entry::File { .. }) {
            refuse_to_send(&self.path(path)).map_err(|failure| {
                io::Error::other(format!(
                    "{}; {}",
                    failure.detail,
                    failure.hint.unwrap_or_default()
                ))
            })?;
        }
        Ok(entry)
    }

    fn private(&self, path: &str) -> Option<Private> {
        let file = fs::metadata(self.path(path)).ok()?;
        // Root needs no ownership, and the users of a Mac mean nothing in a container.
        let uid = Some(file.uid()).filter(|uid| *uid != 0 && cfg!(target_os = "linux"));
        let mode = file.mode() & 0o777;
        (mode == mode & 0o700).then_some(Private { mode, uid })
    }

    /// A secret may hold a cluster's keys: the user has named it as one.
    fn secret_file(&self, path: &str, limit: usize) -> io::Result<Entry> {
        let path = self.path(path);
        let metadata = fs::metadata(&path)?;
        if metadata.is_dir() {
            let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
            let names = fs::read_dir(path)?.take(limit).map(|entry| entry.map(name));
            return Ok(Entry::Directory(names.collect::<io::Result<_>>()?));
        }
        if !metadata.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut bytes = Vec::new();
        fs::File::open(path)?.take(limit as u64).read_to_end(&mut bytes)?;
        Ok(Entry::File { bytes, is_executable: metadata.permissions().mode() & 0o111 != 0 })
    }

    fn in_working_directory(&self, path: &str) -> String {
        if path.starts_with("~/") { path.to_owned() } else { self.name_of(Path::new(path)) }
    }

    fn absolute(&self, path: &str) -> String {
        let path = self.path(path);
        std::path::absolute(&path).unwrap_or(path).display().to_string()
    }

    fn locate(&self, path: &str) -> String {
        self.path(path).display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::{convert::yaml, spec_file};

    #[test]
    fn a_compose_file_is_read_with_its_neighbours_and_prints_as_the_same_specs() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        write(".env", "\u{feff}SHOP_TEST_TAG=7\r\n");
        write("site.conf", "a\r\nb\n");
        let file = "x-env: &env {V: 1.10, N: 'null'}\nservices:\n  web:\n    image: nginx:${SHOP_TEST_TAG}\n    \
                    environment: {<<: *env, ON: true}\n    volumes: ['./site.conf:/site.conf:ro']\n";
        let spec = spec_file::read(&write("any.yml", file)).unwrap().remove(0).value;
        let task = json!({
            "image": "nginx:7", "env": {"V": "1.10", "N": "null", "ON": "true"},
            "files": {"/site.conf": "a\r\nb\n"},
        });
        assert_eq!(spec["task"], task);
        let printed = yaml(&spec).unwrap();
        assert!(printed.starts_with("name: web\ntask:\n"), "{printed}");
        assert_eq!(spec_file::read(&write("specs.yaml", &printed)).unwrap()[0].value, spec);
    }

    #[test]
    fn a_pasted_project_reads_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other.yaml");
        fs::write(&other, "services: {a: {image: marker}}").unwrap();
        let (dir, other) = (dir.path().display(), other.display());
        for text in [
            format!("include: [{other}]"),
            format!("services: {{a: {{extends: {{file: {other}, service: a}}}}}}"),
            format!("services: {{a: {{build: {dir}}}}}"),
            format!("services: {{a: {{image: a, label_file: {other}}}}}"),
            format!(
                "services: {{a: {{image: a, secrets: [s]}}}}\nsecrets: {{s: {{file: {other}}}}}"
            ),
            "services: {a: {image: a, volumes: ['~:/home']}}".to_owned(),
        ] {
            let failure = pasted_app(&text, &Options::default()).unwrap_err();
            assert!(failure.detail.contains(NO_FILES), "{text}: {failure}");
        }
    }

    #[test]
    fn a_directory_has_a_main_file_and_an_override_file() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("docker-compose.yml", "services: {a: {build: ., image: a, user: root}}");
        write("docker-compose.override.yml", "services: {a: {user: !reset null}}");
        let app = project(&find(dir.path(), &Options::default()), &Options::default()).unwrap();
        assert!(app.document["workloads"][0]["task"]["user"].is_null());
        assert_eq!(Path::new(&app.builds[0].context), dir.path());
        write(".env", "COMPOSE_FILE=a.yml:b.yml");
        assert_eq!(
            find(dir.path(), &Options::default()),
            ["a.yml", "b.yml"].map(|name| dir.path().join(name))
        );
    }

    #[test]
    fn a_workload_beside_the_same_service_of_an_app_is_noticed() {
        let app = json!({"members": [
            {"service": "my_worker", "state": "running"}, {"service": "db", "state": "missing"},
        ]});
        let doubled = |name: &str| doubled_service(&app, &json!({"name": name}));
        assert_eq!(["my-worker", "db", "web"].map(doubled), [Some("my_worker"), None, None]);
    }

    #[test]
    fn a_project_replaces_only_its_own_workloads() {
        let member = Member { project: "shop".to_owned(), after: Vec::new() };
        let of =
            |project: Value| json!({"name": "db", "spec": {"labels": {PROJECT_LABEL: project}}});
        member.check_replaces("f", &Value::Null).unwrap();
        member.check_replaces("f", &of(json!("shop"))).unwrap();
        for other in [json!("blog"), Value::Null] {
            let failure = member.check_replaces("f", &of(other)).unwrap_err();
            assert!(failure.detail.contains("not part of the project shop"), "{failure}");
        }
    }
}
