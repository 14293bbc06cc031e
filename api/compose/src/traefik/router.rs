//! One router of Traefik, converted without regard to the others.

use serde_json::{Value, json};

use super::{
    Labels, Project, bare, below, is_guarded, list, middlewares::Middlewares, redirect::Effect,
    rule, slash,
};
use crate::{Secret, gaps::Gap, output::size, to_name};

pub(super) struct Router<'a> {
    pub name: &'a str,
    /// The position of its service.
    pub service: usize,
    pub project: &'a Project<'a>,
}

#[derive(Default)]
pub(super) struct Converted {
    pub name: String,
    pub service: usize,
    pub rule: String,
    pub priority: i64,
    /// It serves only HTTP without TLS.
    pub is_plain: bool,
    /// It has a middleware that restricts access, or that cannot be converted.
    pub may_restrict: bool,
    pub has_failed: bool,
    /// Why it has failed, unless it needs no route.
    pub why: Option<String>,
    /// Their `port` is still a number, or null for the default. A redirect has none.
    pub routes: Vec<Value>,
    /// The host and port that its `forwardauth` asks.
    pub auth: Option<(String, u16)>,
    pub secret: Option<Secret>,
    pub notes: Vec<(Gap, String)>,
}

impl Converted {
    pub fn fail(&mut self, why: String) {
        let name = &self.name;
        let note =
            format!("Traefik's router {name} gets no route: {why}; add one in `x-palisade.routes`");
        self.routes.clear();
        self.notes = vec![(Gap::NotHonoured, note)];
        self.has_failed = true;
        self.why = Some(why);
    }

    /// Whether its rule mentions a host.
    pub fn names(&self, host: &str) -> bool {
        self.rule.split(['`', '"']).any(|word| word.eq_ignore_ascii_case(host))
    }
}

