//! `compose start`, `stop`, `restart` and `kill`.

use std::time::Duration;

use palisade_client::edge;
use palisade_contract::node::RestartMode;
use serde_json::Value;

use super::{Invocation, naming};
use crate::{
    commands::{
        app::{
            checkout::ChoiceFlags,
            compose_cli::deploy::REMOVE_ORPHANS,
            leftovers,
            mounts::{Mounts, refuse_edited_secrets, warn_of_stale_data},
            power::{self, Change, Operation, Until},
            responses::AppRecord,
            target::Target,
        },
        responses::workload,
    },
    output::{self, Exit, Failure, Outcome},
};

/// The signals that an agent sends, with their numbers on Linux.
const SIGNALS: [(&str, u8); 8] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("KILL", 9),
    ("USR1", 10),
    ("USR2", 12),
    ("TERM", 15),
    ("WINCH", 28),
];

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Start {
    /// Services of the project [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Wait until they are healthy
    #[arg(long)]
    wait: bool,
    /// Fail if that takes longer than this
    #[arg(long, value_name = "SECONDS")]
    wait_timeout: Option<u32>,
    #[command(flatten)]
    choice: ChoiceFlags,
}

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Stop {
    /// Services of the project [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Kill what has not stopped after this many seconds [default: each service's stop_grace_period]
    #[arg(short = 't', long = "timeout", value_name = "SECONDS")]
    grace: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Restart {
    #[command(flatten)]
    stop: Stop,
    /// Do not restart the services that depend on them
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    choice: ChoiceFlags,
}

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Kill {
    /// Services of the project [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// The signal, by name or number
    #[arg(short, long, default_value = "SIGKILL", value_parser = signal_name)]
    signal: String,
    /// Include the services that the files no longer have
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    choice: ChoiceFlags,
}

pub(super) fn signal_name(given: &str) -> Result<String, String> {
    let upper = given.to_ascii_uppercase();
    let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
    match SIGNALS.into_iter().find(|(name, number)| bare == *name || bare == number.to_string()) {
        Some((name, _)) => Ok(name.to_owned()),
        None => Err(format!("it must be one of {}", SIGNALS.map(|(name, _)| name).join(", "))),
    }
}

/// A project, as the files and the cluster have it.
pub(super) struct Services {
    pub target: Target,
    /// It may not exist.
    pub app: AppRecord,
    /// The enabled services of the Compose files; null without files.
    pub declared: Value,
}

impl Services {
    async fn read(compose: &Invocation<'_>, named: &[String]) -> Outcome<Self> {
        let project = naming(compose, named);
        let target = project.target()?;
        let app = target.find(&compose.session.client()?).await?.unwrap_or_default();
        target.check_source(&app)?;

        // With `-p` alone, this directory's files may be another project's.
        let has_own_files = project.app.app.is_none() || !project.files.is_empty();
        let model = if has_own_files { project.model()? } else { None };
        Ok(Self { target, app, declared: model.unwrap_or_default()["services"].take() })
    }

    /// The deployed workloads that a command means. Without names, those of inactive profiles and orphans are left out.
    pub fn choose(&self, named: &[String]) -> Outcome<Vec<String>> {
        for name in named {
            if self.app.member(name).is_none() && self.declared.get(name).is_none() {
                return Err(Failure::new(Exit::NotFound, format!("no such service: {name}")));
            }
            let mode = self.declared[name]["network_mode"].as_str().unwrap_or_default();
            if let Some(main) = mode.strip_prefix("service:")
                && !named.iter().any(|other| other == main)
            {
                let detail =
                    format!("{name} is a sidecar, which starts and stops only with {main}");
                return Err(Failure::usage(detail).hint(format!("name {main} instead")));
            }
        }

        let mut chosen = power::deployed(&self.app, named);
        if named.is_empty() && self.declared.is_object() {
            chosen.retain(|name| self.declared.get(name).is_some());
        }
        Ok(chosen)
    }

    /// Adds the services that restart with one of these, directly or not.
    pub(crate) fn with_dependents(&self, mut services: Vec<String>) -> Vec<String> {
        let mut unvisited = services.clone();
        while let Some(restarted) = unvisited.pop() {
            for (name, service) in self.declared.as_object().into_iter().flatten() {
                if service["depends_on"][&restarted]["restart"] == true && !services.contains(name)
                {
                    services.push(name.clone());
                    unvisited.push(name.clone());
                }
            }
        }
        services
    }

    /// A step runs only as a part of a deploy.
    fn refuse_steps(&self, named: &[String]) -> Outcome {
        for member in &self.app.members {
            let name = &member.service;
            if !member.is_workload() && named.contains(name) {
                let detail = format!(
                    "{name} is a {}, which keeps no container to start",
                    output::word(&member.kind)
                );
                return Err(
                    Failure::usage(detail).hint(format!("use `palisade compose run {name}`"))
                );
            }
        }
        Ok(())
    }

    /// Gives services the project's present files.
    async fn send_files(&self, compose: &Invocation<'_>, services: &[String]) -> Outcome {
        let (client, app) = (compose.session.client()?, (&self.target, &self.app));
        let mut flags = compose.project.recall_from(self.app.flags.as_ref());
        flags.services = services.to_vec();
        flags.services.retain(|name| self.declared.get(name).is_some());
        if !flags.services.is_empty() {
            Box::pin(refuse_edited_secrets(&client, &flags)).await?;
        }
        Mounts::of_services(&client, &compose.project, app, services).await?.send(&[]).await
    }

    async fn stop(
        &self,
        compose: &Invocation<'_>,
        services: &[String],
        grace: Option<Duration>,
    ) -> Outcome {
        let change = Change { grace, ..Change::new(Operation::Stop, services.to_vec()) };
        self.apply(compose, change).await?;

        let (client, app) = (compose.session.client()?, (&self.target, &self.app));
        Box::pin(warn_of_stale_data(&client, &compose.project, app, services)).await;
        Ok(())
    }

    /// Does nothing if the change has no services.
    async fn apply(&self, compose: &Invocation<'_>, change: Change) -> Outcome {
        if change.services.is_empty() {
            return Ok(());
        }
        let change = Change { dry_run: compose.dry_run, ..change };
        if change.operation != Operation::Stop && !compose.dry_run {
            let mut services = change.services.clone();
            if change.operation == Operation::Start {
                let client = compose.session.client()?;
                services = change.affected(&client, &self.target, &self.app).await?;
                leftovers::warn_of_data(&client, &self.target).await;
            }
            Box::pin(self.send_files(compose, &services)).await?;
        }
        let names = Box::pin(change.apply(compose.session, &self.target, &self.app)).await?;

        let names = names.join(", ");
        if compose.dry_run {
            output::say(format!("would {} {names}", change.operation.verb()));
        } else if !compose.is_quiet {
            output::say(format!("{} {names}", change.operation.participle()));
        }
        Ok(())
    }
}

impl Start {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let compose = &compose.choosing(&self.choice);
        let project = Services::read(compose, &self.services).await?;
        project.refuse_steps(&self.services)?;
        let chosen = project.choose(&self.services)?;
        if chosen.is_empty() {
            return Err(Failure::new(Exit::NotFound, "there is no container to start")
                .hint("`palisade compose up -d` deploys the project"));
        }

        let until = if self.wait { Until::Settled } else { Until::Started };
        let starting =
            project.apply(compose, Change { until, ..Change::new(Operation::Start, chosen) });
        let Some(seconds @ 1..) = self.wait_timeout else { return starting.await };
        edge::within(Duration::from_secs(seconds.into()), starting).await.unwrap_or_else(|| {
            Err(Failure::new(
                Exit::TimedOut,
                format!("the services are not ready after {seconds} s"),
            )
            .hint("`palisade compose ps -a` shows their state"))
        })
    }
}

