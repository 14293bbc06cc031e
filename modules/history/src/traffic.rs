//! How routes are doing, and their failed and slow requests. The ingress nodes are asked for each call.

use std::collections::BTreeMap;

use futures::{StreamExt, future::BoxFuture, stream};
use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Resource, Result, time::rfc3339,
};
use palisade_history_wire::{
    Question,
    traffic::{LATENCY_BUCKETS, RouteSample, TrafficQuery},
};
use palisade_state::View;
use palisade_workloads::{
    known::{self, Known, Selector},
    routing::{self, Routing},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    api, time,
    usage::{self, ASKS_MAX, MissingUsage, NODES_MAX},
};

const WORKLOADS_MAX: usize = 100;
const REQUESTS_MAX: usize = 10_000;

/// Input of `usage.routes`. Without a workload or an app, it means all routes.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct GetTraffic {
    /// Names or IDs of workloads, separated by commas.
    pub workload: Option<String>,
    /// The name of an app.
    pub app: Option<String>,
    /// Only this tenant's routes.
    pub tenant: Option<String>,
}

impl Check for GetTraffic {}

/// How routes have done in the last five minutes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Traffic {
    /// The routes that have had requests in that time.
    pub routes: Vec<RouteTraffic>,
    /// The ingress nodes whose requests are missing.
    pub missing: Vec<MissingUsage>,
}

/// The requests of one route through all ingress nodes. A TCP connection counts as one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteTraffic {
    /// Its host and path, or `tcp:<port>`.
    pub route: String,
    /// Its workload's name.
    pub workload: String,
    /// Its workload's tenant.
    pub tenant: String,
    /// The number of its requests.
    pub requests: u64,
    /// Their average rate.
    pub requests_per_second: f64,
    /// Those that got a status of 500 or more, from an instance or from the ingress.
    pub errors: u64,
    /// Half of the responses began within this time. It is estimated from a histogram, and at most 10,000.
    pub median_ms: u64,
    /// The same for 95 % of them.
    pub p95_ms: u64,
}

impl RouteTraffic {
    /// The share of errors, such as `12.5%`. A single error among many requests does not show as none.
    #[must_use]
    pub fn error_share(&self) -> String {
        let permille = self.errors.saturating_mul(1000).div_ceil(self.requests.max(1));
        format!("{}%", permille as f64 / 10.0)
    }
}

/// Input of `logs.requests`. It needs a workload or an app.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct GetRequestLog {
    /// Names or IDs of workloads, separated by commas.
    pub workload: Option<String>,
    /// The name of an app.
    pub app: Option<String>,
    /// The tenant that they must belong to.
    pub tenant: Option<String>,
    /// The earliest time: RFC 3339, or a duration before now such as `15m`.
    pub since: Option<String>,
    /// The latest time, written like `since`.
    pub until: Option<String>,
    /// Only this many of the most recent requests. The default and the limit is 10,000.
    pub tail: Option<u32>,
}

impl Check for GetRequestLog {}

/// The failed and slow requests that the ingress nodes have kept.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RequestLog {
    /// Oldest first.
    pub requests: Vec<LoggedRequest>,
    /// The ingress nodes whose requests are missing.
    pub missing: Vec<MissingUsage>,
}

/// A request that got a status of 500 or more, or whose response began after a second or more.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoggedRequest {
    /// When its response began, by the ingress node's clock.
    pub time: String,
    /// The host and path of its route.
    pub route: String,
    /// The name of the route's workload.
    pub workload: String,
    /// Its method.
    pub method: String,
    /// The start of its path, without the query.
    pub path: String,
    /// The status of its response, or 499 if the client left before that.
    pub status: u16,
    /// The time until its response began.
    pub duration_ms: u64,
    /// The name of the instance that responded, if one did.
    pub instance: Option<String>,
    /// Why the ingress responded itself, if it did.
    pub error: Option<String>,
}

pub(crate) fn methods() -> Vec<Method> {
    let of_tenant = |kind: &'static str| {
        move |input: &Value| {
            Resource::of_tenant(kind, "", input["tenant"].as_str().unwrap_or_default())
        }
    };
    vec![
        api::GET_TRAFFIC
            .read(usage::ACTION, traffic)
            .summary("Asks the ingress nodes for the rate, errors and latency of routes.")
            .on(of_tenant("usage")),
        // A path can say as much as a line of the instance's own log.
        api::GET_REQUEST_LOG
            .read("compute:instances:logs", request_log)
            .summary(
                "Asks the ingress nodes for the failed and slow requests of workloads or an app.",
            )
            .on(of_tenant("instance")),
    ]
}

