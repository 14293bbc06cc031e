//! Which app a command means.

use std::path::PathBuf;

use palisade_apps::api::{AppSelector, GET_DEFAULTS, ListApps};
use palisade_client::{BASE, Call, Client, segment};
use palisade_compose::Options;
use palisade_contract::id::{NAME_RULE, is_name};

use super::{
    files::{Files, Rules},
    responses::{AppRecord, Defaults, Identity, Member, parse_all},
    specs::{Header, Specs},
};
use crate::{
    commands::compose,
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// The flags that name an app.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct AppFlags {
    /// Name of the app [default: the name in its files, or that of their directory]
    #[arg(
        short = 'p',
        long,
        visible_alias = "project-name",
        env = "PALISADE_APP",
        value_name = "NAME",
        hide_env_values = true
    )]
    pub app: Option<String>,
    #[command(flatten)]
    pub whose: Whose,
    /// File of variables for a Compose file, in place of .env; can be repeated [default: those of the last deploy]
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<String>,
    /// Directory that names a Compose project, and where its relative paths start [default: that of its first file]
    #[arg(long, value_name = "DIR")]
    pub project_directory: Option<String>,
    /// How the app's files are found.
    #[arg(skip)]
    pub rules: Rules,
}

/// An app, which may not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    pub name: String,
    pub whose: Whose,
    /// Its folder, if nothing else gave it its name.
    pub named_after: Option<PathBuf>,
    /// For the app of a parent folder: the scope whose own names come before those of its services.
    pub yields_to: Option<Whose>,
}

impl AppFlags {
    /// The app that these files describe, unless the flags name another.
    pub(crate) fn of_files(
        &self,
        files: &Files,
        header: &Header,
        options: &Options,
    ) -> Outcome<Target> {
        let name = match self.app.as_ref().or(header.app.as_ref()) {
            Some(name) => name.clone(),
            None if !files.compose.is_empty() => compose::name(&files.compose, options)?,
            None => directory_name(files)?,
        };

        // Only an argument can be written TENANT/NAME.
        let (whose, name) = match &self.app {
            Some(given) => {
                self.whose.split(given).map(|(whose, name)| (whose, from_project_name(name)))?
            }
            None => (self.whose.clone(), name),
        };
        if !is_name(&name) {
            let name = palisade_contract::abridged(&name);
            let detail = format!("{name:?} is not a valid name for an app: it must be {NAME_RULE}");
            return Err(Failure::usage(detail).hint("pass --app NAME"));
        }

        let tenant = whose.tenant.or_else(|| header.tenant.clone());
        let is_named = self.app.is_some()
            || header.app.is_some()
            || (!files.compose.is_empty() && compose::is_named(&files.compose, options)?);
        let named_after = if is_named { None } else { files.directory.clone() };
        Ok(Target { name, whose: Whose { tenant }, named_after, yields_to: None })
    }

    /// What these flags say about reading Compose files.
    pub fn options(&self) -> Options {
        let mut options = Options::default();
        options.env_files.clone_from(&self.env_files);
        options.directory.clone_from(&self.project_directory);
        options
    }

    /// The app of the flags, of the files in `given`, or of this directory or one above it, if there is one.
    pub fn find(&self, given: &[PathBuf]) -> Outcome<Option<Target>> {
        let files = Files::search(given, &[], &self.options(), self.rules)?;
        let is_guess = files.is_above && self.rules == Rules::Own && self.app.is_none();
        let found = self.identify(given, files, self.options());
        if !is_guess {
            return found;
        }

        // The command also works without an app, so an invalid file in a parent folder must not block it.
        let yields_to = Some(self.whose.clone());
        Ok(found.ok().flatten().map(|target| Target { yields_to, ..target }))
    }

    /// As [`Self::find`], for a command that needs an app.
    pub fn require(&self, given: &[PathBuf]) -> Outcome<Target> {
        let files = Files::search(given, &[], &self.options(), self.rules)?;
        self.require_in(given, files, self.options())
    }

