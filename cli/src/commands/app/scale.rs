//! `palisade scale`.

use std::str::FromStr;

use palisade_client::{BASE, Call, segment};
use serde_json::json;

use super::{
    responses::AppRecord,
    target::AppFlags,
    wait::{Wait, print_result},
};
use crate::{
    Session,
    commands::{
        approval::is_held,
        responses::workload_change,
        wait::{Goal, Watch, wait, warn},
    },
    output::{Exit, Failure, Outcome},
};

/// `SERVICE=COUNT`
#[derive(Clone, Debug)]
pub(super) struct Replicas {
    pub service: String,
    pub count: u32,
}

impl FromStr for Replicas {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, count) = text.split_once('=').unwrap_or_default();
        match count.parse() {
            Ok(count) if !service.is_empty() => Ok(Self { service: service.to_owned(), count }),
            _ => Err(
                "write it as web=3; for a workload outside an app, use `palisade workload scale`",
            ),
        }
    }
}

/// Flags of `scale`.
#[derive(Debug, clap::Args)]
pub struct Scale {
    /// Services of the app, each with its number of instances
    #[arg(required = true, value_name = "SERVICE=COUNT")]
    replicas: Vec<Replicas>,
    /// Accepted for those who are used to Compose; no other service is started
    #[arg(long = "no-deps", hide = true)]
    _no_deps: bool,
    /// File or folder that names the app, as for `up`
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    files: Vec<std::path::PathBuf>,
    #[command(flatten)]
    app: AppFlags,
    #[command(flatten)]
    wait: Wait,
}

impl Scale {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let (target, client) = (self.app.require(&self.files)?, session.client()?);
        let app = target.read(&client).await?;
        let workloads = self.replicas.iter().map(|wanted| workload_of(&app, &wanted.service));
        let workloads = workloads.collect::<Outcome<Vec<_>>>()?;

        let (mut watches, mut changes) = (Vec::new(), Vec::new());
        for (workload, Replicas { service, count }) in workloads.iter().zip(&self.replicas) {
            let call = Call::post(format!("{BASE}/workloads/{}/scale", segment(workload)));
            let call = app.whose().say(call.json(json!({ "count": count })));
            let answer = client.call(call.dry_run(self.wait.dry_run)).await?;
            if is_held(session, &answer, self.wait.no_wait).await? {
                changes.push(format!("{service} to {count}"));
                continue;
            }
            let change = workload_change(answer.body)?;
            warn(&change);
            watches.push(Watch::new(workload, Goal::of(&change.workload)).of(&change));
            changes.push(format!("{service} to {count}"));
        }

        let verb = if self.wait.dry_run {
            "would scale"
        } else if self.wait.no_wait {
            "will scale"
        } else {
            crate::committed::waited(wait(&client, watches, session).await)?;
            "scaled"
        };
        let app = target.read(&client).await?;
        print_result(session, &app.json, &format!("{verb} {}", changes.join(", ")))
    }
}

fn workload_of(app: &AppRecord, service: &str) -> Outcome<String> {
    let Some(member) = app.workload(service) else {
        let detail = format!("app {} has no long-running service {service:?}", app.name);
        return Err(
            Failure::new(Exit::NotFound, detail).hint("`palisade app show` lists its services")
        );
    };
    Ok(member.name.clone())
}