fn traffic(
    cx: MethodContext,
    view: View,
    input: GetTraffic,
) -> BoxFuture<'static, Result<Traffic>> {
    Box::pin(async move {
        let instances = select(&view, &input)?;
        let backends = instances.map(|all| routing::backends_of(&view, &all)).transpose()?;
        let query = TrafficQuery { backends, with_kept: false };
        let (mut samples, missing) = ask(&cx.context, &view, query).await?;
        samples.retain(|sample| input.tenant.as_ref().is_none_or(|own| *own == sample.tenant));
        Ok(Traffic { routes: merge(&samples), missing })
    })
}

fn request_log(
    cx: MethodContext,
    view: View,
    input: GetRequestLog,
) -> BoxFuture<'static, Result<RequestLog>> {
    Box::pin(async move {
        let GetRequestLog { workload, app, tenant, since, until, tail } = input;
        let now_ms = cx.context.rt.wall_ms();
        let since_ms = since.map_or(Ok(0), |text| time::parse("since", &text, now_ms))?;
        let until_ms = until.map_or(Ok(u64::MAX), |text| time::parse("until", &text, now_ms))?;
        if since_ms > until_ms {
            return Err(Error::new(Code::InvalidInput, "since is later than until"));
        }
        let instances = select(&view, &GetTraffic { workload, app, tenant })?
            .ok_or_else(|| Error::new(Code::InvalidInput, "name a workload or an app"))?;

        let backends = Some(routing::backends_of(&view, &instances)?);
        let query = TrafficQuery { backends, with_kept: true };
        let (samples, missing) = ask(&cx.context, &view, query).await?;

        let names = BTreeMap::from_iter(instances.iter().map(|one| (one.id.as_str(), &one.name)));
        let name_of = |id: &String| names.get(id.as_str()).copied().unwrap_or(id).clone();
        let mut requests = Vec::new();
        for sample in &samples {
            let in_time =
                sample.kept.iter().filter(|one| (since_ms..=until_ms).contains(&one.at_ms));
            requests.extend(in_time.map(|kept| LoggedRequest {
                time: rfc3339(kept.at_ms),
                route: sample.route.clone(),
                workload: sample.workload.clone(),
                method: kept.method.clone(),
                path: kept.path.clone(),
                status: kept.status,
                duration_ms: kept.duration_ms,
                instance: kept.instance.as_ref().map(name_of),
                error: kept.error.clone(),
            }));
        }

        requests.sort_by(|a, b| a.time.cmp(&b.time));
        let most = tail.map_or(REQUESTS_MAX, |tail| REQUESTS_MAX.min(tail as usize));
        requests.drain(..requests.len().saturating_sub(most));
        Ok(RequestLog { requests, missing })
    })
}

/// The present and removed instances of what is named. `None` if nothing is.
fn select(view: &View, input: &GetTraffic) -> Result<Option<Vec<Known>>> {
    let selectors = match (&input.workload, &input.app) {
        (None, None) => return Ok(None),
        (None, Some(app)) => vec![Selector::App(app)],
        (Some(names), None) => names.split(',').map(Selector::Workload).collect(),
        (Some(_), Some(_)) => {
            return Err(Error::new(Code::InvalidInput, "name workloads or an app, but not both"));
        }
    };
    if selectors.len() > WORKLOADS_MAX {
        let detail =
            format!("{} workloads are named; the limit is {WORKLOADS_MAX}", selectors.len());
        return Err(Error::new(Code::TooLarge, detail));
    }

    let mut instances = Vec::new();
    for selector in selectors {
        instances.extend(known::find(view, selector, input.tenant.as_ref())?);
    }
    Ok(Some(instances))
}

