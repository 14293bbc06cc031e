//! The methods `apps.*`.

mod compare;
mod down;
mod images;
mod lock;
mod pull;
mod read;
mod rollback;
mod run;
mod up;

use palisade_contract::{Error, Method, Resource, Result, Verb, Watched};
use palisade_state::Versioned;
use serde_json::Value;

pub use self::read::display_name;
use crate::records::AppRow;

pub const READ: &str = "compute:apps:read";
pub const DEPLOY: &str = "compute:apps:deploy";
pub const REMOVE: &str = "compute:apps:remove";

pub fn all() -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value[field].as_str().unwrap_or_default();
        Resource::of_tenant("app", text("app"), text("tenant"))
    };
    vec![
        Method::mutation("apps", "up", DEPLOY, up::up)
            .summary(
                "Create or update an app from its document, or preview the changes with a dry run.",
            )
            .rest(Verb::Put, "/apps/{app}")
            .on(on),
        Method::listing("apps", "list", READ, read::list)
            .summary("List apps.")
            .rest(Verb::Get, "/apps")
            .watched(Watched::Records)
            .on(on),
        Method::query("apps", "get", READ, read::get)
            .summary("Get an app, with its members, instances, volumes and deploys.")
            .rest(Verb::Get, "/apps/{app}")
            .on(on),
        Method::query("apps", "document", READ, read::document)
            .summary("Get the document of one of an app's deploys.")
            .rest(Verb::Get, "/apps/{app}/document")
            .on(on),
        Method::read("apps", "images", READ, images::moved)
            .summary("Ask an app's nodes which of its images were rebuilt under their tags.")
            .rest(Verb::Get, "/apps/{app}/images")
            .on(on),
        Method::query("apps", "defaults", READ, read::defaults)
            .summary("Get the settings that a new app would have.")
            .rest(Verb::Get, "/app-defaults")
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
        Method::mutation("apps", "rollback", DEPLOY, rollback::rollback)
            .summary("Deploy the document and the images of an earlier deploy again.")
            .rest(Verb::Post, "/apps/{app}/rollback")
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
        Method::mutation("apps", "down", REMOVE, down::down)
            .summary("Remove an app's workloads and schedules, and on request its volumes.")
            .rest(Verb::Delete, "/apps/{app}")
            .on(on),
    ]
}

fn found(row: Option<Versioned<AppRow>>, name: &str) -> Result<Versioned<AppRow>> {
    row.ok_or_else(|| {
        Error::not_found("app", name)
            .hint("run `palisade app ls` to list apps; add --tenant if it belongs to a tenant")
    })
}
