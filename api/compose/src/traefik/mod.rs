//! Traefik's labels, as routes of the ingress.
//!
//! Each router is converted alone first. Then routes are dropped that would serve what Traefik protects.

mod headers;
mod lost;
mod middlewares;
mod own_routes;
mod redirect;
mod router;
mod rule;
mod served;
mod slash;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::router::{Converted, Router};
use crate::{
    Options,
    gaps::Gap,
    output::Output,
    ports,
    service::{Context, Service},
};

pub(crate) const PREFIX: &str = "traefik.";
const ROUTES_MAX: usize = 100;
/// The settings of a route that restrict access.
const GUARDS: [&str; 3] = ["allow", "basicAuth", "forwardAuth"];
/// The middlewares that restrict access, except `forwardauth`, which an open sign-in service defines for others.
const GUARD_KINDS: [&str; 4] = ["basicauth", "digestauth", "ipallowlist", "ipwhitelist"];

/// Labels by their key in lower case, without `traefik.http.`.
type Labels = BTreeMap<String, String>;

/// What the routers of all services share.
struct Project<'a> {
    output: &'a Output,
    app: String,
    /// Of each service. A router can use a middleware that another service defines.
    labels: Vec<Labels>,
    /// The name of each service.
    names: Vec<String>,
    /// Entry points with their middlewares, from Traefik's own arguments and variables.
    entry_points: Vec<(String, String)>,
    /// Entry points with their TLS options.
    tls_options: Vec<(String, String)>,
    /// Whether routes can have `addSlash`.
    adds_slashes: bool,
}

impl Project<'_> {
    /// Whether a router, a chain or an entry point names a middleware.
    fn uses(&self, middleware: &str) -> bool {
        let is_in = |names: &str| names.split(',').any(|name| bare(name) == middleware);
        let mut labels = self.labels.iter().flatten();
        labels.any(|(key, names)| key.contains(".middlewares") && is_in(names))
            || self.entry_points.iter().any(|(_, names)| is_in(names))
    }
}

pub(crate) fn add_routes(
    context: &Context,
    options: &Options,
    services: &mut [Service],
) -> Result<(), String> {
    let is_traefik = |service: &&Service| ports::program(service.image()) == "traefik";
    let setting = |key: &str| {
        Vec::from_iter(services.iter().filter(is_traefik).flat_map(|it| entry_points(it, key)))
    };
    let project = Project {
        output: &context.output,
        app: context.app_name(),
        labels: services.iter().map(labels).collect(),
        names: services.iter().map(|service| service.name.clone()).collect(),
        entry_points: setting(".http.middlewares"),
        tls_options: setting(".http.tls.options"),
        adds_slashes: !options.for_unkept_project,
    };
    let mut all = Vec::new();
    for (at, service) in services.iter().enumerate() {
        all.extend(routers(&project, at, service, options)?);
    }
    for at in 0..all.len() {
        match auth_route(&all[at], &all, services) {
            Ok(None) => {}
            Ok(Some(found)) => {
                context.output.add(found.len() * all[at].routes.len())?;
                all[at].routes.iter_mut().for_each(|it| it["forwardAuth"]["route"] = json!(found));
            }
            Err(why) => all[at].fail(why),
        }
    }
    // A router that loses its routes here may itself have protected another host.
    while let Some((at, host)) = (0..all.len()).find_map(|at| Some((at, exposed(&all[at], &all)?)))
    {
        all[at].fail(format!("another router may restrict access to a part of {host}"));
    }
    for (at, service) in services.iter_mut().enumerate() {
        add_to(service, at, &all);
        check_unused_guards(&project, at, service);
    }
    served::check(&options.served, &all, services);
    if let Some(deployed) = &options.open_addresses {
        lost::check(&all, services, deployed);
    }
    // Beside a router with TLS, one without is its redirect, which the ingress sends by itself.
    let has_tls = |at| all.iter().any(|it| it.service == at && !it.is_plain && !it.has_failed);
    let is_lost = |it: &Converted| it.why.is_some() && !(it.is_plain && has_tls(it.service));
    let is_replaced =
        all.iter().any(|router| !router.routes.is_empty()) && !all.iter().any(is_lost);
    for service in services.iter().filter(|service| is_replaced && is_traefik(service)) {
        service.node.warn(match project.entry_points.is_empty() && project.tls_options.is_empty() {
            true => {
                "is not needed, because the ingress serves the routes of its labels; remove it to free \
                 ports 80 and 443"
            }
            false => {
                "is not needed once the settings of its entry points are in each router's labels; \
                 add them there, and then remove it to free ports 80 and 443"
            }
        });
    }
    Ok(())
}

