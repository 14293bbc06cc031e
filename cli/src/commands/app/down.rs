//! `palisade down`: removes an app, or some of its services.

mod volumes;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use palisade_client::{Call, Client};
use palisade_contract::harms::HarmKind;
use serde_json::{Value, json};

pub(super) use self::volumes::{Volumes, retain_with_anonymous};
use super::{
    follow, leftovers, lock,
    plan::{self, Detail},
    power,
    responses::{Change, Plan},
    target::{AppFlags, Target},
    wait::{Report, Wait, announce},
};
use crate::{
    Session,
    commands::approval::is_held,
    output::{self, Exit, Failure, Outcome},
};

/// Flags of `down`.
#[derive(Debug, clap::Args)]
pub struct Down {
    /// Remove only these services [default: the whole app]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// File or folder that names the app, as for `up`
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    app: AppFlags,
    /// Also delete their volumes, except those of directories, external ones and those that others use
    #[arg(short, long)]
    volumes: bool,
    /// Remove services even if they have data in their image's VOLUME, which the next `up` starts without
    #[arg(long)]
    leave_image_volumes: bool,
    /// Kill the instances that have not stopped after so many seconds
    #[arg(short = 't', value_name = "SECONDS")]
    grace: Option<u64>,
    /// Accepted for those who are used to Compose; the whole app is removed anyway
    #[arg(long = "remove-orphans", hide = true, conflicts_with = "services")]
    _remove_orphans: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Down {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let target = self.app.require(&self.files)?;
        let removal = Removal {
            volumes: if self.volumes { Volumes::All } else { Volumes::None },
            may_strand: self.leave_image_volumes,
            grace: self.grace.map(Duration::from_secs),
            wait: self.wait,
            report: Report::Data,
        };
        if self.services.is_empty() {
            return removal.of_app(session, &target).await;
        }

        if self.volumes && self.wait.no_wait {
            return Err(Failure::usage(
                "the volumes of a service can be deleted only once it is gone",
            )
            .hint("leave out --no-wait"));
        }
        let present = target.read(&session.client()?).await?.services();
        let services = BTreeSet::from_iter(self.services);
        if let Some(service) = services.difference(&present).next() {
            let detail = format!("app {} has no service {service:?}", target.name);
            return Err(Failure::new(Exit::NotFound, detail)
                .hint("`palisade app show` lists its services and volumes"));
        }
        removal.of_services(session, &target, &services, &Value::Null).await
    }
}

/// How to remove an app or its services.
#[derive(Default)]
pub(super) struct Removal {
    pub volumes: Volumes,
    /// Data in an image's `VOLUME` may be left behind.
    pub may_strand: bool,
    pub grace: Option<Duration>,
    pub wait: Wait,
    pub report: Report,
}

impl Removal {
    pub(crate) async fn of_app(&self, session: &Session, target: &Target) -> Outcome {
        let client = self.client(session)?;
        leftovers::warn_of_containers(&client, target).await;
        let call = Call::delete(target.own_path(&client).await?)
            .query_some("volumes", (self.volumes == Volumes::All).then_some(true));
        Box::pin(self.send(session, &client, target, target.whose.say(call), "is down")).await
    }

    /// `written` is the document of the project's files, or null. It has the mounts of services that are gone already.
    pub(crate) async fn of_services(
        &self,
        session: &Session,
        target: &Target,
        services: &BTreeSet<String>,
        written: &Value,
    ) -> Outcome {
        let client = self.client(session)?;
        let app = target.read(&client).await?;
        let doomed = self.volumes.find(session, target, &app, services, written).await?;

        let present = Vec::from_iter(app.services().intersection(services).cloned());
        if !present.is_empty() {
            let part = json!({ "only": [], "remove": present });
            let call = Call::put(target.path()).json(json!({ "tenant": app.tenant, "part": part }));
            let done = format!("no longer has {}", present.join(", "));
            Box::pin(self.send(session, &client, target, call, &done)).await?;
        }

        for volume in &doomed {
            if !self.wait.dry_run
                && is_held(
                    session,
                    &client.call(volumes::deletion(volume)).await?,
                    self.wait.no_wait,
                )
                .await?
            {
                continue;
            }
            self.report.lines(session, &format!("remove  volume/{}\n", volume.name))?;
        }
        Ok(())
    }

