//! Refuses a project that would lose a route which its app has now, because a router cannot be converted.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Converted, rule, text};
use crate::{service::Service, to_name};

/// `served` is [`crate::Options::served`].
pub(super) fn check(served: &BTreeMap<String, String>, all: &[Converted], services: &[Service]) {
    for (url, owner) in served {
        let Some((scheme, rest)) = url.split_once("://") else { continue };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, path) =
            (authority.split(':').next().unwrap_or_default(), path.trim_end_matches('/'));
        let keeps = |route: &Value| {
            text(route, "host").eq_ignore_ascii_case(host)
                && text(route, "path").trim_end_matches('/') == path
                && (scheme == "http" || route["tls"] != false)
        };
        if services.iter().flat_map(|service| &service.routes).any(keeps) {
            continue;
        }
        for router in all {
            let Some(why) = &router.why else { continue };
            let service = &services[router.service];
            let is_owner = to_name(service.key) == to_name(owner);
            let is_meant = match rule::parse(&router.rule) {
                Some(matches) => matches.iter().any(|one| {
                    one.0.eq_ignore_ascii_case(host) && one.1.trim_end_matches('/') == path
                }),
                None => is_owner || router.names(host),
            };
            if is_meant || is_owner && service.routes.is_empty() {
                service.node.child("labels").refuse(format!(
                    "{url} would lose its route; list the service's routes in `x-palisade.routes`, with \
                     the protection that they need, or `[]` for none. Traefik's router {} cannot be \
                     converted: {why}",
                    router.name
                ));
            }
        }
    }
}
