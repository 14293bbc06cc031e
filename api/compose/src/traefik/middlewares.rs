//! The middlewares of a router, as settings of its routes. One that may restrict access is converted whole, or fails.

use std::collections::BTreeSet;

use palisade_node_config::ingress::Passwords;
use serde_json::{Value, json};

use super::{
    Labels, Project, bare, below, headers, is_true, list, redirect::Redirect, slash::Slash,
};
use crate::{Secret, gaps::Gap, to_name};

/// With those of its chains. This also ends a chain that contains itself.
const MIDDLEWARES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Middlewares {
    /// Fields of a route.
    pub settings: Value,
    pub stripped: BTreeSet<String>,
    pub needs_https: bool,
    pub redirects: Vec<Redirect>,
    pub slashes: Vec<Slash>,
    /// The host and port that `forwardauth` asks.
    pub auth: Option<(String, u16)>,
    pub secret: Option<Secret>,
    pub notes: Vec<(Gap, String)>,
    /// Of the labels that define them.
    pub bytes: usize,
}

fn owned<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Labels {
    labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Fails on any option that is not `known`, because it could change who gets access.
fn only(options: &Labels, known: &str) -> Result<(), String> {
    let is_known = |key: &str| known.split(' ').any(|one| key.split('[').next() == Some(one));
    match options.iter().find(|(key, value)| !is_known(key) && *value != "false") {
        Some((key, _)) => Err(format!("the ingress has nothing like its `{key}`")),
        None => Ok(()),
    }
}

impl Middlewares {
    pub fn of(project: &Project, names: &[&str]) -> Result<Self, String> {
        let mut all = Self { settings: json!({}), ..Self::default() };
        let mut left = Vec::from_iter(names.iter().rev().map(|name| bare(name)));
        for _ in 0..=MIDDLEWARES_MAX {
            if left.len() > MIDDLEWARES_MAX {
                break;
            }
            let Some(name) = left.pop() else { return Ok(all) };
            let chained = all
                .add(project, &name)
                .map_err(|why| format!("its middleware {name} may restrict access, and {why}"))?;
            left.extend(chained.into_iter().rev());
        }
        Err(format!("it has more than {MIDDLEWARES_MAX} middlewares"))
    }

    /// Returns the middlewares of a chain.
    fn add(&mut self, project: &Project, name: &str) -> Result<Vec<String>, String> {
        let prefix = format!("middlewares.{name}.");
        let each = || project.labels.iter().flat_map(|labels| below(labels, &prefix));
        let labels = owned(each());
        if labels.is_empty() {
            return Err("no label of this project defines it".to_owned());
        }
        let bytes = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        project.output.add(bytes)?;
        self.bytes += bytes;

        let is_ambiguous = each().any(|(key, value)| labels[key] != value);
        let mut chained = vec![];
        for kind in BTreeSet::from_iter(labels.keys().filter_map(|key| key.split('.').next())) {
            let options = owned(below(&labels, &format!("{kind}.")));
            match kind {
                "redirectscheme" => self.needs_https = true,
                "stripprefix" => {
                    let prefixes = list(&options, "prefixes").into_iter();
                    self.stripped.extend(prefixes.map(|one| one.trim_end_matches('/').to_owned()));
                }
                "compress" if labels.get(kind).is_some_and(|value| !is_true(value)) => {}
                "compress" => {
                    self.settings["compress"] = json!(true);
                    self.ignore(name, Gap::Harmless, options.keys().map(String::as_str).collect());
                }
                "headers" => {
                    let ignored = headers::convert(&options, &mut self.settings);
                    let gap = headers::gap(&ignored);
                    self.ignore(name, gap, ignored);
                }
                "buffering" | "retry" => {
                    self.notes.push((
                        Gap::Harmless,
                        format!("Traefik's middleware {name} has no effect"),
                    ));
                }
                _ if is_ambiguous => return Err("two services define it differently".to_owned()),
                "chain" => {
                    only(&options, "middlewares")?;
                    chained.extend(list(&options, "middlewares").into_iter().map(bare));
                }
                "redirectregex" => self.redirect(&options)?,
                "ipallowlist" | "ipwhitelist" => {
                    only(&options, "sourcerange rejectstatuscode")?;
                    self.guard("allow", json!(list(&options, "sourcerange")))?;
                }
                "basicauth" => {
                    self.basic_auth(&format!("{}--traefik-{name}", project.app), &options)?
                }
                "forwardauth" => self.forward_auth(&options)?,
                _ => return Err(format!("the ingress cannot run `{kind}`")),
            }
        }
        Ok(chained)
    }

    fn redirect(&mut self, options: &Labels) -> Result<(), String> {
        if let Some(redirect) = Redirect::parse(options) {
            self.redirects.push(redirect);
        } else {
            let why = "its regex is not a fixed prefix and `(.*)`, and does more than add a slash";
            self.slashes.push(Slash::parse(options).ok_or(why)?);
        }
        Ok(())
    }

    fn ignore(&mut self, name: &str, gap: Gap, options: Vec<&str>) {
        if !options.is_empty() {
            let options = options.join(", ");
            self.notes.push((
                gap,
                format!("in Traefik's middleware {name}, these have no effect: {options}"),
            ));
        }
    }

    fn guard(&mut self, key: &str, value: Value) -> Result<(), String> {
        if self.settings.get(key).is_some_and(|earlier| *earlier != value) {
            return Err(format!("a route can have only one `{key}`"));
        } else if value == json!([]) {
            return Err("it lists no address".to_owned());
        }
        self.settings[key] = value;
        Ok(())
    }

    fn basic_auth(&mut self, secret: &str, options: &Labels) -> Result<(), String> {
        if options.contains_key("usersfile") {
            let why = "its `usersfile` is in Traefik's container; store that file with `palisade secret \
                       set`, for the route's `basicAuth`";
            return Err(why.to_owned());
        }
        only(options, "users realm removeheader")?;
        let value = list(options, "users").join("\n").into_bytes();
        let problem = Passwords::parse(&value).1;
        if let Some(problem) = problem.or(value.is_empty().then(|| "there are none".to_owned())) {
            let problem = problem.replacen("line", "entry", 1);
            return Err(format!(
                "of its users, {problem} (in a Compose file, write each `$` as `$$`)"
            ));
        }
        let name = to_name(secret);
        if name.len() != secret.len() {
            return Err(format!("{secret} is no valid name for its secret, so rename it"));
        }
        let mut auth = json!({"secret": name});
        if options.get("removeheader").is_some_and(|value| is_true(value)) {
            auth["stripHeader"] = json!(true);
        }
        self.secret = Some(Secret { name, value });
        self.guard("basicAuth", auth)
    }

    fn forward_auth(&mut self, options: &Labels) -> Result<(), String> {
        only(
            options,
            "address authresponseheaders trustforwardheader addauthcookiestoresponse \
             maxresponsebodysize preservelocationheader tls.insecureskipverify",
        )?;
        if !self.stripped.is_empty() {
            return Err("it comes after `stripprefix`, so it would check another path".to_owned());
        }
        let invalid = "its address is not a URL such as http://authelia:9091/verify";
        let (scheme, rest) =
            options.get("address").and_then(|it| it.split_once("://")).ok_or(invalid)?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let usual = if scheme == "https" { "443" } else { "80" };
        let (host, port) = authority.split_once(':').unwrap_or((authority, usual));
        self.auth = Some((host.to_owned(), port.parse().map_err(|_| invalid)?));
        let path = format!("/{}", path.strip_prefix('/').unwrap_or(path));
        // `route` is replaced once all routes are known.
        let mut auth = json!({"route": authority, "path": path});
        let copied = list(options, "authresponseheaders");
        if !copied.is_empty() {
            auth["copyHeaders"] = json!(copied);
        }
        self.guard("forwardAuth", auth)
    }
}
