//! Refuses labels whose routes could protect less than Traefik does.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Converted, GUARDS, address, is_guarded, rule, text};
use crate::{ports, service::Service};

/// The ends of the paths at which Traefik finds its static configuration.
const CONFIGURATION_PATHS: [&str; 4] =
    ["traefik.yml", "traefik.yaml", "traefik.toml", "/etc/traefik"];
/// The flags and variables that name a configuration file.
const FILE_SETTINGS: [&str; 3] = ["configfile", "providers.file", "providers_file"];

/// Call it once the services have their routes. `deployed` is [`crate::Options::open_addresses`].
pub(super) fn check(all: &[Converted], services: &[Service], deployed: &BTreeSet<String>) {
    let traefik = services.iter().find(|service| reads_files(service));
    for router in all {
        let labels = services[router.service].node.child("labels");
        let name = &router.name;

        // Beside a router with TLS, the middleware of one without is its redirect.
        let has_tls = all.iter().any(|other| other.service == router.service && !other.is_plain);
        if let Some(why) = &router.why
            && router.may_restrict
            && !(router.is_plain && has_tls)
        {
            labels.refuse(format!(
                "list the service's routes in `x-palisade.routes`, with the protection that they need, or `[]` \
                 for none. Traefik's router {name} may restrict access, and cannot be converted: {why}"
            ));
        }

        for route in &router.routes {
            let address = address(route);
            let is_deployed = deployed.contains(&format!("{address}*"));
            if let Some(traefik) = traefik
                && !is_deployed
                && !deployed.contains(&address)
            {
                traefik.node.refuse(
                    "has configuration files, which may protect the routes of the labels, and are not read; \
                     move their protections into labels or `x-palisade.routes`, and remove this service",
                );
            }

            let is_new = |above: &&Value| {
                !is_deployed || !(is_guarded(above) || deployed.contains(&super::address(above)))
            };
            if weaker_above(router, route, services).filter(is_new).is_some() {
                let path = text(route, "path");
                labels.refuse(format!(
                    "Traefik's router {name} also protects paths such as {address}-x, but a route covers only \
                     {path} and the paths below it; write PathPrefix(`{path}/`), and add each other path that \
                     needs the protection in the same way"
                ));
            }
        }
    }
}

/// Whether a service is Traefik, and has configuration besides its flags and variables.
fn reads_files(service: &Service) -> bool {
    let written = |key: &str| service.node.value[key].to_string().to_ascii_lowercase();
    let mounts = written("volumes") + &written("configs");
    let settings = written("command") + &written("environment");
    let is_configuration = |path: &str| {
        CONFIGURATION_PATHS.iter().any(|end| path.trim_end_matches('/').ends_with(end))
    };

    ports::program(service.image()) == "traefik"
        && (mounts.split(['"', ':']).any(is_configuration)
            || FILE_SETTINGS.iter().any(|setting| settings.contains(setting)))
}

/// The route that gets the paths which merely begin like a protected route's, if it lacks one of those protections.
fn weaker_above<'a>(
    router: &Converted,
    route: &Value,
    services: &'a [Service],
) -> Option<&'a Value> {
    let host = text(route, "host");
    let path = text(route, "path");
    // A prefix that ends with a slash covers whole segments in Traefik too.
    let matches = rule::parse(&router.rule).filter(|_| is_guarded(route) && !path.is_empty())?;
    if !matches.iter().any(|(own, prefix)| own.eq_ignore_ascii_case(host) && *prefix == path) {
        return None;
    }

    let prefix = |other: &Value| format!("{}/", text(other, "path").trim_end_matches('/'));
    let routes = services.iter().flat_map(|service| &service.routes);
    let above = routes
        .filter(|other| text(other, "host").eq_ignore_ascii_case(host))
        .filter(|other| path.starts_with(&prefix(other)))
        .max_by_key(|other| prefix(other).len())?;
    let lacks = |key: &&str| route.get(*key).is_some_and(|guard| *guard != above[*key]);
    (above.get("redirect").is_none() && GUARDS.iter().any(lacks)).then_some(above)
}
