//! Repeats the `-f`, `--env-file` and `--profile` of an app's last deploy, because leaving out a flag is no consent.

use std::path::{Path, PathBuf};

use palisade_apps::api::{AppProject, AppSelector, GET_PROJECT, GetAppDocument};
use palisade_client::Client;
use palisade_contract::node::InstancePhase;
use serde::{Deserialize, Serialize};

use super::{
    compose_model::ComposeModel,
    files::Files,
    kinds,
    mounts::clean,
    project::ProjectFlags,
    responses::{AppRecord, Instance, Member, printable},
    target::Target,
};
use crate::{
    Session,
    document::is_pipe,
    output::{self, Exit, Failure, Outcome},
};

/// What those flags have chosen. Paths start at the project's directory, unless they are outside it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Flags {
    files: Vec<String>,
    env_files: Vec<String>,
    profiles: Vec<String>,
    #[serde(flatten)]
    pub roles: DirectoryRoles,
}

/// What the writable mounts are that Git ignores. Paths start at the project's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct DirectoryRoles {
    /// Send the changes of this writable mount that Git ignores; the app remembers that
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub build_output: Vec<String>,
    /// Never send the changes of this writable mount that Git ignores; the app remembers that
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_data: Vec<String>,
}

impl DirectoryRoles {
    /// Adds those of a command line. A directory has only its latest role.
    pub(super) fn add(&mut self, given: &Self, project: &Path) -> Outcome {
        for (paths, is_output) in [(&given.build_output, true), (&given.local_data, false)] {
            for path in paths {
                if !project.join(path).is_dir() {
                    let detail = format!("the project has no directory {}", printable(path));
                    return Err(
                        Failure::usage(detail).hint("write its path as the Compose file does")
                    );
                }
                let path = from_directory(&project.join(path), project);
                self.build_output.retain(|other| *other != path);
                self.local_data.retain(|other| *other != path);
                if is_output { &mut self.build_output } else { &mut self.local_data }.push(path);
            }
        }
        Ok(())
    }
}

/// The Compose project of an app's last deploy, if the cluster has it and the user may read it.
async fn stored_project(client: &Client, target: &Target) -> Outcome<Option<AppProject>> {
    let AppSelector { app, tenant } = target.selector();
    match client.fetch(GET_PROJECT, &GetAppDocument { app, tenant, version: None }).await {
        Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(None),
        response => Ok(Some(response?.value)),
    }
}

/// Whether a deployed service has run once, and is over. `restart` is its policy in the Compose file.
fn is_over(app: &AppRecord, member: &Member, restart: &str) -> bool {
    let has_ended = |instance: &Instance| match instance.status.phase.known() {
        Some(InstancePhase::Exited) => true,
        Some(InstancePhase::Failed) => {
            ["", "no"].contains(&restart) && instance.status.last_exit.is_some()
        }
        _ => false,
    };
    let mut instances = app.instances_of(member).peekable();
    member.is_step() || (instances.peek().is_some() && instances.all(has_ended))
}

/// Whether a profile has deployed services, of which none keeps running or has a schedule.
fn is_spent(profile: &String, model: &ComposeModel, app: &AppRecord) -> bool {
    let services = model.services.iter().filter(|(_, service)| service.profiles.contains(profile));
    let mut deployed =
        services.filter_map(|(name, service)| Some((app.member(name)?, service))).peekable();
    deployed.peek().is_some()
        && deployed.all(|(member, service)| is_over(app, member, &service.restart))
}

impl Flags {
    /// An app that an earlier release or REST has deployed has only those that are stored with its Compose files.
    async fn of(client: &Client, target: &Target, app: &AppRecord, files: &Files) -> Outcome<Self> {
        if app.flags.is_some() || files.compose.is_empty() {
            return Ok(Self {
                roles: DirectoryRoles::default(),
                ..app.flags.clone().unwrap_or_default()
            });
        }
        let stored = stored_project(client, target).await?;
        let of_project = |AppProject { env_files, profiles, .. }| Self {
            env_files,
            profiles,
            ..Self::default()
        };
        Ok(stored.map(of_project).unwrap_or_default())
    }

    /// As a command line has them.
    fn words(&self) -> String {
        let lists =
            [("-f", &self.files), ("--env-file", &self.env_files), ("--profile", &self.profiles)];
        let mut words = Vec::new();
        for (flag, values) in lists {
            words.extend(values.iter().map(|value| format!("{flag} {}", printable(value))));
        }
        words.join(" ")
    }
}

/// The values of a variable of the shell that stands for a flag.
fn from_shell(variable: &str) -> Vec<String> {
    let list = std::env::var(variable).unwrap_or_default();
    list.split(',').filter(|value| !value.is_empty()).map(str::to_owned).collect()
}

