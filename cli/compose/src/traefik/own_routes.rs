//! Refuses a route in `x-palisade.routes` that opens an address which the service's Traefik labels protect.

use serde_json::Value;

use super::{Converted, address, is_guarded};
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
