//! `palisade app clone`, `app permit`, `app password`, and `up --data-from`.

use palisade_apps::api::{CloneRecord, GET_PASSWORD, Permit as Lifted};
use palisade_client::{Call, Client};
use serde_json::json;

use super::{
    Named, is_for_people,
    responses::{AppRecord, Plan, printable, read_steps, snapshot_taken_by},
    snapshots::selector::Selector,
    target::Target,
    wait::{Wait, print_preview},
};
use crate::{
    Session,
    commands::job::follow,
    output::{self, Exit, Failure, Format, Outcome},
    session::Whose,
};

const PERMITS: [&str; 5] = ["network", "schedules", "routes", "ports", "node"];

/// Flags of `app clone`.
#[derive(Debug, clap::Args)]
pub(super) struct CloneApp {
    /// The app to copy
    source: String,
    /// Name of the clone
    new: String,
    #[command(flatten)]
    whose: Whose,
    /// Replace the data of an existing clone and run its steps again; it keeps its deploy, variables, permits and password
    #[arg(long)]
    refresh: bool,
    /// The snapshot's id, or the newest at or before a local time [default: take one now]
    #[arg(long, value_name = "ID|TIME")]
    snapshot: Option<Selector>,
    /// Remove the clone with its data this long after its last deploy, such as 3d
    #[arg(long, value_name = "DURATION")]
    expires: Option<String>,
    /// Start without these limits; see `palisade app permit --help`
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = PERMITS)]
    permit: Vec<String>,
    #[command(flatten)]
    wait: Wait,
}

impl CloneApp {
    pub async fn run(self, session: &Session) -> Outcome {
        let client = &session.client()?;
        let source = Named { app: Some(self.source), whose: self.whose }.target()?;
        let target = Target { name: self.new, ..source.clone() };
        check_target(client, &source, &target, self.refresh).await?;

        let snapshot = match self.snapshot {
            Some(selector) => Some(selector.id(client, &source).await?),
            None if self.wait.dry_run => None,
            None => Some(take_snapshot(session, client, &source, &target.name).await?),
        };
        let input = json!({
            "from": source.name, "snapshot": snapshot, "expires": self.expires, "permit": self.permit, "refresh": self.refresh,
        });
        let call = Call::post(format!("{}/clone", target.path())).json(input);
        deploy(session, client, target, call, self.wait).await
    }
}

/// Refuses a wrong name before a snapshot pauses the source for nothing.
async fn check_target(client: &Client, source: &Target, target: &Target, refresh: bool) -> Outcome {
    let (name, found) = (&target.name, target.find(client).await?);
    let is_its_clone = found
        .as_ref()
        .is_some_and(|app| app.clone.is_some() && app.copy_of.as_ref() == Some(&source.name));
    let command = format!("palisade app clone {} {}", source.name, target.argument());

    match (found, refresh) {
        (None, false) => Ok(()),
        (None, true) => Err(Failure::new(Exit::NotFound, format!("app {name} does not exist"))
            .hint(format!("`{command}` creates it"))),
        (Some(_), true) if is_its_clone => Ok(()),
        (Some(_), true) => Err(Failure::new(
            Exit::Conflict,
            format!("app {name} is not a clone of {}", source.name),
        )
        .hint(format!("`palisade app show {}` says what it is", target.argument()))),
        (Some(_), false) => {
            let hint = if is_its_clone {
                format!("`{command} --refresh` gives it newer data")
            } else {
                "only a new app can become a clone; give it another name".to_owned()
            };
            Err(Failure::new(Exit::Conflict, format!("app {name} exists already")).hint(hint))
        }
    }
}

async fn take_snapshot(
    session: &Session,
    client: &Client,
    source: &Target,
    clone: &str,
) -> Outcome<String> {
    let call = Call::post(format!("{}/snapshots", source.path()))
        .json(json!({ "message": format!("for clone {clone}") }));
    let call = source.whose.say(call);
    follow::require_job_readable(client, &call).await?;
    let job = follow::submitted(session, client.call(call).await?)?;
    if let Some(failure) = follow::failure_at_end(session, client, &job).await? {
        return Err(failure);
    }
    let steps = read_steps(client, &job).await?;
    snapshot_taken_by(&steps)
        .ok_or_else(|| Failure::new(Exit::Error, "the cluster has named no snapshot"))
}

async fn deploy(
    session: &Session,
    client: &Client,
    target: Target,
    call: Call,
    wait: Wait,
) -> Outcome {
    let call = target.whose.say(call);
    wait.check(client, &call).await?;
    let plan = Plan::new(client.call(call.dry_run(wait.dry_run)).await?.body)?;
    if wait.dry_run {
        return print_preview(session, &plan);
    }
    // A limit may be why it has failed.
    let outcome = wait.deploy(session, client, target.clone(), plan).await;
    outcome.and(say_limits(client, &target).await)
}

