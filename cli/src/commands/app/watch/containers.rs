//! What `watch` does to the running containers of a service.

use palisade_client::{BASE, Call, Client, segment};
use palisade_node_config::access::Environment;
use palisade_tunnel::{Channel, Command, Control, Data, Message, Tunnel};
use serde_json::json;

use super::rules::{Changes, Exec};
use crate::{
    Session,
    commands::{
        app::{responses::Instance, target::Target},
        approval::is_held,
        tunnel::{self, copy},
        uploads::pack::pack_as,
    },
    output::{self, Exit, Failure, Outcome, say},
    session::Whose,
};

/// How many paths one `rm` gets.
const DELETIONS_MAX: usize = 100;

/// A service, and its instances that run.
pub(super) struct Containers<'a> {
    client: &'a Client,
    service: &'a str,
    workload: String,
    whose: Whose,
    instances: Vec<Instance>,
}

impl<'a> Containers<'a> {
    pub async fn of(client: &'a Client, target: &Target, service: &'a str) -> Outcome<Self> {
        let app = target.read(client).await?;
        let member = app.workload(service).ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format!("app {} has no long-running service {service}", target.name),
            )
            .hint("deploy it; a one-off step, a schedule or a sidecar can only be rebuilt")
        })?;

        let instances =
            app.instances_of(member).filter(|instance| instance.is_running()).cloned().collect();
        Ok(Self { client, service, workload: member.name.clone(), whose: app.whose(), instances })
    }

    pub async fn sync(&self, changes: &Changes) -> Outcome {
        if self.instances.is_empty() {
            let service = self.service;
            return Err(Failure::new(Exit::Conflict, format!("{service} is not running, so its changes wait")).hint(
                format!("if it cannot start without them, run `palisade compose up -d --build --force-recreate {service}`"),
            ));
        }

        // First, because a file may take the place of a directory.
        for paths in changes.deleted.chunks(DELETIONS_MAX) {
            let mut command = vec!["rm".to_owned(), "-rf".to_owned()];
            command.extend_from_slice(paths);
            match self.exec(&Exec { command, ..Exec::default() }).await {
                Err(failure) if failure.exit == Exit::Unavailable => return Err(failure),
                // An image without `rm` must still get the other changes.
                Err(failure) => output::warn(
                    output::NotHonoured,
                    format!("deleted files stay in {}: {}", self.service, failure.detail),
                ),
                Ok(()) => {}
            }
        }

        if !changes.copied.is_empty() {
            let archive = pack_as(&changes.copied)?;
            for instance in &self.instances {
                copy::extract_at_root(
                    &mut copy::Remote::new(self.client, &instance.body, None),
                    &archive,
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Does not wait until they are healthy, which may need the next change.
    pub async fn restart(&self, session: &Session) -> Outcome {
        let call = Call::post(format!("{BASE}/workloads/{}/restart", segment(&self.workload)));
        let response =
            self.client.call(self.whose.say(call).json(json!({ "revive": true }))).await?;
        is_held(session, &response, false).await.map(drop)
    }

    /// Runs a command in each, with its output on standard error.
    pub async fn exec(&self, exec: &Exec) -> Outcome {
        for instance in &self.instances {
            let code = self.exec_in(instance, exec).await?;
            if code != 0 {
                let program = exec.command.first().map_or("", String::as_str);
                let detail = format!("{program} exited with code {code} in {}", instance.name);
                return Err(Failure::new(Exit::Error, detail));
            }
        }
        Ok(())
    }

    async fn exec_in(&self, instance: &Instance, exec: &Exec) -> Outcome<i32> {
        let mut environment = Environment::default();
        environment.working_dir.clone_from(&exec.working_dir);
        for (name, value) in &exec.environment {
            if let Some(value) = value {
                environment.env.insert(name.clone(), value.clone());
            }
        }

        let call =
            Call::get(format!("{BASE}/instances/{}/exec-with", segment(instance.id.as_str())));
        let call = self.whose.say(call.query_some("user", exec.user.as_ref()));
        let Tunnel { sender, receiver } = &mut tunnel::open(self.client, call).await?;
        sender
            .send(Control::Start(Command { command: exec.command.clone(), ..Command::default() }))
            .await?;
        sender.send(Data::new(Channel::Input, json!(environment).to_string().as_bytes())).await?;
        // The command may have ended already. The other direction reports a broken tunnel.
        let _ = sender.send(Control::Eof).await;

        loop {
            match receiver.next().await? {
                Some(Message::Data(data)) => {
                    String::from_utf8_lossy(data.payload()).lines().for_each(say)
                }
                Some(Message::Control(Control::Exit { code })) => return Ok(code),
                Some(Message::Control(Control::Error(failure))) => return Err(failure.into()),
                Some(_) => {}
                None => {
                    return Err(Failure::new(Exit::Unavailable, "the tunnel ended unexpectedly"));
                }
            }
        }
    }
}