    /// The same, with the files that were found for `given`.
    pub(crate) fn require_in(
        &self,
        given: &[PathBuf],
        files: Files,
        options: Options,
    ) -> Outcome<Target> {
        if let Some(target) = self.identify(given, files, options.clone())? {
            return Ok(target);
        }
        let Some(name) = compose::setting(&[], &options, "COMPOSE_PROJECT_NAME") else {
            return Err(Files::none().hint("pass --app NAME; `palisade app ls` lists the apps"));
        };
        let named = Self { app: Some(name), ..self.clone() };
        named.of_files(&Files::default(), &Header::default(), &options)
    }

    fn identify(
        &self,
        given: &[PathBuf],
        files: Files,
        mut options: Options,
    ) -> Outcome<Option<Target>> {
        options.listed_in.clone_from(&files.listed_in);
        if files.is_empty() && self.app.is_none() {
            return Ok(None);
        }

        let header = match Specs::load(&files.specs) {
            // This directory's `tenant` must not lead a printed name to a namesake.
            _ if given.is_empty() && crate::tenant::has_printed_app() => Header::default(),
            // Nor must that of a parent folder change which app `--app` means.
            _ if files.is_above && self.rules == Rules::Own && self.app.is_some() => {
                Header::default()
            }
            // An invalid file in this directory must not block a command that names its app.
            Err(_) if self.app.is_some() && given.is_empty() => Header::default(),
            specs => specs?.header,
        };
        self.of_files(&files, &header, &options).map(Some)
    }
}

/// The name of a Compose project can have underscores, which that of its app cannot.
fn from_project_name(name: &str) -> String {
    name.trim_end_matches('_').replace('_', "-")
}

/// Whether a name that leads to a member of `app` is also that of `other`, which is not part of it.
pub(super) fn is_namesake(app: &AppRecord, other: &Identity) -> bool {
    let is_elsewhere = other.tenant != app.tenant;
    let shares_name = |member: &Member| {
        member.service == other.name || (is_elsewhere && member.name == other.name)
    };
    other.id != app.id && app.members.iter().any(shares_name)
}

/// Something in a scope that has the name of one of an app's services, as `kind/name`.
async fn namesake(client: &Client, app: &AppRecord, whose: &Whose) -> Outcome<Option<String>> {
    for kind in ["workload", "app", "schedule"] {
        let records = client.list(whose.say(Call::get(format!("{BASE}/{kind}s")))).await?;
        let records: Vec<Identity> = parse_all(&records)?;
        if let Some(other) = records.iter().find(|other| is_namesake(app, other)) {
            return Ok(Some(format!("{kind}/{}", other.name)));
        }
    }
    Ok(None)
}

fn directory_name(files: &Files) -> Outcome<String> {
    let directory = files.directory.as_ref().and_then(|path| path.canonicalize().ok());
    let name = directory.as_ref().and_then(|path| path.file_name()).unwrap_or_default();
    let name = name.to_string_lossy().to_ascii_lowercase();
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
    let name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    if name.is_empty() {
        return Err(Failure::usage("the app has no name").hint("pass --app NAME"));
    }
    Ok(name)
}

impl Target {
    pub fn path(&self) -> String {
        format!("{BASE}/apps/{}", segment(&self.name))
    }

    /// The request that names it.
    pub fn selector(&self) -> AppSelector {
        AppSelector {
            app: self.name.clone(),
            tenant: self.whose.tenant.clone().unwrap_or_default(),
        }
    }

    /// What names it in a suggested command.
    pub fn argument(&self) -> String {
        match &self.whose.tenant {
            Some(tenant) => format!("{} --tenant {tenant}", self.name),
            None => self.name.clone(),
        }
    }

    pub async fn defaults(&self, client: &Client) -> Outcome<Defaults> {
        let request = ListApps { tenant: self.whose.tenant.clone() };
        Ok(client.fetch(GET_DEFAULTS, &request).await?.value)
    }

