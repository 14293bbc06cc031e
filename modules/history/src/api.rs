//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{Verb, endpoint::Endpoint};

pub use crate::{
    timeline::GetTimeline,
    timeline::response::{Entry, Kind, Level, Timeline},
    traffic::{GetRequestLog, GetTraffic, LoggedRequest, RequestLog, RouteTraffic, Traffic},
    usage::now::{GetUsage, InstanceUsage, NodeUsage, Usage},
    usage::{
        GetUsageHistory, InstanceHistory, MissingUsage, NodeHistory, UsageHistory, UsagePoint,
    },
};

/// `timeline.get`.
pub static GET_TIMELINE: Endpoint<GetTimeline, Timeline> =
    Endpoint::new("timeline.get", Verb::Get, "/timeline");

/// `usage.get`.
pub static GET_USAGE: Endpoint<GetUsage, Usage> = Endpoint::new("usage.get", Verb::Get, "/usage");

/// `usage.history`.
pub static GET_USAGE_HISTORY: Endpoint<GetUsageHistory, UsageHistory> =
    Endpoint::new("usage.history", Verb::Get, "/usage/history");

/// `usage.routes`.
pub static GET_TRAFFIC: Endpoint<GetTraffic, Traffic> =
    Endpoint::new("usage.routes", Verb::Get, "/usage/routes");

/// `logs.requests`.
pub static GET_REQUEST_LOG: Endpoint<GetRequestLog, RequestLog> =
    Endpoint::new("logs.requests", Verb::Get, "/logs/requests");