/// The limits that a clone has, each with the permit that lifts it.
fn limits(clone: &CloneRecord) -> Vec<(Lifted, &'static str)> {
    let mut all = vec![
        (Lifted::Network, "no way out of its network"),
        (Lifted::Schedules, "no schedules"),
        (Lifted::Routes, "a password on its routes"),
        (Lifted::Ports, "no published ports"),
    ];
    all.retain(|(permit, _)| !clone.permits.contains(&(*permit).into()));
    all
}

/// Where a clone comes from, and its limits.
pub(super) fn describe(app: &AppRecord) -> Option<String> {
    let clone = app.clone.as_ref().filter(|clone| !clone.snapshot.is_empty())?;
    let source = printable(app.copy_of.as_deref().unwrap_or_default());
    let origin = format!("of {source} at snapshot {}", clone.snapshot);
    let limits = Vec::from_iter(limits(clone).into_iter().map(|(_, limit)| limit)).join(", ");
    Some(if limits.is_empty() { origin } else { format!("{origin}; it has {limits}") })
}

/// The password itself is left out, because this also goes to the logs of CI.
pub(super) async fn say_limits(client: &Client, target: &Target) -> Outcome {
    let (app, argument) = (target.read(client).await?, target.argument());
    let Some(clone) = &app.clone else { return Ok(()) };

    let has_routes = !app.urls.is_empty();
    if has_routes || clone.permits.contains(&Lifted::Ports.into()) {
        let source = printable(app.copy_of.as_deref().unwrap_or_default());
        output::say(format!(
            "note: if the app keeps its own address in its data, the clone's links and redirects lead to {source}"
        ));
    }
    for (permit, limit) in limits(clone) {
        if permit == Lifted::Routes && !has_routes {
            continue;
        }
        output::say(format!(
            "note: the clone has {limit} until `palisade app permit {argument} {}`",
            output::word(&permit)
        ));
        if permit == Lifted::Routes {
            output::say(format!("note: `palisade app password {argument}` prints that password"));
        } else if permit == Lifted::Ports && !has_routes {
            output::say(format!("note: `palisade ps --app {argument}` then shows their addresses"));
        }
    }
    Ok(())
}

/// Flags of `app permit`.
#[derive(Debug, clap::Args)]
pub(super) struct Permit {
    /// Name of the clone, preview or staging copy
    app: String,
    /// `network` lets it connect out, `schedules` starts them, `routes` drops their password, `ports` publishes them, and
    /// `node` allows privileges and the node's sockets
    #[arg(required = true, value_name = "WHAT", value_delimiter = ',', value_parser = PERMITS)]
    permit: Vec<String>,
    #[command(flatten)]
    whose: Whose,
    #[command(flatten)]
    wait: Wait,
}

impl Permit {
    pub async fn run(self, session: &Session) -> Outcome {
        let target = Named { app: Some(self.app), whose: self.whose }.target()?;
        let call =
            Call::post(format!("{}/permit", target.path())).json(json!({ "permit": self.permit }));
        deploy(session, &session.client()?, target, call, self.wait).await
    }
}

/// `app password`
pub(super) async fn password(session: &Session, named: Named) -> Outcome {
    let target = named.target()?;
    let login = session.client()?.fetch(GET_PASSWORD, &target.selector()).await?;
    if is_for_people(session) || session.format() == Format::Name {
        return output::data(
            format!("{}:{}\n", printable(&login.user), printable(&login.password)).as_bytes(),
        );
    }
    output::data(output::render_value(session.format(), &login.body)?.as_bytes())
}

/// The flags with which `up` creates a clone.
#[derive(Debug, Default, clap::Args)]
pub(super) struct DataFlags {
    /// Start a new app as a clone, with a copy of this app's data and a clone's limits; needs --app
    #[arg(long, value_name = "APP", requires = "app")]
    pub data_from: Option<String>,
    /// With --data-from, lift these limits; see `palisade app permit --help`
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = PERMITS, requires = "data_from")]
    permit: Vec<String>,
}

impl DataFlags {
    /// Adds them to a project's document. A new app gets a new snapshot, except in a dry run.
    pub async fn add_to(
        &self,
        session: &Session,
        client: &Client,
        project: &mut super::project::Project,
        dry_run: bool,
    ) -> Outcome {
        let Some(name) = &self.data_from else { return Ok(()) };
        let mut snapshot = None;
        if !dry_run && !project.current.exists() {
            let source = Target { name: name.clone(), ..project.target.clone() };
            snapshot = Some(take_snapshot(session, client, &source, &project.target.name).await?);
        }
        project.document["dataFrom"] =
            json!({ "app": name, "snapshot": snapshot, "permit": self.permit });
        Ok(())
    }
}
