//! The methods `apps.*`.

mod backups;
pub(crate) mod clone;
mod compare;
mod convert;
pub(crate) mod down;
mod exchange;
mod images;
mod lock;
pub(crate) mod project;
mod pull;
pub(crate) mod read;
pub(crate) mod rollback;
mod run;
pub(crate) mod snapshots;
mod up;
pub(crate) mod values;
pub(crate) mod variables;
mod verify;

use palisade_contract::{
    Error, Method, Problems, Resource, Result, Verb, Watched,
    id::{NAME_RULE, is_name},
};
use palisade_state::Versioned;
use serde_json::Value;

use crate::{api, records::AppRow};
pub(crate) use {
    self::clone::lifting, self::read::display_name, self::snapshots::listed_snapshots,
    self::up::check_idle,
};
pub use {
    self::snapshots::AppSnapshot,
    self::up::{Request, parse, start},
};

pub(crate) const READ: &str = "compute:apps:read";
pub(crate) const DEPLOY: &str = "compute:apps:deploy";
pub(crate) const REMOVE: &str = "compute:apps:remove";
/// It is for cluster admins, because agents reach the other cluster's store as root.
pub(crate) const IMPORT: &str = "compute:cluster:restore-app";

fn on(value: &Value) -> Resource {
    let text = |field| value[field].as_str().unwrap_or_default();
    Resource::of_tenant("app", text("app"), text("tenant"))
}

pub(crate) fn all() -> Vec<Method> {
    of_documents()
        .into_iter()
        .chain(of_projects())
        .chain(of_snapshots())
        .chain(of_clones())
        .chain(backups::methods())
        .collect()
}

fn of_snapshots() -> Vec<Method> {
    vec![
        api::LIST_SNAPSHOTS.query(READ, snapshots::list)
            .summary("List the snapshots that an app can return to.")
            .on(on),
        Method::mutation("apps", "snapshot", DEPLOY, snapshots::take)
            .summary(
                "Start a job that keeps an app's deploy and volumes as they are at one moment.",
            )
            .rest(Verb::Post, "/apps/{app}/snapshots")
            .on(on),
        api::GET_RESTORE_PLAN.query(READ, rollback::restore_plan)
            .summary("Get the backups that a restore takes if it names no snapshot.")
            .on(on),
        Method::mutation("apps", "deleteSnapshot", REMOVE, snapshots::delete)
            .summary(
                "Move a snapshot to the trash, on request with its backups, or start a job that destroys it.",
            )
            .rest(Verb::Delete, "/apps/{app}/snapshots/{snapshot}")
            .on(on),
        api::SET_SNAPSHOTS.mutation(DEPLOY, snapshots::set)
            .summary("Set whether an app takes snapshots before deploys and every hour.")
            .on(on),
        api::SET_SNAPSHOT_MODE.mutation(DEPLOY, snapshots::set_mode)
            .summary("Turn an app's instant snapshots on or off, with a deploy that converts its volumes.")
            .on(on),
    ]
}

fn of_clones() -> Vec<Method> {
    vec![
        api::CLONE_APP.mutation(DEPLOY, clone::clone)
            .summary(
                "Create a confined app from the deploy and the data of another app's snapshot, or refresh its data.",
            )
            .on(on),
        api::PERMIT_CLONE.mutation(DEPLOY, clone::permit)
            .summary("Lift limits of a clone, and deploy it again.")
            .on(on),
        api::GET_PASSWORD.query(DEPLOY, clone::password)
            .summary("Get the generated password of a clone's routes.")
            .audited()
            .on(on),
        Method::mutation("apps", "verify", DEPLOY, verify::verify)
            .summary("Start a job that tests an app's backup in a temporary clone.")
            .rest(Verb::Post, "/apps/{app}/verify")
            .on(on),
    ]
}

