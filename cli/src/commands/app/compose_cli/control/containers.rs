//! `compose exec`, `cp` and `attach`, which reach into the running containers of one service.

use futures::{FutureExt, future::pending};
use palisade_client::{Call, Client};
use serde_json::Value;

use super::{Invocation, naming, refused};
use crate::{
    commands::{
        app::{
            attach::{Index, Transfer, unknown},
            checkout::ChoiceFlags,
            logs::{AppLogs, Style, Window},
            mounts::Mounts,
            overview::Selection,
            responses::AppRecord,
            run::{Streams, service_and_command},
            target::Target,
            up::main_of,
        },
        tunnel::{self, Overrides},
    },
    output::{self, Failure, Outcome, cell},
};

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Exec {
    /// Service of the project, and then the program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 2..)]
    words: Vec<String>,
    /// Start the command in the background, and discard its output
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    index: Index,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    streams: Streams,
    #[command(flatten)]
    choice: ChoiceFlags,
    /// Not supported
    #[arg(long, hide = true)]
    privileged: bool,
}

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Cp {
    /// SERVICE:PATH, a local path, or - for a tar archive
    #[arg(value_name = "SOURCE")]
    from: String,
    /// A local path, SERVICE:PATH, or - for a tar archive
    #[arg(value_name = "DESTINATION")]
    to: String,
    #[command(flatten)]
    index: Index,
    /// Follow a link that SOURCE names, which always happens
    #[arg(short = 'L', long = "follow-link")]
    _follow_link: bool,
    /// Not supported
    #[arg(short, long, hide = true)]
    archive: bool,
    /// Not supported
    #[arg(long, hide = true)]
    all: bool,
}

#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Attach {
    /// Service of the project
    service: String,
    #[command(flatten)]
    index: Index,
    /// Do not pass standard input; a service with stdin_open needs this
    #[arg(long)]
    no_stdin: bool,
    /// Only false is supported: Ctrl-C leaves the service running
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    sig_proxy: Option<bool>,
    /// Not supported
    #[arg(long, hide = true, value_name = "KEYS")]
    detach_keys: Option<String>,
}

/// Where a service runs.
struct Running {
    target: Target,
    app: AppRecord,
    /// There is at least one.
    instances: Vec<Value>,
    /// Its name among their sidecars, if it shares another service's network.
    task: Option<String>,
}

impl Running {
    async fn find(
        compose: &Invocation<'_>,
        client: &Client,
        service: &str,
        index: Index,
    ) -> Outcome<Self> {
        let target = compose.project.target()?;
        let app = target.read(client).await?;

        let (mut member, mut task) = (app.member(service), None);
        if member.is_none() {
            let call = target.whose.say(Call::get(format!("{}/document", target.path())));
            let document = client.call(call).await?.body;
            member = main_of(&document, service).and_then(|main| app.member(&main));
            task = Some(palisade_compose::to_app_name(service));
        }

        let member = member.ok_or_else(|| unknown(&app, service))?;
        let instances = index.running(service, app.instances_of(member).cloned().collect())?;
        Ok(Self { target, app, instances, task })
    }
}

impl Exec {
    pub(super) async fn run(mut self, compose: &Invocation<'_>) -> Outcome {
        if self.privileged {
            return Err(refused(
                "--privileged",
                "a command cannot have more privileges than its container",
            )
            .hint("pass -u root, or give the service `cap_add` or `privileged`"));
        }
        let compose = &compose.choosing(&self.choice);
        let (service, command) = service_and_command(&self.words)?;
        if command.is_empty() {
            return Err(Failure::usage("name a program after the service"));
        }
        for name in self.overrides.passed() {
            if let Some(value) = compose.project.setting(&name)? {
                self.overrides.resolve(&name, &value);
            }
        }

        let client = compose.session.client()?;
        let Running { target, app, instances, task } =
            Running::find(compose, &client, service, self.index).await?;
        if compose.dry_run {
            output::say(format!("would run the command in {}", cell(&instances[0], "/name")));
            return Ok(());
        }

        let services = [service.to_owned()];
        let mut mounts =
            Mounts::of_services(&client, &compose.project, (&target, &app), &services).await?;
        Box::pin(mounts.send(command)).await?;

        let tty = self.streams.has_terminal();
        let mut exec =
            tunnel::Exec::with_input(&instances[0], task, command.to_vec(), tty, self.overrides);
        if self.detach {
            exec = exec.detached();
        } else if !self.streams.has_input() {
            exec = exec.without_input();
        }
        let code = exec.exit_code(&client).await?;
        Box::pin(mounts.finish(&compose.project, code, self.detach)).await
    }
}

impl Cp {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        if self.archive {
            return Err(refused("--archive", "a copy does not keep the owners of files")
                .hint("set them afterwards with `palisade compose exec -u root SERVICE chown -R USER PATH`"));
        }
        if self.all {
            return Err(refused("--all", "the containers of `run` take no copies")
                .hint("give such a command its files with `palisade compose run -v ./DIR:/PATH:ro SERVICE`"));
        }

        let (transfer, client) =
            (Transfer::parse(&self.from, &self.to)?, compose.session.client()?);
        let running = Running::find(compose, &client, transfer.name, self.index).await?;
        if compose.dry_run {
            output::say(format!("would copy {} to {}", self.from, self.to));
            return Ok(());
        }
        transfer.run(&client, &running.instances, running.task.as_ref()).await
    }
}

impl Attach {
    fn check(&self, compose: &Invocation<'_>) -> Outcome {
        let service = &self.service;
        if self.detach_keys.is_some() {
            return Err(refused("--detach-keys", "no keys are passed to the service")
                .hint("detach with Ctrl-C"));
        }
        if self.sig_proxy == Some(true) {
            return Err(refused("--sig-proxy", "a signal only ends `attach`")
                .hint(format!("send one with `palisade compose kill -s INT {service}`")));
        }

        let model = naming(compose, std::slice::from_ref(service)).model()?.unwrap_or_default();
        if !self.no_stdin && model["services"][service]["stdin_open"] == true {
            return Err(Failure::usage(format!(
                "{service} has stdin_open, but `attach` cannot pass input to a service"
            ))
            .hint(format!("pass --no-stdin, or use `palisade compose run {service}`")));
        }
        Ok(())
    }

    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        self.check(compose)?;
        let client = compose.session.client()?;
        let running = Running::find(compose, &client, &self.service, self.index).await?;
        if compose.dry_run {
            output::say(format!("would attach to {}", cell(&running.instances[0], "/name")));
            return Ok(());
        }

        let mut selection = Selection::new(running.target, std::slice::from_ref(&self.service));
        let overview = selection.read(&client).await?;
        selection.keep_instance(cell(&running.instances[0], "/id"));
        let window = Window { tail: Some(0), ..Window::default() };
        let style =
            Style { timestamps: false, no_prefix: true, no_color: true, keeps_stderr: true };
        AppLogs::new(&client, &selection, window, style)
            .follow(overview, pending().boxed_local())
            .await?;

        let ended = selection.read(&client).await?;
        match selection.among(&ended).first().and_then(|container| container.exit_code) {
            None | Some(0) => Ok(()),
            // Not one of this program's own exit codes. The output is flushed by now.
            Some(code) => std::process::exit(code),
        }
    }
}