impl<'a> Router<'a> {
    fn labels(&self) -> &'a Labels {
        &self.project.labels[self.service]
    }

    fn key(&self, key: &str) -> String {
        format!("routers.{}.{key}", self.name)
    }

    fn get(&self, key: &str) -> &'a str {
        self.labels().get(&self.key(key)).map_or("", String::as_str)
    }

    pub fn convert(&self) -> Converted {
        let (rule, entry_points) =
            (self.get("rule"), list(self.labels(), &self.key("entrypoints")));
        let priority = self.get("priority").parse().ok().filter(|priority| *priority != 0);
        let mut converted = Converted {
            name: self.name.to_owned(),
            service: self.service,
            rule: rule.to_owned(),
            priority: priority.unwrap_or(rule.len() as i64),
            is_plain: below(self.labels(), &self.key("tls")).all(|(_, value)| value == "false")
                && !entry_points.is_empty()
                && entry_points.iter().all(|one| matches!(*one, "web" | "http")),
            may_restrict: true,
            ..Converted::default()
        };
        if let Err(why) = self.fill(&mut converted, &entry_points) {
            converted.fail(why);
        }
        converted
    }

    fn fill(&self, converted: &mut Converted, entry_points: &[&str]) -> Result<(), String> {
        let is_used = |name: &str| {
            entry_points.is_empty() || entry_points.iter().any(|one| one.eq_ignore_ascii_case(name))
        };
        let options = self.project.tls_options.iter().filter(|(name, _)| is_used(name));
        let mut options = options.map(|(_, it)| it.as_str()).chain([self.get("tls.options")]);
        if let Some(name) = options.find(|it| !matches!(*it, "" | "default" | "default@file")) {
            return Err(format!("its TLS options {name} may require a client certificate"));
        }
        let inherited = self.project.entry_points.iter().filter(|(name, _)| is_used(name));
        let mut names = Vec::from_iter(inherited.flat_map(|(_, names)| names.split(',')));
        names.extend(list(self.labels(), &self.key("middlewares")));
        let middlewares = Middlewares::of(self.project, &names)?;
        converted.may_restrict = is_guarded(&middlewares.settings);
        // Without a redirect, this service blocks what the router matches.
        converted.may_restrict |= bare(self.get("service")) == "noop@internal"
            && middlewares.redirects.is_empty()
            && !(middlewares.needs_https && converted.is_plain);
        let matches = rule::parse(self.get("rule"));
        let matches = matches.ok_or("its rule must be Host, with or without PathPrefix")?;
        let is_public = |name: &&str| ["web", "http", "secure"].iter().any(|it| name.contains(it));
        if !entry_points.is_empty() && !entry_points.iter().any(is_public) {
            return Err("its entry point may not be public".to_owned());
        }
        // The ingress redirects to HTTPS by itself.
        if middlewares.needs_https && converted.is_plain {
            converted.has_failed = true;
            return Ok(());
        }
        for (host, path) in matches {
            let place = (&*host.to_ascii_lowercase(), path.trim_end_matches('/'));
            self.add(converted, &middlewares, place)?;
        }
        let Middlewares { auth, secret, notes, .. } = middlewares;
        (converted.auth, converted.secret) = (auth, secret);
        converted.notes.extend(notes);
        Ok(())
    }

    fn add(
        &self,
        converted: &mut Converted,
        middlewares: &Middlewares,
        (host, path): (&str, &str),
    ) -> Result<(), String> {
        // Each redirect can become a route too, and each route gets the secret.
        let copies = 1 + middlewares.redirects.len() + middlewares.slashes.len();
        self.project.output.add(copies * (size(&middlewares.settings) + middlewares.bytes))?;
        let mut route = middlewares.settings.clone();
        route["host"] = json!(host);
        if !path.is_empty() {
            route["path"] = json!(path);
        }
        if converted.is_plain {
            route["tls"] = json!(false);
        }
        for redirect in &middlewares.redirects {
            let mut moved = route.clone();
            match redirect.effect(host, path, converted.is_plain) {
                Effect::None => {}
                Effect::WithinSegment => {
                    return Err(
                        "its redirect cuts or joins the URL within a path segment".to_owned()
                    );
                }
                Effect::ToHttps if converted.may_restrict => {
                    return Err("it only redirects to HTTPS".to_owned());
                }
                Effect::ToHttps => return Ok(()),
                Effect::All(redirect) => {
                    moved["redirect"] = redirect;
                    converted.routes.push(moved);
                    return Ok(());
                }
                Effect::Below(path, redirect) => {
                    (moved["path"], moved["redirect"]) = (json!(path), redirect);
                    converted.routes.push(moved);
                }
            }
        }
        if middlewares.stripped.contains(path) {
            route["stripPath"] = json!(true);
        } else if let Some(prefix) = middlewares
            .stripped
            .iter()
            .find(|it| it.starts_with(path) || path.starts_with(it.as_str()))
        {
            let note = format!(
                "requests to {host}{path} keep their prefix {prefix}: a route can strip only its whole path"
            );
            converted.notes.push((Gap::NotHonoured, note));
        }
        if let Some(name) = self.foreign_service() {
            // It may be a proxy that asks for a password.
            converted.may_restrict = true;
            return Err(format!(
                "it leads to the service {name}, which this container's labels do not define"
            ));
        }
        self.set_backend(&mut route)?;
        if self.project.adds_slashes {
            add_slashes(converted, middlewares, &mut route, (host, path));
        }
        converted.routes.push(route);
        Ok(())
    }

    /// The service that it names, if that is another container's, in this project or outside it.
    fn foreign_service(&self) -> Option<String> {
        let (name, project) = (bare(self.get("service")), self.project);
        let defines =
            |labels: &Labels| below(labels, &format!("services.{name}.")).next().is_some();
        if name.is_empty() || name.contains('@') || defines(self.labels()) {
            return None;
        }
        // Without labels, Traefik names a service after the container and its project.
        let implies =
            |own: &&String| format!("{}-", to_name(&name)).starts_with(&format!("{own}-"));
        let implied = project.names.iter().filter(implies).max_by_key(|own| own.len());
        (implied != project.names.get(self.service) || project.labels.iter().any(defines))
            .then_some(name)
    }

    fn set_backend(&self, route: &mut Value) -> Result<(), String> {
        let name = bare(self.get("service"));
        if name.contains('@') {
            return Err(format!("it leads to Traefik's service {name}"));
        }
        let prefix =
            if name.is_empty() { "services.".to_owned() } else { format!("services.{name}.") };
        let all = || below(self.labels(), &prefix);
        let setting = |end: &str| all().find(|(key, _)| key.ends_with(end)).map(|(_, value)| value);
        match setting("server.scheme") {
            None | Some("http") => {}
            Some("https") => route["backendTls"] = json!(true),
            Some("h2c") => route["http2"] = json!(true),
            Some(_) => return Err("its scheme must be http, https or h2c".to_owned()),
        }
        let is_off = [setting("sticky"), setting("sticky.cookie")].contains(&Some("false"));
        if !is_off && all().any(|(key, _)| key.contains("loadbalancer.sticky")) {
            route["sticky"] = json!(true);
        }
        let number = |port: &str| {
            port.parse::<u16>().ok().filter(|port| *port > 0).ok_or("its port is not a number")
        };
        route["port"] = json!(setting("server.port").map(number).transpose()?);
        Ok(())
    }
}

fn add_slashes(
    converted: &mut Converted,
    middlewares: &Middlewares,
    route: &mut Value,
    (host, path): (&str, &str),
) {
    for slash in &middlewares.slashes {
        match slash.effect(path) {
            slash::Effect::None => {}
            slash::Effect::Own => route["addSlash"] = json!(true),
            // With `stripPath`, a route of its own would strip too much.
            slash::Effect::Below(longer) if route.get("stripPath").is_none() => {
                let mut below = route.clone();
                below["path"] = json!(longer);
                below["addSlash"] = json!(true);
                converted.routes.push(below);
            }
            slash::Effect::Below(_) | slash::Effect::Unknown => {
                let note = format!(
                    "paths below {host}{path} get no slash: a route can add one only to its own path"
                );
                converted.notes.push((Gap::NotHonoured, note));
            }
        }
    }
}
