//! `palisade app restore --recovery-file`, which brings an app from the backups of another cluster.

use std::path::Path;

use jiff::tz::TimeZone;
use palisade_client::{BASE, Call, Client};
use palisade_contract::scope::label;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{
        app::{
            plan::{self, Detail},
            responses::{Identity, Plan, parse},
            rollback::WithData,
            snapshots::selector::{Selector, time_of},
            wait::{Report, print_preview},
        },
        backups::RecoveryFile,
        job::follow,
    },
    output::{self, Failure, Outcome},
    session::Whose,
};

/// What opens the store. The key of the other cluster's state stays on this machine.
fn source(file: &RecoveryFile, path: &Path) -> Outcome<Value> {
    let password =
        file.password.clone().or_else(|| std::env::var("RESTIC_PASSWORD").ok()).ok_or_else(
            || {
                Failure::usage(format!("{} lacks the store's password", path.display()))
                    .hint("set RESTIC_PASSWORD to the one that the store was created with")
            },
        )?;
    Ok(json!({
        "lineage": file.lineage, "url": file.url, "region": file.region, "password": password,
        "accessKeyId": file.access_key_id, "secretAccessKey": file.secret_access_key,
    }))
}

pub(super) async fn restore(
    session: &Session,
    client: &Client,
    mut request: WithData,
    file: &Path,
    selector: Option<Selector>,
) -> Outcome {
    let tenant = request.target.whose.tenant.as_deref().filter(|tenant| *tenant != label(""));
    let mut input = json!({ "app": request.target.name, "appTenant": tenant.unwrap_or_default() });
    match selector {
        Some(Selector::Id(id)) => input["snapshot"] = id.into(),
        Some(Selector::Until(time)) => input["untilMs"] = time.as_millisecond().max(0).into(),
        None => {}
    }
    let mut read = async |recovery: &RecoveryFile| {
        input["source"] = source(recovery, file)?;
        let call = Call::post(format!("{BASE}/app-backups/read")).json(input.clone());
        let job = follow::submitted(session, client.call(call).await?)?;
        let failure = follow::failure_at_end(session, client, &job).await?;
        Outcome::Ok(failure.map_or(Ok(job), Err))
    };
    let saved = RecoveryFile::read(file)?;
    let job = match (read(&saved).await?, saved.with_key_from_environment()) {
        (Err(failure), Some(other)) => {
            output::say("trying the access key in AWS_ACCESS_KEY_ID");
            // The file's own failure says more if the key was not the cause.
            read(&other).await?.map_err(|_| failure)?
        }
        (job, _) => job?,
    };

    let input = request.input(json!({ "readJob": parse::<Identity>(&job)?.id }));
    let call = Call::post(format!("{BASE}/app-backups/restore")).json(input);
    let preview = Plan::new(client.call(call.clone().dry_run(true)).await?.body)?;
    if let Some(snapshot) = &preview.snapshot {
        output::say(format!(
            "This deploys app {} with its secrets and its data of {} (snapshot {}).\n\
             It is not confined as a clone is: its schedules run, and it can send mail.",
            request.target.name,
            time_of(snapshot, &[], &TimeZone::system()),
            snapshot.id
        ));
    }
    if request.wait.dry_run {
        return print_preview(session, &preview);
    }

    Report::Data.lines(session, &plan::render(&preview, Detail::Removals))?;
    plan::warn(&preview, Detail::Others);
    request.consent.confirm().await?;

    let mut plan = Plan::new(client.call(call).await?.body)?;
    plan.omit_warnings_of(&preview);
    request.target.whose = Whose::of(&plan.json);
    request.wait.deploy(session, client, request.target, plan).await
}
