//! `palisade app snapshots`, `palisade app snapshot` and `palisade app rm-snapshot`.

pub(super) mod record;
mod remove;
pub(super) mod selector;

use jiff::tz::TimeZone;
use palisade_apps::api::{AppSnapshots, SET_SNAPSHOTS};
use palisade_client::{Call, Client};
use palisade_client::{Record, typed};
use serde_json::json;

pub(super) use self::remove::Remove;
use super::{
    Named, items,
    responses::{Plan, read_steps, snapshot_taken_by},
    target::Target,
    wait::{Wait, print_preview, print_result},
};
use crate::{
    Session,
    commands::job::follow,
    output::{self, Format, Outcome, Table, human},
};

/// Flags of `app snapshots`.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    named: Named,
    /// List the snapshots in the trash
    #[arg(long)]
    deleted: bool,
    /// Set whether a deploy that may change data takes one first; `auto` skips a slow one, except before a one-off step
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "required", "off"])]
    before_deploy: Option<String>,
    /// Set whether the app takes one every hour
    #[arg(long, value_name = "STATE", value_parser = ["on", "off"])]
    hourly: Option<String>,
    /// Convert the app's volumes, so that a snapshot copies nothing however large they are; that about halves the peak write rate
    #[arg(long, value_name = "STATE", value_parser = ["on", "off"], conflicts_with_all = ["before_deploy", "hourly"])]
    instant: Option<String>,
    /// With --instant, return once the cluster has accepted the change
    #[arg(long, requires = "instant")]
    no_wait: bool,
    /// With --instant, show what it would cost without changing anything
    #[arg(long, requires = "instant")]
    dry_run: bool,
}

impl List {
    pub async fn run(self, session: &Session) -> Outcome {
        let (client, target) = (session.client()?, self.named.target()?);
        if let Some(state) = &self.instant {
            let wait = Wait { no_wait: self.no_wait, dry_run: self.dry_run };
            return convert(session, &client, target, state == "on", wait).await;
        }

        let Record { value: mut all, body } = if self.before_deploy.is_some()
            || self.hourly.is_some()
        {
            let hourly = self.hourly.map(|state| state == "on");
            let call = Call::put(format!("{}/snapshot-settings", target.own_path(&client).await?))
                .json(json!({ "beforeDeploy": self.before_deploy, "hourly": hourly }));
            typed::read(
                SET_SNAPSHOTS,
                follow::submitted(session, record::call(&client, &target, call).await?)?,
            )?
        } else {
            record::read(&client, &target).await?
        };
        if self.deleted {
            all.snapshots = std::mem::take(&mut all.trash);
        }

        match session.format() {
            format @ (Format::Json | Format::Yaml) => {
                output::data(output::render_value(format, &body)?.as_bytes())
            }
            Format::Name => all.snapshots.iter().try_for_each(|snapshot| print_id(&snapshot.id)),
            format => {
                if all.snapshots.is_empty() && self.deleted {
                    output::say("the trash is empty");
                } else if all.snapshots.is_empty() {
                    let hint = format!("`palisade app snapshot {}` takes one", target.argument());
                    output::say(format!("no snapshots; {hint}"));
                } else {
                    output::data(
                        table(&all, &TimeZone::system(), format == Format::Wide)
                            .render()
                            .as_bytes(),
                    )?;
                }
                if !all.trash.is_empty() {
                    output::say(format!("{} in the trash; --deleted lists them", all.trash.len()));
                }
                super::verify::summary(&all.tests).into_iter().for_each(output::say);
                let hourly = if all.hourly { "on" } else { "off" };
                let instant = if all.instant { "on" } else { "off" };
                output::say(format!(
                    "before deploys: {}; hourly: {hourly}; instant: {instant}",
                    output::word(&all.before_deploy)
                ));
                Ok(())
            }
        }
    }
}

async fn convert(
    session: &Session,
    client: &Client,
    target: Target,
    is_instant: bool,
    wait: Wait,
) -> Outcome {
    let mode = if is_instant { "instant" } else { "plain" };
    let call = Call::post(format!("{}/snapshot-mode", target.own_path(client).await?))
        .json(json!({ "mode": mode }))
        .dry_run(wait.dry_run);
    let plan = Plan::new(record::call(client, &target, call).await?.body)?;
    if wait.dry_run {
        return print_preview(session, &plan);
    }
    wait.deploy(session, client, target, plan).await
}

/// An id has no kind before it, because it is passed back as the value of a flag or after a volume's name.
fn print_id(id: &str) -> Outcome {
    output::data(format!("{id}\n").as_bytes())
}

