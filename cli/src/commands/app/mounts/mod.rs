//! Makes a project's mounts behave as they do under Compose: a process that starts sees the present files, and what a
//! command writes arrives in the project. Our own commands only say when the files differ.

mod find;
mod replaced;
mod secrets;
mod sender;
mod stale;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use palisade_apps::api::State as DeployState;
use palisade_client::{Call, Client};
use palisade_node_config::volume_names;
use serde_json::Value;

use self::find::{Kind, Mount};
pub(super) use self::{
    find::clean,
    replaced::refuse_replaced_data,
    secrets::refuse_edited_secrets,
    stale::{warn_of_stale_data, warn_of_unsent_data},
};
use super::{
    checkout::ChoiceFlags,
    commit::Commit,
    compose_model::ComposeModel,
    project::{Project, ProjectFlags, names},
    responses::AppRecord,
    target::Target,
};
use crate::{
    commands::{
        responses::{
            Volume,
            document::{Document, Source, Spec, Task, volumes_in},
            lenient,
        },
        uploads::{
            abridged, deployed_seed,
            exchange::{Compared, Fetched, Mention, Outgoing, Remote, is_ignored_file},
            how_to_send,
        },
    },
    output::{self, Exit, Failure, Outcome, say},
};

const AS_DEPLOYED: &str =
    "`palisade exec`, `palisade app run` and `palisade restart` send no files";