impl Stop {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let project = Services::read(compose, &self.services).await?;
        let chosen = project.choose(&self.services)?;
        project.stop(compose, &chosen, self.grace.map(Duration::from_secs)).await?;
        if self.services.is_empty() {
            power::mention_schedules(&project.app);
        }
        Ok(())
    }
}

impl Restart {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let compose = &compose.choosing(&self.choice);
        let Stop { services, grace } = self.stop;
        let project = Services::read(compose, &services).await?;
        project.refuse_steps(&services)?;
        let mut chosen = project.choose(&services)?;
        if !self.no_deps && !services.is_empty() {
            chosen = power::deployed(&project.app, &project.with_dependents(services));
        }

        let (grace, until) = (grace.map(Duration::from_secs), Until::Started);
        project
            .apply(compose, Change { grace, until, ..Change::new(Operation::Restart, chosen) })
            .await
    }
}

impl Kill {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let compose = &compose.choosing(&self.choice);
        let project = Services::read(compose, &self.services).await?;
        let includes_orphans = self.remove_orphans || compose.project.is_on(REMOVE_ORPHANS)?;
        let chosen = if includes_orphans && self.services.is_empty() {
            power::deployed(&project.app, &[])
        } else {
            project.choose(&self.services)?
        };

        // This is a stop, so that no restart policy starts them again.
        if self.signal == "KILL" && !chosen.is_empty() {
            return project.stop(compose, &chosen, Some(Duration::ZERO)).await;
        }

        let running = power::with_process(&project.app, &chosen);
        if chosen.is_empty() || running.is_empty() {
            output::say("no container to kill");
        } else if compose.dry_run {
            output::say(format!("would send {} to {}", self.signal, chosen.join(", ")));
        } else {
            // These make programs read their files again.
            if ["HUP", "USR1", "USR2"].contains(&self.signal.as_str()) {
                Box::pin(project.send_files(compose, &chosen)).await?;
            }
            power::send_signal(compose.session, &running, &self.signal).await?;
            if ["TERM", "INT", "QUIT"].contains(&self.signal.as_str()) {
                warn_of_restarts(compose, &project.app, &chosen).await?;
            }
        }
        Ok(())
    }
}

/// Docker leaves a container down that exits after any signal of a user.
async fn warn_of_restarts(
    compose: &Invocation<'_>,
    app: &AppRecord,
    services: &[String],
) -> Outcome {
    let client = compose.session.client()?;
    for member in &app.members {
        let service = &member.service;
        if !services.contains(service) {
            continue;
        }
        let record = workload(&client, &member.name, &app.whose()).await?;
        if record.spec.restart.mode != RestartMode::Never {
            output::warn(
                output::Harmless,
                format!(
                    "if {service} exits, its restart policy applies; `palisade compose stop {service}` keeps it down"
                ),
            );
        }
    }
    Ok(())
}