fn table(all: &AppSnapshots, zone: &TimeZone, is_wide: bool) -> Table {
    let mut header = vec!["ID", "TIME", "DEPLOY", "SIZE", "WHERE"];
    if is_wide {
        header.extend(["PAUSE", "BY", "VOLUMES"]);
    }
    let has_tests = all.snapshots.iter().any(|snapshot| snapshot.test.is_some());
    if has_tests {
        header.push("TEST");
    }
    if all.snapshots.iter().any(|snapshot| snapshot.trashed_until.is_some()) {
        header.push("KEPT UNTIL");
    }
    header.push("CAUSE");

    let mut table = Table::new(&header);
    for snapshot in &all.snapshots {
        let mut row = vec![
            snapshot.id.clone(),
            selector::time_of(snapshot, &all.snapshots, zone),
            snapshot.deploy.to_string(),
            human::bytes(snapshot.bytes),
            record::places(snapshot),
        ];
        if is_wide {
            let volumes =
                Vec::from_iter(snapshot.volumes.iter().map(|volume| volume.name.as_str()));
            row.extend([
                format!("{}ms", snapshot.pause_ms),
                snapshot.created_by.clone(),
                volumes.join(","),
            ]);
        }
        if has_tests {
            row.push(snapshot.test.as_ref().map(super::verify::result).unwrap_or_default());
        }
        row.extend(snapshot.trashed_until.clone());
        row.push(record::occasion(snapshot));
        table.row(row);
    }
    table
}

/// Flags of `app snapshot`.
#[derive(Debug, clap::Args)]
pub(super) struct Take {
    #[command(flatten)]
    named: Named,
    /// A note for the list of snapshots
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Also send it to the backup store
    #[arg(long)]
    backup: bool,
}

impl Take {
    pub async fn run(self, session: &Session) -> Outcome {
        let (client, target) = (&session.client()?, self.named.target()?);
        let call = Call::post(format!("{}/snapshots", target.own_path(client).await?))
            .json(json!({ "message": self.message.unwrap_or_default(), "backup": self.backup }));
        follow::require_job_readable(client, &target.whose.say(call.clone())).await?;
        let job = follow::submitted(session, record::call(client, &target, call).await?)?;
        let failure = follow::failure_at_end(session, client, &job).await?;
        follow::say_warnings(client, &job).await?;

        let steps = read_steps(client, &job).await?;
        let id = snapshot_taken_by(&steps);
        if let Some(mut failure) = failure {
            failure
                .notes
                .extend(id.map(|id| format!("snapshot {id} was taken, and is on the nodes")));
            return Err(failure);
        }

        // A node that has dropped its part for space backs that volume up by itself.
        let all = record::read(client, &target).await?;
        let id =
            id.filter(|id| !self.backup || all.snapshots.iter().any(|listed| listed.id == *id));
        match session.format() {
            Format::Name => id.as_deref().map_or(Ok(()), print_id),
            format @ (Format::Json | Format::Yaml) => {
                let position =
                    all.snapshots.iter().position(|listed| Some(&listed.id) == id.as_ref());
                let found = position.and_then(|at| items(&all.body, "snapshots").get(at));
                let record = found.cloned().unwrap_or_else(|| json!({ "id": id }));
                output::data(output::render_value(format, &record)?.as_bytes())
            }
            Format::Table | Format::Wide => {
                let done = match id {
                    Some(id) if self.backup => format!("backed up as snapshot {id}"),
                    Some(id) => format!("saved as snapshot {id}"),
                    None => "backed up without a snapshot".to_owned(),
                };
                print_result(
                    session,
                    &json!({ "name": target.name, "tenant": job["tenant"] }),
                    &done,
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_says_why_each_snapshot_was_taken_and_where_it_is() {
        let all = crate::samples::sample(json!({"snapshots": [
            {"id": "s0000002", "createdAt": "2027-01-04T14:00:05.120Z", "cause": "deploy", "deploy": 3, "beforeDeploy": 4,
             "bytes": 2048, "volumes": [{"node": "a", "store": null}, {"node": "b"}]},
            {"id": "s0000001", "createdAt": "2027-01-04T03:00:00.000Z", "cause": "backup", "deploy": 3, "message": "a\nb",
             "volumes": [{"node": "a", "store": "s3"}, {"node": "a"}]},
        ]}));
        insta::assert_snapshot!(table(&all, &TimeZone::UTC, false).render(), @r"
        ID        TIME                  DEPLOY  SIZE   WHERE                 CAUSE
        s0000002  2027-01-04T14:00:05Z  3       2 KiB  a, b                  before deploy 4
        s0000001  2027-01-04T03:00:00Z  3       0 B    a; store s3 (1 of 2)  backup: a\nb
        ");
    }
}