/// What a comparison has found.
enum State<'a> {
    Current,
    Directory(Box<(Compared<'a>, Outgoing)>),
    /// A file that is mounted by itself differs.
    File,
    /// The node cannot say or change what it has, for this reason.
    Unreachable(String),
}

/// The mounts of some services of a deployed project.
pub(super) struct Mounts<'a> {
    client: &'a Client,
    target: Target,
    /// The app's tenant, whether or not the user has named it.
    owner: Option<String>,
    /// The app's deployed document.
    document: Value,
    volumes: Vec<Volume>,
    /// The project's directory.
    directory: PathBuf,
    is_deployer: bool,
    /// The commit that the app's files come from.
    commit: Option<Commit>,
    choice: ChoiceFlags,
    /// The read-only copies of a task that differ from those of its deployed service.
    changed_copies: Vec<String>,
    /// The local files that the command has just written, which are no changes of this checkout.
    fetched: BTreeSet<PathBuf>,
    /// The app of which this one is a clone. The project's directories have that one's data, so the two exchange none.
    cloned_from: Option<String>,
    /// The command is a task, which fills the volumes that are new.
    fills_volumes: bool,
    /// Each volume once, and each read-only copy once for each instance.
    all: Vec<(Mount, Remote<'a>)>,
    /// About the mounts that are left out.
    warnings: Vec<String>,
    /// Why the project's files do not say what is mounted.
    invalid: Option<Failure>,
    /// The directories as they were before the command.
    watched: Vec<(Mount, Compared<'a>)>,
}

impl<'a> Mounts<'a> {
    fn new(client: &'a Client, target: &Target, app: &AppRecord) -> Self {
        Self {
            client,
            target: target.clone(),
            owner: app.tenant.clone(),
            document: Value::Null,
            volumes: app.volumes.clone(),
            directory: PathBuf::new(),
            is_deployer: false,
            commit: app.commit.clone(),
            choice: ChoiceFlags::default(),
            changed_copies: Vec::new(),
            fetched: BTreeSet::new(),
            cloned_from: app.copy_of.clone().filter(|_| app.clone.is_some()),
            fills_volumes: false,
            all: Vec::new(),
            warnings: Vec::new(),
            invalid: None,
            watched: Vec::new(),
        }
    }

    /// The mounts of deployed services and their sidecars. There are none without the project's files.
    pub(crate) async fn of_services(
        client: &'a Client,
        project: &ProjectFlags,
        (target, app): (&Target, &AppRecord),
        services: &[String],
    ) -> Outcome<Self> {
        let mut mounts = Self::new(client, target, app);
        mounts.choice = project.choice.clone();
        let project = project.recall_from(app.flags.as_ref());
        let project = ProjectFlags { profiles: vec!["*".to_owned()], ..project };
        let model = project.model().map_err(|failure| match project.app.app {
            // With `-p`, the files need not be the app's.
            Some(_) => mounts.skip(&failure),
            None => mounts.invalid = Some(failure),
        });
        let model = ComposeModel::of(&model.ok().flatten().unwrap_or_default());
        let mut sources =
            Vec::from_iter(model.services.keys().map(|name| (name, find::sources(&model, name))));
        sources.retain(|(_, sources)| !sources.is_empty());
        if sources.is_empty() || !app.is_up() {
            return Ok(mounts);
        }

        let directory = mounts.locate(&project, app)?;
        let call = target.whose.say(Call::get(format!("{}/document", target.path())));
        let document = client.call(call).await?.body;
        let deployed = Document::of(&document);
        for (service, sources) in sources {
            let Some((main, sidecar, task)) = find::task_of(&deployed, service) else { continue };
            let is_chosen = services.iter().any(|name| name == service || name == main);
            let Some(member) = app.member(main).filter(|_| is_chosen) else { continue };
            for mount in find::mounts(sources, task, &directory, &mut mounts.warnings) {
                if matches!(mount.kind, Kind::Volume { .. }) {
                    mounts.add_volume(mount);
                    continue;
                }
                for instance in app.instances_of(member) {
                    let remote = mounts.remote().copy(instance.id.as_str(), sidecar, &mount.target);
                    mounts.all.push((mount.clone(), remote));
                }
            }
        }

        // With `-p`, this directory may be another project.
        let here = Target { named_after: Some(directory), ..target.clone() };
        if !mounts.all.is_empty()
            && let Err(other) = here.check_source(app)
        {
            mounts.skip(&other);
        }
        Ok(Self { document, ..mounts })
    }

    /// The volumes of a task that runs from the files. It gets new read-only copies anyway. `given` are its `--volume`s.
    pub(crate) fn of_task(
        client: &'a Client,
        flags: &ProjectFlags,
        project: &Project,
        (service, task): (&str, &Task),
        given: &[String],
    ) -> Outcome<Self> {
        let mut mounts = Self::new(client, &project.target, &project.current);
        let model = ComposeModel::of(&flags.model()?.unwrap_or_default());
        let mut sources = find::sources(&model, service);
        for (source, rest) in given.iter().filter_map(|mount| mount.split_once(':')) {
            let target = rest.split(':').next().unwrap_or(rest).trim_end_matches('/');
            match source.starts_with(['.', '/']) {
                true => sources.insert(target.to_owned(), find::clean(Path::new(source))),
                false => sources.remove(target),
            };
        }
        let directory = mounts.locate(flags, &project.current)?;
        mounts.choice = flags.choice.clone();
        if let Some((at, _)) = names(&project.deployed).find(|(_, name)| *name == service) {
            let spec: Spec = lenient::read(project.deployed.pointer(&at).unwrap_or(&Value::Null));
            let own = find::sources(&model, service);
            for mount in find::mounts(own, &spec.task, &directory, &mut Vec::new()) {
                let is_copy = !matches!(mount.kind, Kind::Volume { .. });
                if is_copy && mount.is_undeployed(&project.deployed) {
                    mounts.changed_copies.push(mount.shown);
                }
            }
        }
        for mut mount in find::mounts(sources, task, &directory, &mut mounts.warnings) {
            if let Kind::Volume { name, seed } = &mut mount.kind {
                *seed = deployed_seed(&project.deployed, name);
                mounts.add_volume(mount);
            }
        }
        Ok(Self { document: project.deployed.clone(), fills_volumes: true, ..mounts })
    }

    fn skip(&mut self, why: &Failure) {
        self.warnings.push(format!("mounted files are neither sent nor fetched: {}", why.detail));
        self.all.clear();
    }

    /// Returns the project's directory, and notes whether the app was last deployed from it.
    fn locate(&mut self, project: &ProjectFlags, app: &AppRecord) -> Outcome<PathBuf> {
        let directory = find::clean(&project.directory()?);
        let own = Source::of(&directory);
        self.is_deployer = Source::is_same_checkout(own.as_ref(), app.source.as_ref());
        self.directory.clone_from(&directory);
        Ok(directory)
    }

    fn remote(&self) -> Remote<'a> {
        self.remote_of(&self.target.name)
    }

    fn remote_of(&self, app: &str) -> Remote<'a> {
        Remote::of_app(self.client, app, self.target.whose.tenant.as_deref(), self.owner.as_deref())
    }

    fn volume_of(&self, mount: &Mount) -> Option<String> {
        let Kind::Volume { name, .. } = &mount.kind else { return None };
        Some(volume_names::shared(&self.target.name, name))
    }

    fn add_volume(&mut self, mount: Mount) {
        let volume = self.volume_of(&mount);
        if let Some(at) = self.all.iter().position(|(other, _)| self.volume_of(other) == volume) {
            self.all[at].0.is_writable |= mount.is_writable;
            self.all[at].0.places.extend(mount.places);
        } else if let (Some(volume), Kind::Volume { seed, .. }) = (volume, &mount.kind) {
            let remote = self.remote().volume(&volume, seed.as_deref());
            self.all.push((mount, remote));
        }
    }

    /// The short names of the volumes that have their directories' present files, after [`Self::send`].
    pub(crate) fn current_volumes(&self) -> Vec<String> {
        let is_used =
            |name: String| Volume::find(&self.volumes, &name).is_some_and(|found| found.used);
        let mut names = Vec::new();
        for (mount, _) in &self.watched {
            if let Kind::Volume { name, .. } = &mount.kind
                && self.volume_of(mount).is_some_and(is_used)
            {
                names.push(name.clone());
            }
        }
        names
    }

    async fn compare(&self, mount: &Mount, remote: &Remote<'a>, command: &[String]) -> State<'a> {
        let volume = self.volume_of(mount);
        let compare = async || -> Outcome<Option<State<'a>>> {
            if matches!(mount.kind, Kind::Empty) {
                return Ok(None);
            } else if volume.is_none() && !mount.source.is_dir() {
                let differs = remote.lacks_file(&mount.source).await?;
                return Ok(
                    differs.map(|differs| if differs { State::File } else { State::Current })
                );
            }
            let mention = Mention { line: command.join(" "), places: mount.places.clone() };
            let mut compared =
                Compared::new(remote.clone(), &mount.source, self.is_deployer, mention)?;
            let is_new =
                volume.as_ref().is_some_and(|name| Volume::find(&self.volumes, name).is_none());
            let plan = match !is_new && compared.survey().await? {
                true => compared.outgoing(),
                false if self.fills_volumes => Outgoing::default(),
                false => return Ok(None),
            };
            Ok(Some(State::Directory(Box::new((compared, plan)))))
        };
        match Box::pin(compare()).await {
            Ok(Some(state)) => state,
            Ok(None) => State::Unreachable("its node has no copy that it can update".to_owned()),
            Err(failure) => State::Unreachable(failure.detail),
        }
    }

    /// Refuses to start a process with outdated files.
    fn check(&self, mount: &Mount, state: &State<'_>) -> Outcome {
        let shown = &mount.shown;
        match state {
            // Such a task brings its own seed.
            State::Unreachable(_) if self.is_only_of_task(mount) => Ok(()),
            State::Unreachable(why) if mount.is_undeployed(&self.document) => Err(Failure::new(
                Exit::Conflict,
                format!("cannot send the changes in {shown}: {why}"),
            )
            .hint(format!("deploy them with `palisade compose up -d`; {AS_DEPLOYED}"))),
            State::Directory(found) if !found.1.conflicts.is_empty() => {
                let names = abridged(&found.1.conflicts);
                let detail = format!(
                    "your changes to {names} in {shown} conflict with what the service or another checkout has written"
                );
                Err(Failure::new(Exit::Conflict, detail).hint(format!(
                    "settle a file with `palisade cp` or `palisade exec SERVICE -- rm FILE`, or move an old copy of data out of the project; {AS_DEPLOYED}"
                )))
            }
            _ => Ok(()),
        }
    }

    fn is_only_of_task(&self, mount: &Mount) -> bool {
        let is_deployed = matches!(&mount.kind, Kind::Volume { name, .. } if volumes_in(&self.document).contains(name));
        self.fills_volumes && !is_deployed
    }

    /// Gives the nodes the present files. It restarts nothing. `command` is what will run with them, if anything.
    pub async fn send(&mut self, command: &[String]) -> Outcome {
        self.warnings.iter().for_each(|warning| output::warn(output::Harmless, warning));
        let mut states = self.compare_all(command).await?;
        Box::pin(self.admit(&mut states, command)).await?;
        self.send_all(states).await
    }

    /// The state of each mount, in their order.
    async fn compare_all(&self, command: &[String]) -> Outcome<Vec<State<'a>>> {
        let mut states = Vec::new();
        for (mount, remote) in &self.all {
            Box::pin(self.settle_fetched(mount, remote)).await?;
            states.push(self.compare(mount, remote, command).await);
        }
        Ok(states)
    }

    fn check_all(&self, states: &[State<'_>]) -> Outcome {
        self.all.iter().zip(states).try_for_each(|((mount, _), state)| self.check(mount, state))
    }

    async fn send_all(&mut self, states: Vec<State<'a>>) -> Outcome {
        for ((mount, remote), state) in std::mem::take(&mut self.all).into_iter().zip(states) {
            let shown = mount.shown.clone();
            Box::pin(self.send_one(mount, &remote, state)).await.map_err(|mut failure| {
                failure.detail = format!("cannot send the changes in {shown}: {}", failure.detail);
                failure.note(AS_DEPLOYED)
            })?;
        }
        Ok(())
    }

    /// Keeps the files that earlier commands have fetched from counting as the user's changes.
    async fn settle_fetched(&self, mount: &Mount, remote: &Remote<'a>) -> Outcome {
        let Kind::Volume { name, .. } = &mount.kind else { return Ok(()) };
        let Some(app) = &self.cloned_from else {
            return remote.follow_restore(&mount.source, &mount.shown).await;
        };
        let source = self.remote_of(app).volume(&volume_names::shared(app, name), None);
        remote.keep_apart(&source, &mount.source).await
    }

    async fn send_one(&mut self, mount: Mount, remote: &Remote<'a>, state: State<'a>) -> Outcome {
        let shown = &mount.shown;
        match state {
            State::Unreachable(why) if mount.is_writable => {
                let hint = self.how_to_fetch(&mount);
                output::warn(
                    output::Harmless,
                    format!("the files of {shown} are neither sent nor fetched: {why}; {hint}"),
                );
            }
            State::Current | State::Unreachable(_) => {}
            State::File if !self.is_deployer && is_ignored_file(&mount.source) => output::warn(
                output::Harmless,
                format!(
                    "{shown} is not sent: Git ignores it, and the app was deployed from another checkout"
                ),
            ),
            State::File => {
                remote.replace_file(&mount.source).await?;
                say(format!("sent {shown}"));
            }
            State::Directory(found) => {
                let (mut compared, plan) = *found;
                self.warn_of_unsent(&mount, &plan.left);
                compared.send(plan, shown).await?;
                self.watched.push((mount, compared));
            }
        }
        Ok(())
    }

    fn warn_of_unsent(&self, mount: &Mount, paths: &[String]) {
        if paths.is_empty() {
            return;
        }
        let (shown, tenant) = (&mount.shown, self.target.whose.tenant.as_deref());
        let hint = match self.volume_of(mount) {
            Some(volume) => how_to_send(shown, &volume, tenant),
            None => "`palisade up` deploys them".to_owned(),
        };
        output::warn(
            output::Harmless,
            format!(
                "changes to {} in {shown} look like local data, and are not sent; {hint}",
                abridged(paths)
            ),
        );
    }

    /// For `up`: undoes the changes of read-only copies whose sources are as deployed again, which a deploy would not notice.
    pub(crate) async fn reset_copies(
        client: &'a Client,
        flags: &ProjectFlags,
        project: &Project,
        services: &[String],
    ) -> Outcome {
        let mut mounts =
            Self::of_services(client, flags, (&project.target, &project.current), services).await?;
        // After a deploy that failed or still runs, the instances are not those of the document.
        let is_deployed = project.current.deploy.state == DeployState::Done;
        for (mount, remote) in std::mem::take(&mut mounts.all) {
            let is_copy = matches!(mount.kind, Kind::Upload(_) | Kind::Text(_));
            if !is_deployed || !is_copy || (mount.source.is_dir() && remote.is_intact().await) {
                continue;
            }
            if !mount.is_undeployed(&project.deployed) {
                mounts.all.push((mount, remote));
            }
        }
        mounts.is_deployer = true;
        let states = mounts.compare_all(&[]).await?;
        mounts.check_all(&states)?;
        mounts.send_all(states).await
    }

    /// Names the sources whose changes the nodes lack.
    async fn outdated(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (mount, remote) in &self.all {
            // This spares the nodes in the usual case.
            if names.contains(&mount.shown) || !mount.is_undeployed(&self.document) {
                continue;
            }
            let differs = match self.compare(mount, remote, &[]).await {
                State::Current => false,
                State::Directory(found) => {
                    !found.1.expected.is_empty() || !found.1.conflicts.is_empty()
                }
                State::File | State::Unreachable(_) => true,
            };
            names.extend(differs.then(|| mount.shown.clone()));
        }
        names
    }

    fn tenant_flag(&self) -> String {
        let tenant = self.target.whose.tenant.as_ref();
        tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default()
    }

    fn how_to_fetch(&self, mount: &Mount) -> String {
        let (volume, tenant) = (self.volume_of(mount).unwrap_or_default(), self.tenant_flag());
        format!("`palisade volume cp {volume}: NEW-DIRECTORY{tenant}` fetches the node's files")
    }

    /// Adds the paths that it changes to `changed`.
    async fn fetch(
        &self,
        mount: &Mount,
        compared: &Compared<'_>,
        changed: &mut Vec<PathBuf>,
    ) -> Outcome {
        let (shown, hint) = (&mount.shown, self.how_to_fetch(mount));
        if self.cloned_from.is_some() {
            if compared.has_changed().await? {
                say(format!("note: what is written in a clone does not arrive in {shown}; {hint}"));
            }
            return Ok(());
        }

        let Fetched { done, conflicts, unclear, links } = Box::pin(compared.fetch(shown)).await?;
        changed.extend(done);
        for (paths, why) in [(unclear, "may be a service's data"), (links, "would lead out of it")]
        {
            if !paths.is_empty() {
                output::warn(
                    output::Harmless,
                    format!("{shown} did not get {}, which {why}; {hint}", abridged(&paths)),
                );
            }
        }
        if conflicts.is_empty() {
            return Ok(());
        }
        Err(Failure::new(Exit::Conflict, format!("you have changed {} too", abridged(&conflicts))))
    }

    /// Sends fetched files to the other mounts that have them, as when one service writes to `.` and another serves `./static`.
    async fn pass_on(&self, project: &ProjectFlags, fetched: &[PathBuf]) -> Outcome {
        if fetched.is_empty() {
            return Ok(());
        }
        let Some(app) = self.target.find(self.client).await? else { return Ok(()) };
        let services = Vec::from_iter(app.services());
        let mut others =
            Self::of_services(self.client, project, (&self.target, &app), &services).await?;

        let has_file = |mount: &Mount, path: &PathBuf| path.starts_with(&mount.source);
        let is_origin = |mount: &Mount, path: &PathBuf| {
            let mut writable =
                self.watched.iter().map(|(own, _)| own).filter(|own| own.is_writable);
            writable.any(|own| has_file(own, path) && self.volume_of(own) == self.volume_of(mount))
        };
        others.all.retain(|(mount, _)| {
            fetched.iter().any(|path| has_file(mount, path) && !is_origin(mount, path))
        });
        others.warnings.clear();
        others.choice = self.choice.clone();
        others.fetched = fetched.iter().cloned().collect();
        others.send(&[]).await
    }

    /// Fetches what the command has written, and exits with its code. A success whose files are missing becomes a failure.
    pub async fn finish(
        &self,
        project: &ProjectFlags,
        mut code: i32,
        is_detached: bool,
    ) -> Outcome {
        let mut fetched = Vec::new();
        for (mount, compared) in self.watched.iter().filter(|(mount, _)| mount.is_writable) {
            let (shown, hint) = (&mount.shown, self.how_to_fetch(mount));
            if is_detached {
                say(format!(
                    "note: what a detached command writes does not arrive in {shown}; {hint}"
                ));
            } else if let Err(Failure { detail: why, .. }) =
                self.fetch(mount, compared, &mut fetched).await
            {
                let detail =
                    format!("the command has run, but not all of its files are in {shown}: {why}");
                say(Failure::new(Exit::Error, detail).hint(hint).to_string());
                code = if code == 0 { Exit::Error as i32 } else { code };
            }
        }
        if let Err(Failure { detail, .. }) = Box::pin(self.pass_on(project, &fetched)).await {
            let detail =
                format!("the command has run, but other services lack its files: {detail}");
            say(Failure::new(Exit::Error, detail).hint("run `palisade compose up -d`").to_string());
            code = if code == 0 { Exit::Error as i32 } else { code };
        }
        // Not one of this program's own exit codes. The terminal is restored and the output is flushed by now.
        std::process::exit(code)
    }
}

/// For our own commands, which use an app as it is deployed. It is only advice, so it says nothing if it cannot tell.
pub(super) async fn say_if_outdated(client: &Client, project: &ProjectFlags, services: &[String]) {
    let find = async || -> Outcome<Vec<String>> {
        if project.model()?.is_none() {
            return Ok(Vec::new());
        }
        let target = project.target()?;
        let app = target.read(client).await?;
        Ok(Mounts::of_services(client, project, (&target, &app), services).await?.outdated().await)
    };
    if let Ok(names @ [_, ..]) = Box::pin(find()).await.as_deref() {
        say(format!(
            "note: the app lacks your changes in {}; `palisade up` deploys them",
            abridged(names)
        ));
    }
}