/// A path from a directory, or from the root if it is outside that.
pub(in crate::commands) fn from_directory(path: &Path, directory: &Path) -> String {
    let path = clean(path);
    match path.strip_prefix(clean(directory)) {
        Ok(rest) if rest.as_os_str().is_empty() => ".".to_owned(),
        Ok(rest) => rest.display().to_string(),
        Err(_) => path.display().to_string(),
    }
}

/// Finds a remembered path here. Whoever may deploy the app must not make this machine send a file from elsewhere.
fn locate(flag: &str, name: &str, project: &Path) -> Outcome<String> {
    let path = clean(&project.join(name));
    if name.starts_with('~') || !path.starts_with(project) {
        return Err(unusable(flag, name, "is outside the project"));
    }
    // A missing file of variables keeps its deployed content.
    if flag == "-f" && !path.exists() {
        return Err(unusable(flag, name, "this checkout lacks"));
    }
    Ok(from_directory(&path, Path::new(".")))
}

fn unusable(flag: &str, name: &str, why: &str) -> Failure {
    let detail = format!("the app was deployed with {flag} {}, which {why}", printable(name));
    Failure::new(Exit::Conflict, detail)
        .hint(format!("name the files with {flag}, or pass {flag} '' to use the default ones"))
}

impl ProjectFlags {
    /// Adds the flags that the app remembers and the command line lacks, and prints them.
    pub async fn recall(&self, session: &Session) -> Outcome<Self> {
        // The command itself reports files that name no app, and the lack of a cluster.
        let given = self.without_empty_values();
        let Ok((files, target)) = given.identify() else { return Ok(given) };
        let Ok(client) = session.client() else { return Ok(given) };

        let Some(app) = target.find(&client).await? else { return given.with(&Flags::default()) };
        let mut left_out = self.left_out(Flags::of(&client, &target, &app, &files).await?);
        given.forget_spent_profiles(&mut left_out, &app)?;
        if left_out != Flags::default() {
            output::say(format!(
                "note: using {}, as the last deploy did; an empty value clears a flag",
                left_out.words()
            ));
        }
        let mut flags = given.with(&left_out)?;
        flags.skips_override = flags.has_personal_override(&client, &target).await?;
        Ok(flags)
    }

    /// A profile that has only run something once, such as a restore, must not run it again.
    fn forget_spent_profiles(&self, remembered: &mut Flags, app: &AppRecord) -> Outcome {
        if remembered.profiles.is_empty() {
            return Ok(());
        }
        // The command itself reports files that are invalid.
        let Ok(Some(model)) = self.with(remembered)?.model() else { return Ok(()) };
        let model = ComposeModel::of(&model);
        for profile in remembered.profiles.extract_if(.., |profile| is_spent(profile, &model, app))
        {
            let profile = printable(&profile);
            output::say(format!(
                "note: the profile {profile} is no longer used, because none of its services keeps running"
            ));
        }
        Ok(())
    }

    /// Whether Git ignores the override file, and the app was deployed without it. It says so.
    async fn has_personal_override(&self, client: &Client, target: &Target) -> Outcome<bool> {
        let (files, options) = self.search(&self.variables.read()?)?;
        let [main, file] = &files.compose[..] else { return Ok(false) };
        let project = clean(files.directory.as_deref().unwrap_or(Path::new(".")));
        let name = from_directory(file, &project);
        if !self.finds_override(&files, &options)
            || kinds::personal(&project, &[name.clone()].into()).is_empty()
        {
            return Ok(false);
        }

        let stored = stored_project(client, target).await?;
        let is_personal = stored.is_some_and(|stored| !stored.compose.contains(&name));
        if is_personal {
            output::say(format!(
                "note: {name} is left out, because Git ignores it and the app was deployed without it; to deploy it, \
                 pass -f {} -f {}",
                main.display(),
                file.display()
            ));
        }
        Ok(is_personal)
    }

    /// As [`Self::recall`], for a command that deploys nothing. It does without files that this checkout lacks.
    pub(super) fn recall_from(&self, remembered: Option<&Flags>) -> Self {
        let given = self.without_empty_values();
        let left_out = self.left_out(remembered.cloned().unwrap_or_default());
        given.with(&left_out).unwrap_or(given)
    }

    fn without_empty_values(&self) -> Self {
        let mut flags = self.clone();
        flags.files.retain(|file| !file.as_os_str().is_empty());
        flags.app.env_files.retain(|file| !file.is_empty());
        flags.profiles.retain(|profile| !profile.is_empty());
        flags
    }

    /// Those of the remembered flags that neither the command line nor the shell replaces.
    fn left_out(&self, mut remembered: Flags) -> Flags {
        for (is_given, variable, values) in [
            (!self.files.is_empty(), "COMPOSE_FILE", &mut remembered.files),
            (!self.app.env_files.is_empty(), "COMPOSE_ENV_FILES", &mut remembered.env_files),
            (!self.profiles.is_empty(), "COMPOSE_PROFILES", &mut remembered.profiles),
        ] {
            if is_given || !from_shell(variable).is_empty() {
                values.clear();
            }
        }
        remembered
    }

