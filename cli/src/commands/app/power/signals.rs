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
    output::{self, Exit, Failure, Outcome},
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
    format!("{BASE}/instances/{}", segment(&instance.id))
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
        sent.push(client.call(instance.whose().say(call)).await?.body);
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
            output::say(format!(
                "warning: {name} keeps its own grace period, because its node is not connected"
            ));
            continue;
        }
        sent.extend(send_grace(client, instance, grace).await?);
    }

    for command in &sent {
        finished(session, client, command).await.map_err(|failure| match failure.exit {
            Exit::Error => failure.hint("-t and `kill` need agents of 0.5.0 or later"),
            _ => failure,
        })?;
    }
    Ok(())
}

/// Returns the command, or `None` if the instance is gone.
async fn send_grace(
    client: &Client,
    instance: &Instance,
    grace: Duration,
) -> Outcome<Option<Value>> {
    let (path, whose) = (path(instance), instance.whose());
    let call = Call::post(format!("{path}/grace")).json(json!({ "seconds": grace.as_secs() }));
    match client.call(whose.say(call)).await {
        Err(error) if error.is("NOT_FOUND") => {}
        answer => return Ok(Some(answer?.body)),
    }

    match client.call(whose.say(Call::get(path))).await {
        Err(error) if error.is("NOT_FOUND") => Ok(None),
        Err(error) => Err(error.into()),
        Ok(_) => Err(Failure::new(Exit::Error, "-t and `kill` need replicas of 0.5.0 or later")
            .hint("upgrade the cluster, or stop the services without -t")),
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::stub::{Stub, client};

    use super::*;

    #[test]
    fn an_old_replica_is_told_from_an_instance_that_is_gone() {
        let missing = (404, json!({"code": "NOT_FOUND", "detail": "not found"}));
        let instance = Instance::new(json!({"id": "in_1"})).unwrap();
        for (lookup, is_refused) in [(missing.clone(), false), ((200, instance.json.clone()), true)]
        {
            let stub = Stub::new(vec![missing.clone(), lookup]);
            let client = client(vec![stub.address()], Duration::from_secs(30));
            let sent = send_grace(&client, &instance, Duration::ZERO);
            assert_eq!(crate::small_runtime().unwrap().block_on(sent).is_err(), is_refused);
        }
    }
}
