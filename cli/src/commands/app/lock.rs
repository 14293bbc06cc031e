//! `palisade app lock` and `palisade app unlock`.

use palisade_apps::api::{LockRecord, State};
use palisade_client::Call;
use palisade_contract::scope;
use serde_json::json;

use super::{
    Named,
    responses::{AppRecord, printable},
    status::Apps,
};
use crate::{
    Session,
    commands::node::print_change,
    output::{self, Exit, Failure, Outcome},
};

/// The flags of `app unlock`, which `app lock` has too.
#[derive(Debug, clap::Args)]
pub(super) struct LockFlags {
    #[command(flatten)]
    named: Named,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl LockFlags {
    /// Locks the app with a message, or unlocks it without one.
    pub async fn set(self, session: &Session, message: Option<String>) -> Outcome {
        let (client, target) = (session.client()?, self.named.target()?);
        let path = format!("{}/lock", target.own_path(&client).await?);
        let (call, done) = match &message {
            Some(message) => (Call::post(path).json(json!({ "message": message })), "locked"),
            None => (Call::delete(path), "unlocked"),
        };
        let call = target.whose.say(call).dry_run(self.dry_run);
        let app = AppRecord::new(client.call(call).await?.body)?;

        if message.is_some() && app.deploy.state == State::Running {
            let job = &app.deploy.job;
            output::warn(
                output::Harmless,
                format!(
                    "job {job} has already started, and continues; `palisade job cancel {job}` stops it"
                ),
            );
        }
        print_change::<Apps>(session, &app.json, "-", done, self.dry_run)
    }
}

/// Who has locked an app, and why.
pub(super) fn describe(lock: &LockRecord) -> String {
    format!("locked by {}: {}", printable(&lock.locked_by), printable(&lock.message))
}

/// Refuses a locked app. The cluster would do so only after the images are built and the secrets stored.
pub(super) fn check(app: &AppRecord) -> Outcome {
    let Some(LockRecord { locked_by, message, .. }) = &app.lock else { return Ok(()) };
    let name = &app.name;
    let tenant = scope::label(app.tenant.as_deref().unwrap_or_default());
    let is_implied = tenant == scope::CLUSTER
        && crate::tenant::flag().is_none()
        && crate::tenant::default().is_none();
    let flag = if is_implied { String::new() } else { format!(" --tenant {tenant}") };

    Err(Failure::new(Exit::Conflict, format!("app {name} is locked by {locked_by}: {message}"))
        .hint(format!("when that is over, run `palisade app unlock {name}{flag}`")))
}
