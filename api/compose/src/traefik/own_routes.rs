//! Refuses a route in `x-palisade.routes` that opens an address which the service's Traefik labels protect.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Converted, address, is_guarded, rule, text};
use crate::service::Service;

/// Call it before the routes of the service's `routers` are added to its own.
pub(super) fn check(service: &Service, routers: &[Converted]) {
    let converted = routers.iter().flat_map(|router| &router.routes);
    let open_in_traefik = Vec::from_iter(converted.filter(|route| is_open(route)).map(address));

    for router in routers {
        for route in router.routes.iter().filter(|route| is_guarded(route)) {
            let address = address(route);
            if !open_in_traefik.contains(&address) && serving(service, route).is_some_and(is_open) {
                service.node.child("labels").refuse(format!(
                    "Traefik's router {} protects {address}, but `x-palisade.routes` opens it to all; \
                     set `basicAuth`, `allow` or `forwardAuth` there, or remove the router's labels",
                    router.name
                ));
            }
        }
    }
}

/// As [`check`], for routers whose middlewares are unknown. Only the user can say that those protect nothing.
pub(super) fn check_unconverted(
    service: &Service,
    routers: &[Converted],
    allowed: &BTreeSet<String>,
) {
    let has_tls = routers.iter().any(|router| !router.is_plain);
    // Beside a router with TLS, the middleware of one without is its redirect.
    let may_protect = |router: &&Converted| {
        router.has_failed && router.may_restrict && !(router.is_plain && has_tls)
    };

    for router in routers.iter().filter(may_protect) {
        for route in service.routes.iter().filter(|route| is_open(route)) {
            let overlaps = match rule::parse(&router.rule) {
                Some(matches) => matches.iter().any(|matched| {
                    let protected = json!({ "host": matched.0, "path": matched.1 });
                    serving(service, &protected) == Some(route)
                        || prefix(route).starts_with(&prefix(&protected))
                }),
                None => router.names(text(route, "host")),
            };
            if overlaps && !allowed.contains(&address(route)) {
                service.node.child("labels").refuse(format!(
                    "a middleware of Traefik's router {} may protect {}, but `x-palisade.routes` opens it to all; \
                     set `basicAuth`, `allow` or `forwardAuth` there, or pass --allow open-route",
                    router.name,
                    address(route)
                ));
            }
        }
    }
}

fn is_open(route: &Value) -> bool {
    !is_guarded(route) && route.get("redirect").is_none()
}

/// The service's own route that gets the requests for the address of `wanted`.
fn serving<'a>(service: &'a Service, wanted: &Value) -> Option<&'a Value> {
    let wanted = prefix(wanted);
    let matching = service.routes.iter().filter(|route| wanted.starts_with(&prefix(route)));
    matching.max_by_key(|route| prefix(route).len())
}

/// Ends with a slash, so that only whole segments match.
fn prefix(route: &Value) -> String {
    format!("{}/", address(route).to_ascii_lowercase().trim_end_matches('/'))
}