fn routers(
    project: &Project,
    at: usize,
    service: &Service,
    options: &Options,
) -> Result<Vec<Converted>, String> {
    let (labels, node) = (&project.labels[at], service.node.child("labels"));
    let names = below(labels, "routers.").filter_map(|(key, _)| key.strip_suffix(".rule"));
    let mut all = Vec::new();
    for name in names.take(ROUTES_MAX + 1) {
        let router = Router { name, service: at, project }.convert();
        project.output.add(router.notes.iter().map(|(_, note)| note.len()).sum())?;
        all.push(router);
    }
    // The routes of `x-palisade` are the way to correct these.
    let has_own = service.node.child(crate::extension::KEY).has("routes");
    let is_disabled = labels
        .get("traefik.enable")
        .is_some_and(|value| ["false", "f", "0"].contains(&&*value.to_ascii_lowercase()));
    if !is_disabled {
        own_routes::check(service, &all);
        if let Some(allowed) = &options.open_addresses {
            own_routes::check_unconverted(service, &all, allowed);
        }
    }

    if has_own || is_disabled {
        for router in &mut all {
            (router.routes, router.notes, router.has_failed) = (vec![], vec![], true);
            router.why = None;
        }
    } else if all.len() > ROUTES_MAX {
        node.refuse(format!("has more than {ROUTES_MAX} routers of Traefik; remove some"));
    } else if labels.keys().any(|key| key.starts_with(PREFIX) && key.ends_with(".rule")) {
        node.cannot_honour(
            "only Traefik's HTTP routers become routes; add others in `x-palisade.routes`",
        );
    }
    let is_open = !service.routes.is_empty() && !service.routes.iter().any(is_guarded);
    if is_open && all.iter().any(|router| router.may_restrict && !router.is_plain) {
        node.warn(
            "Traefik's middlewares do not protect `x-palisade.routes`, which are open to all",
        );
    }
    Ok(all)
}

/// Coolify applies a service's middlewares by itself, so files that were written for it name them in no router.
/// A service with a router is open under Traefik too, and may define the middleware for another project.
fn check_unused_guards(project: &Project, at: usize, service: &Service) {
    if service.routes.is_empty() || service.routes.iter().any(is_guarded) {
        return;
    }

    let labels = service.node.child("labels");
    let has_router = project.labels[at].keys().any(|key| key.starts_with("routers."));
    for (key, _) in below(&project.labels[at], "middlewares.") {
        let Some((name, option)) = key.split_once('.') else { continue };
        if GUARD_KINDS.iter().any(|kind| option.starts_with(*kind)) && !project.uses(name) {
            let message = format!(
                "no router uses the middleware {name}, so this service's routes are open to all; \
                 set `basicAuth` or `allow` in `x-palisade.routes`, or remove the label"
            );
            if has_router {
                labels.warn(message);
            } else {
                labels.refuse(message);
            }
        }
    }
}

fn text<'a>(route: &'a Value, key: &str) -> &'a str {
    route[key].as_str().unwrap_or_default()
}

fn address(route: &Value) -> String {
    format!("{}{}", text(route, "host"), text(route, "path"))
}

fn is_guarded(route: &Value) -> bool {
    GUARDS.iter().any(|key| route.get(key).is_some())
}

/// The route that leads to the service and port of a router's `forwardauth`, if it has one.
fn auth_route(
    router: &Converted,
    all: &[Converted],
    services: &[Service],
) -> Result<Option<String>, String> {
    let Some((name, port)) = router.auth.as_ref().filter(|_| !router.has_failed) else {
        return Ok(None);
    };
    let is_named = |it: &Service| it.key == name || it.node.value["container_name"] == **name;
    let at = services.iter().position(is_named);
    let at =
        at.ok_or(format!("its forwardauth asks {name}, which is no service of this project"))?;
    let routes = || all.iter().filter(|it| it.service == at).flat_map(|it| &it.routes);
    let leads_there = |route: &Value| {
        let is_default = route.get("port").is_some_and(Value::is_null);
        route["port"] == *port || is_default && services[at].ports.lowest() == Some(*port)
    };
    let mut converted = routes().map(address);
    let converted =
        converted.find(|one| routes().filter(|it| address(it) == *one).all(leads_there));
    let is_own = |it: &&Value| it["port"] == format!("tcp-{port}") && it["host"].is_string();
    let own = || services[at].routes.iter().find(is_own).map(address);
    converted.or_else(own).map(Some).ok_or(format!(
        "its forwardauth needs {name} to have a router with `loadbalancer.server.port={port}`"
    ))
}

/// A host on which this router's routes could serve what a router without routes protects.
fn exposed(router: &Converted, all: &[Converted]) -> Option<String> {
    let lost = all.iter().filter(|other| other.has_failed && other.may_restrict);
    let lost = Vec::from_iter(lost.filter(|other| router.is_plain || !other.is_plain));
    let covers = |other: &Converted, host: &str| {
        other.names(host)
            // The ingress cannot tell which hosts such a rule matches.
            || other.service == router.service && rule_is_open_ended(&other.rule.to_ascii_lowercase())
    };
    let mut hosts = router.routes.iter().map(|route| text(route, "host"));
    hosts.find(|host| lost.iter().any(|other| covers(other, host))).map(str::to_owned)
}