    /// Adds flags, and notes what the app is to remember.
    fn with(&self, more: &Flags) -> Outcome<Self> {
        let found = self.search(&self.variables.read()?)?.0;
        let project = self.project_directory(&found)?;

        let mut flags = self.clone();
        for name in &more.files {
            flags.files.push(locate("-f", name, &project)?.into());
        }
        for name in &more.env_files {
            flags.app.env_files.push(locate("--env-file", name, &project)?);
        }
        flags.profiles.extend(more.profiles.iter().cloned());
        flags.to_remember = Some(flags.chosen(found, &project));
        Ok(flags)
    }

    /// Where remembered paths start: where a command without `-f` finds its files, unless that is another project.
    fn project_directory(&self, found: &Files) -> Outcome<PathBuf> {
        let own = clean(found.directory.as_deref().unwrap_or(Path::new(".")));
        let plain = Files::search(&[], &[], &self.app.options(), self.app.rules)?.directory;
        let plain = plain.map(|directory| clean(&directory));
        Ok(plain.filter(|plain| own.starts_with(plain)).unwrap_or(own))
    }

    fn chosen(&self, found: Files, project: &Path) -> Flags {
        let or_shell = |values: &[String], variable: &str| {
            if values.is_empty() { from_shell(variable) } else { values.to_vec() }
        };
        let mut files = self.files.clone();
        if files.is_empty() && !from_shell("COMPOSE_FILE").is_empty() {
            files = [found.compose, found.specs.concat()].concat();
        }
        // What comes from a pipe has no name to repeat.
        if files.iter().any(|file| is_pipe(file)) {
            files.clear();
        }

        let env_files = or_shell(&self.app.env_files, "COMPOSE_ENV_FILES");
        let name = |path: &Path| from_directory(path, project);
        Flags {
            files: files.iter().map(|file| name(file)).collect(),
            env_files: env_files.iter().map(|file| name(Path::new(file))).collect(),
            profiles: or_shell(&self.profiles, "COMPOSE_PROFILES"),
            roles: DirectoryRoles::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        project: ProjectFlags,
    }

    fn shop() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for name in ["compose.yaml", "prod.yaml"] {
            fs::write(directory.path().join(name), "services: {web: {image: web}}").unwrap();
        }
        directory
    }

    #[test]
    fn a_profile_is_forgotten_once_all_of_its_services_are_over() {
        let model =
            json!({"services": {"restore": {"profiles": ["a", "b"]}, "mail": {"profiles": ["b"]}}});
        let members = json!([{"service": "restore", "kind": "step"}, {"service": "mail", "kind": "schedule"}]);
        let app = AppRecord::sample(json!({ "members": members }));
        let is_spent =
            |profile: &str| is_spent(&profile.to_owned(), &ComposeModel::of(&model), &app);
        assert_eq!(["a", "b", "unknown"].map(is_spent), [true, false, false]);
    }

    /// What the app remembers after a deploy with these arguments.
    fn deploy(directory: &Path, remembered: &serde_json::Value, args: &[&str]) -> Outcome<String> {
        let start = ["up", "--project-directory", directory.to_str().unwrap()];
        let line = Line::try_parse_from([&start[..], args].concat()).unwrap().project;
        let left_out = line.left_out(crate::commands::responses::parse(remembered)?);
        Ok(line.without_empty_values().with(&left_out)?.to_remember.unwrap().words())
    }

    #[test]
    fn a_flag_replaces_only_its_own_values_and_an_empty_one_clears_them() {
        let shop = shop();
        let remembered =
            json!({"files": ["prod.yaml"], "envFiles": ["prod.env"], "profiles": ["mail"]});
        for (args, expected) in [
            (&[][..], "-f prod.yaml --env-file prod.env --profile mail"),
            (&["--profile", "cron"], "-f prod.yaml --env-file prod.env --profile cron"),
            (&["--profile", ""], "-f prod.yaml --env-file prod.env"),
            (&["-f", "", "--env-file", ""], "--profile mail"),
        ] {
            assert_eq!(deploy(shop.path(), &remembered, args).unwrap(), expected);
        }
    }

    #[test]
    fn a_remembered_file_that_is_missing_or_outside_the_project_is_refused() {
        let shop = shop();
        for (remembered, why) in [
            (json!({"files": ["compose.yaml", "gone.yaml"]}), "lacks"),
            (json!({"envFiles": ["../other.env"]}), "outside"),
            (json!({"envFiles": ["/srv/other.env"]}), "outside"),
            (json!({"envFiles": ["~/other.env"]}), "outside"),
        ] {
            let failure = deploy(shop.path(), &remembered, &[]).unwrap_err();
            assert!(failure.detail.contains(why), "{failure}");
        }
    }
}
