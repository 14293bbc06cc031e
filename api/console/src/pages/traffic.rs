//! The rate, errors and latency of an app's routes. It comes from the ingress nodes, so it fills a frame.

use maud::{Markup, html};
use palisade_history::api::{GET_TRAFFIC, GetTraffic, Traffic};

use crate::{
    format,
    visit::Visit,
    widgets::{badge, notice, problem, prose, table},
};

/// The content of the frame, for the app and the tenant in the URL.
pub(super) async fn fragment(visit: &Visit) -> Markup {
    let given = |name| Some(visit.at.param(name).to_owned()).filter(|value| !value.is_empty());
    let request = GetTraffic { app: given("app"), tenant: given("tenant"), workload: None };
    match visit.query(GET_TRAFFIC, &request).await {
        Ok(traffic) => routes(&traffic),
        Err(error) => problem(&error),
    }
}

fn routes(traffic: &Traffic) -> Markup {
    let columns = ["Route", "Workload", "Requests", "Errors", "Median", "95th percentile"];
    let empty = "No requests in the last five minutes.";
    let missing = html! {
        @for one in &traffic.missing { p { (prose(&format!("Node {}: {}.", one.node, one.reason))) } }
    };
    html! {
        @if !traffic.missing.is_empty() { (notice("warn", missing)) }
        (table(&columns, &traffic.routes, empty, |route| {
            let tone = match route.errors {
                0 => "ok",
                errors if errors > route.requests / 2 => "bad",
                _ => "warn",
            };
            html! {
                td.name { (route.route) }
                td { (route.workload) }
                td { (format::decimal(route.requests_per_second)) "/s" }
                td { (badge(tone, &route.error_share())) }
                td { (format::count(route.median_ms)) " ms" }
                td { (format::count(route.p95_ms)) " ms" }
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use palisade_history::api::RouteTraffic;

    use super::*;

    #[test]
    fn a_route_that_fails_most_of_its_requests_stands_out() {
        let route =
            RouteTraffic { requests: 10, errors: 9, p95_ms: 250, ..RouteTraffic::default() };
        let shown = routes(&Traffic { routes: vec![route], missing: Vec::new() }).into_string();
        for text in [badge("bad", "90%").into_string().as_str(), "250 ms"] {
            assert!(shown.contains(text), "{text}: {shown}");
        }
    }
}