/// Whether a rule in lower case may match a host that it does not name.
fn rule_is_open_ended(rule: &str) -> bool {
    let mut depth = 0;
    let alternatives = rule.split(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == '|' && depth == 0
    });
    ["hostregexp", "!host", "`*"].iter().any(|part| rule.contains(part))
        || alternatives.filter(|one| !one.is_empty()).any(|one| !one.contains("host("))
}

/// Whether Traefik gives a route's requests to a protected router with a shorter path, because that has priority.
fn is_outranked(router: &Converted, route: &Value, all: &[Converted]) -> bool {
    let own = address(route);
    let higher = all.iter().filter(|it| it.may_restrict && it.priority >= router.priority);
    higher.filter(|it| it.is_plain == router.is_plain).flat_map(|it| &it.routes).any(|other| {
        own.starts_with(&(address(other) + "/"))
            && GUARDS.iter().any(|key| other[key] != route[key])
    })
}

fn add_to(service: &mut Service, at: usize, all: &[Converted]) {
    let (node, mut routes) = (service.node.child("labels"), BTreeMap::new());
    let mut own = Vec::from_iter(all.iter().filter(|router| router.service == at));
    // Of those with the same host and path, the last one wins.
    own.sort_by_key(|router| (!router.is_plain, router.may_restrict, router.priority));
    let has_tls = own.iter().any(|router| !router.is_plain && !router.has_failed);
    for router in own {
        // Beside a router with TLS, one without is its redirect, which the ingress sends by itself.
        let is_replaced = router.has_failed && router.is_plain && has_tls;
        for (gap, note) in &router.notes {
            node.add(if is_replaced { Gap::Harmless } else { *gap }, note);
        }
        for route in &router.routes {
            let address = address(route);
            if is_outranked(router, route, all) {
                node.warn(format!(
                    "{address} gets no route: a protected router has priority there"
                ));
                continue;
            }
            service.secrets.extend(router.secret.clone());
            routes.insert(address, route.clone());
        }
    }
    for mut route in routes.into_values() {
        if let Some(port) = route.get_mut("port") {
            *port = service.reach(port.as_u64().and_then(|it| it.try_into().ok())).into();
        }
        service.routes.push(route);
    }
}

fn labels(service: &Service) -> Labels {
    let label = |(key, value): &(String, String)| {
        let key = key.to_ascii_lowercase();
        (key.strip_prefix("traefik.http.").unwrap_or(&key).to_owned(), value.trim().to_owned())
    };
    service.traefik.iter().map(label).collect()
}

/// The entry points that have a setting, with its value.
fn entry_points(traefik: &Service, wanted: &str) -> Vec<(String, String)> {
    let task = &traefik.spec["task"];
    let words = ["command", "args"].into_iter().filter_map(|key| task[key].as_array()).flatten();
    let words = words.filter_map(Value::as_str).flat_map(|word| word.splitn(2, '='));
    let words = Vec::from_iter(words);
    let flags = words.windows(2).map(|pair| (pair[0].to_owned(), pair[1]));
    let variables = task["env"].as_object().into_iter().flatten().filter_map(|(name, value)| {
        Some((name.strip_prefix("TRAEFIK_")?.replace('_', "."), value.as_str()?))
    });
    let setting = |(key, value): (String, &str)| {
        let key = key.trim_start_matches('-').to_ascii_lowercase();
        let (name, _) = key.strip_prefix("entrypoints.")?.split_once(wanted)?;
        Some((name.to_owned(), crate::marks::plain(value)))
    };
    flags.chain(variables).filter_map(setting).collect()
}

/// The labels whose keys start with `prefix`, without it.
fn below<'a>(
    labels: &'a Labels,
    prefix: &str,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let prefix = prefix.to_owned();
    let from = labels.range(prefix.clone()..);
    from.map_while(move |(key, value)| Some((key.strip_prefix(&prefix)?, value.as_str())))
}

/// The items of a label with commas, and of those with an index, such as `users[0]`.
fn list<'a>(labels: &'a Labels, key: &str) -> Vec<&'a str> {
    let own = below(labels, key).filter(|(rest, _)| rest.is_empty() || rest.starts_with('['));
    own.flat_map(|(_, value)| value.split(',')).map(str::trim).filter(|it| !it.is_empty()).collect()
}

fn is_true(value: &str) -> bool {
    ["true", "t", "1"].iter().any(|word| word.eq_ignore_ascii_case(value))
}

/// A name without its provider, as in `auth@docker`.
fn bare(name: &str) -> String {
    name.trim().trim_end_matches("@docker").trim_end_matches("@swarm").to_ascii_lowercase()
}
