//! `palisade logs --requests`: the failed and slow requests that the ingress has kept.

use palisade_history::api::{GET_REQUEST_LOG, GetRequestLog, LoggedRequest};

use super::{LogFlags, WHOLE_LOG, search::Target};
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, Table},
};

pub(in crate::commands) async fn print(
    session: &Session,
    target: Target<'_>,
    flags: &LogFlags,
) -> Outcome {
    let request = GetRequestLog {
        workload: (!target.workloads.is_empty()).then(|| target.workloads.join(",")),
        app: target.app.map(str::to_owned),
        tenant: target.whose.tenant,
        since: flags.since.clone(),
        until: flags.until.clone(),
        tail: (flags.tail != WHOLE_LOG).then_some(flags.tail),
    };
    let log = session.client()?.fetch(GET_REQUEST_LOG, &request).await?;

    match session.format() {
        format @ (Format::Json | Format::Yaml) => {
            output::data(output::render_value(format, &log.body)?.as_bytes())?;
        }
        _ if log.requests.is_empty() => output::say("the ingress has no failed or slow requests"),
        _ => output::data(table(&log.requests).render().as_bytes())?,
    }

    if log.missing.is_empty() {
        return Ok(());
    }
    let mut failure = Failure::new(Exit::Unavailable, "part of the requests is missing")
        .hint("they are kept on the ingress nodes; check `palisade node ls`, and try again");
    failure
        .notes
        .extend(log.missing.iter().map(|one| format!("node {}: {}", one.node, one.reason)));
    Err(failure)
}

fn table(requests: &[LoggedRequest]) -> Table {
    let mut table =
        Table::new(&["TIME", "STATUS", "DURATION", "ROUTE", "INSTANCE", "REQUEST", "ERROR"]);
    for request in requests {
        table.row(vec![
            request.time.clone(),
            request.status.to_string(),
            format!("{}ms", request.duration_ms),
            request.route.clone(),
            request.instance.clone().unwrap_or_default(),
            format!("{} {}", request.method, request.path),
            request.error.clone().unwrap_or_default(),
        ]);
    }
    table
}
