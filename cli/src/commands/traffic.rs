//! The rate, errors and latency of routes, for `top` and `why`.

use palisade_client::Client;
use palisade_history::api::{GET_TRAFFIC, GetTraffic, RouteTraffic, Traffic};

use crate::{
    output::{self, Exit, Failure, Format, Outcome, Table},
    session::Whose,
};

/// Prints the table of `top routes`.
pub(super) async fn print(client: &Client, format: Format, request: &GetTraffic) -> Outcome {
    let traffic = client.fetch(GET_TRAFFIC, request).await?;
    warn_of_missing(&traffic);
    let text = match format {
        Format::Json | Format::Yaml => output::render_value(format, &traffic.body)?,
        Format::Name => traffic.routes.iter().map(|one| format!("{}\n", one.route)).collect(),
        Format::Table | Format::Wide if traffic.routes.is_empty() => {
            output::say("no route has had a request in the last five minutes");
            return Ok(());
        }
        Format::Table | Format::Wide => table(&traffic.routes).render(),
    };
    output::data(text.as_bytes())
}

/// Adds that table below other output that is for people, if a route has had requests.
pub(super) async fn append(client: &Client, format: Format, request: &GetTraffic) -> Outcome {
    if !matches!(format, Format::Table | Format::Wide) {
        return Ok(());
    }
    let traffic = match client.fetch(GET_TRAFFIC, request).await.map_err(Failure::from) {
        Ok(traffic) => traffic,
        // The command itself needs neither this permission, nor a workload that still exists.
        Err(failure) if matches!(failure.exit, Exit::Denied | Exit::NotFound) => return Ok(()),
        Err(failure) => {
            let warning = format!("the figures of routes are missing: {}", failure.detail);
            output::warn(output::Harmless, warning);
            return Ok(());
        }
    };

    if !traffic.routes.is_empty() {
        output::data(format!("\n{}", table(&traffic.routes).render()).as_bytes())?;
    }
    if traffic.routes.iter().any(|route| route.errors > 0) {
        output::say("`palisade logs --requests WORKLOAD` lists the failed requests");
    }
    warn_of_missing(&traffic);
    Ok(())
}

/// As [`append`], for the subject of a timeline.
pub(super) async fn append_for(
    client: &Client,
    format: Format,
    (kind, name): (&str, &str),
    whose: Whose,
) -> Outcome {
    let mut request = GetTraffic { tenant: whose.tenant, ..GetTraffic::default() };
    match kind {
        "app" => request.app = Some(name.to_owned()),
        "workload" => request.workload = Some(name.to_owned()),
        _ => return Ok(()),
    }
    append(client, format, &request).await
}

fn warn_of_missing(traffic: &Traffic) {
    for missing in &traffic.missing {
        output::warn(output::Harmless, format!("node {}: {}", missing.node, missing.reason));
    }
}

fn table(routes: &[RouteTraffic]) -> Table {
    let mut table = Table::new(&["ROUTE", "WORKLOAD", "RATE-5M", "ERRORS", "MEDIAN", "P95"]);
    for route in routes {
        let workload = match route.tenant.as_str() {
            "" => route.workload.clone(),
            tenant => format!("{tenant}/{}", route.workload),
        };
        table.row(vec![
            route.route.clone(),
            workload,
            format!("{:.2}/s", route.requests_per_second),
            route.error_share(),
            format!("{}ms", route.median_ms),
            format!("{}ms", route.p95_ms),
        ]);
    }
    table
}