    fn client(&self, session: &Session) -> Outcome<Client> {
        let client = session.client()?;
        let may_strand = self.may_strand || self.volumes != Volumes::None;
        Ok(if may_strand { client.allowing(HarmKind::StrandData.name()) } else { client })
    }

    /// Makes the call that starts the removal, and follows its job.
    async fn send(
        &self,
        session: &Session,
        client: &Client,
        target: &Target,
        call: Call,
        done: &str,
    ) -> Outcome {
        if let Some(grace) = self.grace
            && !self.wait.dry_run
        {
            // A lock does not refuse the dry run.
            lock::check(&target.find(client).await?.unwrap_or_default())?;

            // The user has not asked what would happen, and the real call reports its own harms.
            let silent = self.client(session)?.observing_writes(|_, _| {});
            let plan = Plan::new(silent.call(call.clone().dry_run(true)).await?.body)?;
            limit_grace(session, target, &plan, grace).await?;
        }

        self.wait.check(client, &call).await?;
        let answer = client.call(call.dry_run(self.wait.dry_run)).await?;
        if is_held(session, &answer, self.wait.no_wait).await? {
            return Ok(());
        }
        let mut plan = Plan::new(answer.body)?;
        // The job that removes single services keeps all volumes, but the caller deletes them afterwards.
        if self.volumes != Volumes::None && plan.change == Change::Updated {
            plan.omit_kept_volumes();
        }
        if self.wait.dry_run {
            return self.report.preview(session, &plan);
        }

        self.report.lines(session, &plan::render(&plan, Detail::Removals))?;
        announce(&plan);
        if self.wait.no_wait {
            let verb = if plan.change == Change::Updated { "changed" } else { "removed" };
            let done = format!("is being {verb} by job {}", plan.shown_job());
            return self.report.result(session, &plan.json, &done);
        }

        follow::to_end(session, client, target, &plan, Some(session.wait_limit())).await?;
        if plan.has_member_with(Change::Kept) && self.report == Report::Data {
            output::say("the kept volumes have their data; `palisade volume rm NAME` deletes one");
        }
        self.report.result(session, &plan.json, done)
    }
}

/// Limits how long the instances take that a plan stops.
pub(super) async fn limit_grace(
    session: &Session,
    target: &Target,
    plan: &Plan,
    grace: Duration,
) -> Outcome {
    let mut services = Vec::new();
    for member in &plan.members {
        if member.stops_instances() {
            services.push(member.service.clone());
        }
    }
    if services.is_empty() {
        return Ok(());
    }
    power::set_grace(session, target, &services, grace).await
}

#[cfg(test)]
mod tests {
    use palisade_client::stub::{Stub, client};

    use super::*;
    use crate::Global;

    #[test]
    fn a_locked_app_keeps_its_grace_period() {
        let app = json!({"name": "shop", "tenant": "lab", "lock": {"message": "sale"}});
        let stub = Stub::new(vec![(200, super::super::responses::AppRecord::sample(app).json)]);
        let client = client(vec![stub.address()], Duration::from_secs(30));
        let dir = tempfile::tempdir().unwrap();
        let context_file = Some(dir.path().join("none"));
        let session = Session::new(Global { context_file, ..Global::default() });

        let target = Target { name: "shop".to_owned(), ..Target::default() };
        let removal = Removal { grace: Some(Duration::ZERO), ..Removal::default() };
        let sent = removal.send(&session, &client, &target, Call::delete(target.path()), "is down");
        let failure = crate::small_runtime().unwrap().block_on(Box::pin(sent)).unwrap_err();

        assert!(failure.hint.unwrap().ends_with("`palisade app unlock shop --tenant lab`"));
        assert!(stub.seen().iter().all(|request| request.line.starts_with("GET ")));
    }
}