fn of_projects() -> Vec<Method> {
    vec![
        Method::query("apps", "exchange", DEPLOY, exchange::exchange)
            .summary("Open a WebSocket on which a node lists, sends and receives the mounted files of a project.")
            .rest(Verb::Get, "/apps/{app}/exchange")
            .media(palisade_contract::access::TUNNEL)
            .audited()
            .on(on),
        Method::mutation("apps", "recordFiles", DEPLOY, exchange::record)
            .summary("Record in an app's history that mounted files are sent without a deploy.")
            .rest(Verb::Post, "/apps/{app}/sent-files")
            .secret(&["files"])
            .on(on),
        api::DEPLOY_PROJECT.mutation(DEPLOY, project::deploy)
            .summary("Deploy Compose files, with the app's variables and the images that the cluster has.")
            .secret(&["files"])
            .on(on),
        api::GET_PROJECT.query(DEPLOY, project::get)
            .summary("Get the Compose files of an app, or of one of its deploys.")
            .on(on),
        api::LIST_VARIABLES.query(READ, variables::list)
            .summary("List an app's variables, without their values.")
            .on(on),
        api::GET_VARIABLE_VALUES.query(DEPLOY, values::get)
            .summary("Get the values of an app's variables.")
            .audited()
            .on(on),
        api::SET_VARIABLES.mutation(DEPLOY, variables::set)
            .summary("Set or remove variables of an app, and deploy the services that use them.")
            .secret(&["set", "text"])
            .on(on),
        Method::query("apps", "convert", DEPLOY, convert::convert)
            .summary("Convert a Compose project to a document, for a client that builds its images.")
            .rest(Verb::Post, "/apps/{app}/convert")
            .secret(&["project", "checkout"])
            .audited()
            .on(on),
        Method::read("apps", "findCompose", DEPLOY, crate::take_over::find::run)
            .summary("Ask the nodes whether Docker Compose has data that a deploy would start without.")
            .rest(Verb::Post, "/apps/{app}/find-compose")
            .on(on),
        api::FIND_LEFTOVERS.read(READ, crate::take_over::leftovers::run)
            .summary("Ask the nodes for volumes and directories that a script would mistake for the data of apps.")
            .on(on),
        Method::mutation("apps", "stage", DEPLOY, convert::stage)
            .summary("Store the files and secrets of a converted project, before it is deployed.")
            .rest(Verb::Post, "/apps/{app}/stage")
            .secret(&["project", "checkout"])
            .on(on),
    ]
}

fn of_documents() -> Vec<Method> {
    vec![
        Method::mutation("apps", "up", DEPLOY, up::up)
            .summary(
                "Create or update an app from its document, or preview the changes with a dry run.",
            )
            .rest(api::DEPLOY_APP.verb, api::DEPLOY_APP.path)
            .on(on),
        api::LIST_APPS.listing(READ, read::list)
            .summary("List apps.")
            .watched(Watched::Records)
            .on(on),
        api::GET_APP.query(READ, read::get)
            .summary("Get an app, with its members, instances, volumes and deploys.")
            .on(on),
        api::GET_DOCUMENT.query(READ, read::document)
            .summary("Get the document of one of an app's deploys.")
            .on(on),
        api::GET_MOVED_TAGS.read(READ, images::moved)
            .summary("Ask an app's nodes which of its images were rebuilt under their tags.")
            .on(on),
        api::GET_DEFAULTS.query(READ, read::defaults)
            .summary("Get the settings that a new app would have.")
            .on(on),
        Method::query("apps", "compare", DEPLOY, compare::compare)
            .summary("Open a WebSocket on which a node compares a volume with a directory. Later seeds then update the volume.")
            .rest(Verb::Get, "/apps/{app}/compare")
            .media(palisade_contract::access::TUNNEL)
            .audited()
            .on(on),
        Method::mutation("apps", "pull", DEPLOY, pull::pull)
            .summary("Pull the images of services, which the app's next deploy then runs.")
            .rest(Verb::Post, "/apps/{app}/pull")
            .on(on),
        api::ROLL_BACK_APP.mutation(DEPLOY, rollback::rollback)
            .summary("Deploy the document and the images of an earlier deploy again, and on request return to its data.")
            .on(on),
        Method::mutation("apps", "run", DEPLOY, run::run)
            .summary("Run a command once, with the image, variables, volumes and network of a service.")
            .rest(Verb::Post, "/apps/{app}/run")
            .on(on),
        Method::mutation("apps", "lock", DEPLOY, lock::lock)
            .summary("Refuse deploys, rollbacks and the removal of an app until it is unlocked.")
            .rest(Verb::Post, "/apps/{app}/lock")
            .on(on),
        Method::mutation("apps", "unlock", DEPLOY, lock::unlock)
            .summary("Remove an app's deploy lock.")
            .rest(Verb::Delete, "/apps/{app}/lock")
            .on(on),
        api::REMOVE_APP.mutation(REMOVE, down::down)
            .summary("Remove an app's workloads and schedules, and on request its volumes.")
            .on(on),
    ]
}

pub(crate) fn check_names(tenant: &str, app: &str, problems: &mut Problems) {
    if !tenant.is_empty() && !is_name(tenant) {
        problems.add("/tenant", format!("must be {NAME_RULE}"));
    }
    if !is_name(app) {
        problems.add("/app", format!("must be {NAME_RULE}"));
    }
}

pub(crate) fn found(row: Option<Versioned<AppRow>>, name: &str) -> Result<Versioned<AppRow>> {
    row.ok_or_else(|| {
        Error::not_found("app", name)
            .hint("run `palisade app ls` to list apps; add --tenant if it belongs to a tenant")
    })
}
