//! Records which project an app comes from, and notices when a folder's name leads to the wrong app.

use std::{fs, os::unix::fs::MetadataExt, path::Path, process::Command};

use palisade_client::{BASE, Call, Client};
use sha2::{Digest, Sha256};

use super::{
    project::{Project, names},
    responses::AppRecord,
    target::Target,
};
use crate::{
    commands::responses::document::Source,
    output::{Exit, Failure, Outcome},
};

/// Folders whose names say nothing about their project.
const COMMON: &str = "app code compose config containers deploy deployment dev devcontainer docker docker-compose infra \
                      ops prod production server src stack staging workspace";
const REPOSITORIES_MAX: usize = 16;

/// The same text for a repository's SSH and HTTPS addresses, without credentials. `None` for a local path.
fn repository(url: &str) -> Option<String> {
    let (authority, path) = match url.split_once("://") {
        Some((_, rest)) => rest.rsplit('@').next()?.split_once('/')?,
        None => url.rsplit('@').next()?.split_once(':')?,
    };
    let host = authority.split(':').next().filter(|host| !host.is_empty())?;
    let path = path.split('?').next()?.trim_matches('/').trim_end_matches(".git");
    Some(format!("{host}/{path}").to_lowercase())
}

/// People reach one host under several names, such as an alias in their SSH configuration.
fn without_host(repository: &str) -> &str {
    repository.split_once('/').map_or(repository, |(_, path)| path)
}

impl Source {
    /// Without Git, or outside a repository, only the folder identifies a project.
    pub fn of(directory: &Path) -> Option<Self> {
        let directory = directory.canonicalize().ok()?;
        let git = |args: &[&str]| {
            let output = Command::new("git").args(args).current_dir(&directory).output();
            output.ok().and_then(|ended| String::from_utf8(ended.stdout).ok()).unwrap_or_default()
        };
        let (remotes, within) = (git(&["remote", "-v"]), git(&["rev-parse", "--show-prefix"]));
        let remotes =
            remotes.lines().filter_map(|line| repository(line.split_whitespace().nth(1)?));
        let place = |remote| format!("{remote}/{}", within.trim()).trim_end_matches('/').to_owned();

        let name =
            |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let mut folder = name(&directory);
        if COMMON.split(' ').any(|common| common == folder.trim_start_matches('.')) {
            folder = format!("{}/{folder}", directory.parent().map(name).unwrap_or_default());
        }

        // An inode is used again after its folder is deleted, so it counts only with its time of birth.
        let found = fs::metadata(&directory).ok()?;
        let id = |born| hex::encode(&Sha256::digest(format!("{} {born:?}", found.ino()))[..12]);
        let folder_id = found.created().map(id).unwrap_or_default();

        Some(Self {
            repositories: remotes.map(place).take(REPOSITORIES_MAX).collect(),
            folder,
            folder_id,
        })
    }

    /// What to record in an app. It keeps the earlier repositories, so a fork is confirmed only once.
    pub(super) fn added_to(mut self, app: &AppRecord) -> Self {
        let earlier = app.source.clone().unwrap_or_default().repositories;
        let free = REPOSITORIES_MAX.saturating_sub(self.repositories.len());
        self.repositories.extend(earlier.into_iter().take(free));
        self
    }

    /// Whether two are the same project; `None` if only their folders' names could tell.
    fn is_same(&self, other: &Self) -> Option<bool> {
        if self.repositories.is_empty() || other.repositories.is_empty() {
            let is_same_folder = !self.folder_id.is_empty() && self.folder_id == other.folder_id;
            return if is_same_folder { Some(true) } else { None };
        }
        let is_theirs = |own: &String| {
            other.repositories.iter().any(|theirs| without_host(theirs) == without_host(own))
        };
        Some(self.repositories.iter().any(is_theirs))
    }

    fn describe(&self) -> String {
        self.repositories.first().cloned().unwrap_or_else(|| format!("a folder {}", self.folder))
    }

    /// Why an app looks like another project's. `dropped` is a service of the app that these files lack.
    fn mismatch(&self, app: &AppRecord, dropped: Option<&str>) -> Option<String> {
        let lacks =
            dropped.map(|name| format!("it has the service {name}, which these files lack"));
        let Some(theirs) = &app.source else {
            let has_common_name = self.folder.contains('/');
            return if has_common_name { lacks } else { None };
        };
        match self.is_same(theirs) {
            Some(true) => None,
            None if self.folder == theirs.folder => lacks,
            _ => Some(format!(
                "it comes from {}, and this is {}",
                theirs.describe(),
                self.describe()
            )),
        }
    }
}

impl Target {
    fn flags(&self, name: &str) -> String {
        let tenant = self.whose.tenant.as_ref().map(|tenant| format!(" --tenant {tenant}"));
        format!("--app {name}{}", tenant.unwrap_or_default())
    }

