//! Commands to the processes that services run now: a signal, or the grace period of their next stop.

use std::time::Duration;

use palisade_client::{BASE, Call, Client, segment};
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{
        app::{
            responses::{AppRecord, Instance},
            target::Target,
        },
        command::finished,
    },
    output::{self, Outcome},
    session::Whose,
};

/// The instances of these services that have a process. Empty `services` stand for all.
pub(in crate::commands::app) fn with_process(
    app: &AppRecord,
    services: &[String],
) -> Vec<Instance> {
    let mut found = Vec::new();
    for member in &app.members {
        if services.is_empty() || services.contains(&member.service) {
            found.extend(
                app.instances_of(member).filter(|instance| instance.has_process()).cloned(),
            );
        }
    }
    found
}

fn path(instance: &Instance) -> String {
    format!("{BASE}/instances/{}", segment(instance.id.as_str()))
}

/// Waits until each instance has received the signal.
pub(in crate::commands::app) async fn send_signal(
    session: &Session,
    instances: &[Instance],
    signal: &str,
) -> Outcome {
    let (client, mut sent) = (session.client()?, Vec::new());
    for instance in instances {
        let call =
            Call::post(format!("{}/signal", path(instance))).json(json!({ "signal": signal }));
        sent.push(client.call(Whose::named(&instance.tenant).say(call)).await?.body);
    }
    for command in &sent {
        finished(session, &client, command).await?;
    }
    Ok(())
}

/// Sets how long the instances that these services run now may take at their coming stop. Empty `services` stand for all.
pub(in crate::commands::app) async fn set_grace(
    session: &Session,
    target: &Target,
    services: &[String],
    grace: Duration,
) -> Outcome {
    let client = session.client()?;
    let Some(app) = target.find(&client).await? else { return Ok(()) };
    target.check_source(&app)?;
    limit_stops(session, &client, &with_process(&app, services), grace).await
}

/// Returns once the agents have the grace period, so that no stop can overtake it.
pub(super) async fn limit_stops(
    session: &Session,
    client: &Client,
    instances: &[Instance],
    grace: Duration,
) -> Outcome {
    let mut sent = Vec::new();
    for instance in instances.iter().filter(|instance| instance.has_process()) {
        if instance.status.code == "NODE_UNREACHABLE" {
            let name = &instance.name;
            output::warn(
                output::Harmless,
                format!("{name} keeps its own grace period, because its node is not connected"),
            );
            continue;
        }
        sent.extend(send_grace(client, instance, grace).await?);
    }

    for command in &sent {
        finished(session, client, command).await?;
    }
    Ok(())
}

/// Returns the command, or `None` if the instance is gone.
async fn send_grace(
    client: &Client,
    instance: &Instance,
    grace: Duration,
) -> Outcome<Option<Value>> {
    let call =
        Call::post(format!("{}/grace", path(instance))).json(json!({ "seconds": grace.as_secs() }));
    match client.call(Whose::named(&instance.tenant).say(call)).await {
        Err(error) if error.is("NOT_FOUND") => Ok(None),
        response => Ok(Some(response?.body)),
    }
}