    /// As [`Self::defaults`], but gives a new cluster ten seconds to create its encryption key.
    pub(crate) async fn defaults_with_key(&self, client: &Client) -> Outcome<Defaults> {
        for _ in 0..100 {
            let defaults = self.defaults(client).await?;
            if !defaults.awaits_key {
                return Ok(defaults);
            }
            palisade_client::edge::sleep(std::time::Duration::from_millis(100)).await;
        }
        self.defaults(client).await
    }

    /// The app's record, if it exists.
    pub async fn find(&self, client: &Client) -> Outcome<Option<AppRecord>> {
        match client.call(self.whose.say(Call::get(self.path()))).await {
            Err(error) if error.is("NOT_FOUND") => Ok(None),
            answer => Ok(Some(AppRecord::new(answer?.body)?)),
        }
    }

    /// As [`Self::find`], for a command that also works without an app. It ignores another project's app, and one
    /// that the caller may not read, as with a credential for its previews.
    pub(crate) async fn find_own(&self, client: &Client) -> Outcome<AppRecord> {
        let found = match &self.yields_to {
            None => self.find(client).await.map(Option::unwrap_or_default),
            Some(whose) => self.find_unambiguous(client, whose).await,
        };
        let app = match found {
            Err(failure) if matches!(failure.exit, Exit::Denied | Exit::NotFound) => {
                AppRecord::default()
            }
            found => found?,
        };

        let Err(other) = self.check_source(&app) else { return Ok(app) };
        output::warn(
            output::Harmless,
            format!("{}; to use it, pass --app {}", other.detail, self.name),
        );
        Ok(AppRecord::default())
    }

    /// The app's record, unless it would give a name of that scope another meaning.
    async fn find_unambiguous(&self, client: &Client, whose: &Whose) -> Outcome<AppRecord> {
        let Some(app) = self.find(client).await? else { return Ok(AppRecord::default()) };
        let Some(other) = namesake(client, &app, whose).await? else { return Ok(app) };

        let name = &self.name;
        crate::output::say(format!(
            "note: {other} has the name of a service of app {name}; for that app's services, change to its folder"
        ));
        Ok(AppRecord::default())
    }

    /// The path for a request that changes the app. It refuses another project's.
    pub(crate) async fn own_path(&self, client: &Client) -> Outcome<String> {
        if self.named_after.is_some() {
            self.check_source(&self.find(client).await?.unwrap_or_default())?;
        }
        Ok(self.path())
    }

    pub async fn read(&self, client: &Client) -> Outcome<AppRecord> {
        let Some(app) = self.find(client).await? else {
            let hint = match super::trash::undelete_command(client, self).await {
                Some(undelete) => format!(
                    "its volumes are in the trash; to get its data back, run `{undelete}` before `palisade up`"
                ),
                None => "`palisade up` deploys it, and `palisade app ls` lists the apps; add --tenant if it belongs to a tenant".to_owned(),
            };
            return Err(
                Failure::new(Exit::NotFound, format!("there is no app {:?}", self.name)).hint(hint)
            );
        };
        self.check_source(&app)?;
        Ok(app)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use palisade_client::stub::{Stub, client};
    use serde_json::json;

    use super::*;

    #[test]
    fn an_app_that_may_not_be_read_blocks_only_the_commands_that_need_it() {
        let stub = Stub::new(vec![(403, json!({"code": "ACCESS_DENIED", "detail": "denied"}))]);
        let client = client(vec![stub.address()], Duration::from_secs(30));
        let target = Target { name: "shop".to_owned(), ..Target::default() };

        let runtime = crate::small_runtime().unwrap();
        assert!(!runtime.block_on(target.find_own(&client)).unwrap().exists());
        let read = runtime.block_on(target.read(&client));
        assert!(read.is_err_and(|failure| failure.exit == Exit::Denied));
    }
}