    /// Refuses an app that only shares this folder's name.
    pub(crate) fn check_source(&self, app: &AppRecord) -> Outcome {
        let own = self.named_after.as_deref().and_then(Source::of);
        let Some(why) = own.and_then(|own| own.mismatch(app, None)) else { return Ok(()) };
        Err(Failure::new(
            Exit::Conflict,
            format!("app {} looks like another project: {why}", self.name),
        )
        .hint(format!(
            "if you mean that app, pass {}; `palisade app ls` lists the apps",
            self.flags(&self.name)
        )))
    }
}

fn services(app: &AppRecord) -> impl Iterator<Item = &str> {
    app.members.iter().map(|member| member.service.as_str())
}

/// Refuses an `up` that looks like another project under this name, or like this project under a new name.
pub(super) async fn check(client: &Client, project: &Project) -> Outcome {
    let (target, name) = (&project.target, &project.target.name);
    let Some(own) = target.named_after.as_deref().and_then(Source::of) else { return Ok(()) };
    let is_kept = |service: &str| names(&project.document).any(|(_, name)| name == service);
    let refusal = |detail: String, existing: &str, new: &str| {
        let key = if project.compose.is_some() { "name" } else { "app" };
        Failure::new(Exit::Conflict, detail).hint(format!(
            "to update app {existing} with these files, run `palisade up {}`; to deploy a separate app with its own data, \
             run `palisade up {}`; `{key}:` in the file makes your choice permanent",
            target.flags(existing), target.flags(new),
        ))
    };

    if project.current.exists() {
        let mut earlier =
            services(&project.current).chain(names(&project.deployed).map(|(_, name)| name));
        let dropped = earlier.find(|service| !is_kept(service));
        let Some(why) = own.mismatch(&project.current, dropped) else { return Ok(()) };
        return Err(refusal(
            format!("app {name} looks like another project: {why}"),
            name,
            "NEW-NAME",
        ));
    }

    let call = target.whose.say(Call::get(format!("{BASE}/apps")));
    let apps =
        client.list(call).await?.into_iter().map(AppRecord::new).collect::<Outcome<Vec<_>>>()?;
    // A preview comes from the same files, but is not the app that they name.
    for listed in apps.iter().filter(|app| app.preview.is_none()) {
        if listed.source.as_ref().and_then(|theirs| own.is_same(theirs)) != Some(true) {
            continue;
        }

        // The list can have other tenants' apps. One folder can also hold the files of unrelated apps.
        let other = Target { name: listed.name.clone(), ..target.clone() };
        let found = other.find(client).await?.filter(|found| found.id == listed.id);
        if found.is_some_and(|found| !found.is_up() || services(&found).any(is_kept)) {
            let detail = format!(
                "this project is deployed as app {}, but its folder names it {name}",
                other.name
            );
            return Err(refusal(detail, &other.name, name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_is_the_same_on_a_laptop_and_in_ci() {
        for url in [
            "git@git.example.com:Team/shop.git",
            "ssh://git@git.example.com:2222/team/shop",
            "https://ci-token:se/cr@et@git.example.com/team/shop.git/",
        ] {
            assert_eq!(repository(url).unwrap(), "git.example.com/team/shop");
        }
        assert_eq!((repository("/srv/shop"), repository("file:///srv/shop")), (None, None));
    }

    #[test]
    fn repositories_decide_before_folders_and_folders_before_services() {
        let source = |text: &str| {
            let [repository, folder, id] = Vec::from_iter(text.split(' '))[..] else { panic!() };
            let repositories =
                (repository != "-").then(|| repository.to_owned()).into_iter().collect();
            Source { repositories, folder: folder.into(), folder_id: id.into() }
        };
        for (app, own, dropped, is_same) in [
            ("h/shop/docker a/docker 1", "alias/shop/docker b/docker 2", Some("db"), true),
            ("h/shop/docker a/docker 1", "h/wiki/docker a/docker 1", None, false),
            ("- shop/docker 1", "- wiki/docker 2", None, false),
            ("- shop/docker 1", "- moved/docker 1", Some("db"), true),
            ("h/shop shop 1", "- shop 2", None, true),
            ("- shop 1", "- shop 2", Some("db"), false),
        ] {
            let record = AppRecord { source: Some(source(app)), ..AppRecord::default() };
            let found = source(own).mismatch(&record, dropped);
            assert_eq!(found.is_none(), is_same, "{app} and {own}: {found:?}");
        }
        assert!(source("- a/docker 1").mismatch(&AppRecord::default(), Some("db")).is_some());
        assert!(source("- shop 1").mismatch(&AppRecord::default(), Some("db")).is_none());
    }
}