/// The samples of all ingress nodes, and the nodes that did not respond.
async fn ask(
    cx: &Context,
    view: &View,
    query: TrafficQuery,
) -> Result<(Vec<RouteSample>, Vec<MissingUsage>)> {
    let has_routes = query.backends.as_ref().is_none_or(|backends| !backends.is_empty());
    let nodes = match cx.optional_service::<dyn Routing>() {
        Some(routing) if has_routes => routing.active_nodes(cx, view)?,
        _ => Vec::new(),
    };
    if nodes.len() > NODES_MAX {
        let detail =
            format!("this would ask {} ingress nodes; the limit is {NODES_MAX}", nodes.len());
        return Err(Error::new(Code::TooLarge, detail).hint("use the agents' metrics instead"));
    }

    let question = &Question::Traffic(query);
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(async move {
            (crate::nodes::ask_all::<RouteSample>(cx, &node.id, question).await, node.name)
        });
    }
    let mut responses = stream::iter(calls).buffered(ASKS_MAX);
    let mut samples = Vec::new();
    let mut missing = Vec::new();
    while let Some((response, node)) = responses.next().await {
        match response {
            Ok(own) => samples.extend(own),
            Err(error) => {
                let reason = format!("{}, so its ingress's requests are missing", error.detail);
                missing.push(MissingUsage { node, reason });
            }
        }
    }
    Ok((samples, missing))
}

/// Adds up the nodes' samples of each route.
fn merge(samples: &[RouteSample]) -> Vec<RouteTraffic> {
    let mut sums = BTreeMap::<_, Sum>::new();
    for sample in samples {
        let sum = sums.entry((&sample.route, &sample.tenant, &sample.workload)).or_default();
        sum.add(sample);
    }

    sums.retain(|_, sum| sum.requests > 0);
    let finish =
        |((route, tenant, workload), sum): ((&String, &String, &String), Sum)| RouteTraffic {
            route: route.clone(),
            workload: workload.clone(),
            tenant: tenant.clone(),
            requests: sum.requests,
            requests_per_second: (sum.per_second * 1000.0).round() / 1000.0,
            errors: sum.errors,
            median_ms: sum.quantile_ms(0.5),
            p95_ms: sum.quantile_ms(0.95),
        };
    sums.into_iter().map(finish).collect()
}

#[derive(Default)]
struct Sum {
    requests: u64,
    per_second: f64,
    errors: u64,
    latencies: [u64; LATENCY_BUCKETS.len() + 1],
}

impl Sum {
    fn add(&mut self, sample: &RouteSample) {
        for (sum, count) in self.latencies.iter_mut().zip(&sample.latencies) {
            *sum = sum.saturating_add(*count);
            self.requests = self.requests.saturating_add(*count);
            self.per_second += *count as f64 / sample.seconds.max(1.0);
        }
        self.errors = self.errors.saturating_add(sample.errors);
    }

    /// Interpolates within a bucket, as Prometheus does. The last bucket has no upper bound, and gives its lower one.
    fn quantile_ms(&self, share: f64) -> u64 {
        let mut rank = self.requests as f64 * share;
        let mut seconds = 0.0;
        for (count, bound) in self.latencies.iter().zip(LATENCY_BUCKETS) {
            let count = *count as f64;
            if rank <= count {
                seconds += (bound - seconds) * rank / count;
                break;
            }
            rank -= count;
            seconds = bound;
        }
        (seconds * 1000.0).round().max(1.0) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(route: &str, seconds: f64, errors: u64, bucket: usize, count: u64) -> RouteSample {
        let mut latencies = vec![0; LATENCY_BUCKETS.len() + 1];
        latencies[bucket] = count;
        RouteSample { route: route.into(), seconds, errors, latencies, ..RouteSample::default() }
    }

    #[test]
    fn the_samples_of_nodes_add_up_and_idle_routes_are_left_out() {
        let routes = merge(&[
            sample("a.test", 300.0, 0, 5, 9000),
            sample("idle.test", 300.0, 0, 0, 0),
            sample("a.test", 100.0, 1, LATENCY_BUCKETS.len(), 1000),
        ]);
        let expected = RouteTraffic {
            route: "a.test".into(),
            requests: 10_000,
            requests_per_second: 40.0,
            errors: 1,
            median_ms: 78,
            p95_ms: 10_000,
            ..RouteTraffic::default()
        };
        assert_eq!(expected.error_share(), "0.1%");
        assert_eq!(routes, [expected]);
    }
}
