//! Lets a service's name stand for its workload or its instance, in any command that is run inside its project.
//!
//! The command line is rewritten before the command runs. A name is replaced only if it would otherwise mean nothing.

use std::{ffi::OsString, time::Duration};

use clap::{ArgMatches, Command};
use palisade_client::{BASE, Call, Client, segment};

use crate::{
    Global, Session,
    commands::app::{
        responses::{AppRecord, Identity, parse},
        target::{AppFlags, Target},
    },
    output::{Exit, Failure, Outcome},
    session::Whose,
};

/// Short, because the command itself tries again.
const BUDGET: Duration = Duration::from_secs(5);

/// The ids of the arguments that name a resource, each with the resource's kind. A declared command's begin with a slash.
const ARGUMENTS: [(&str, &str); 7] = [
    ("workload", "workload"),
    ("workloads", "workload"),
    ("/workload", "workload"),
    ("instance", "instance"),
    ("instances", "instance"),
    ("/instance", "instance"),
    ("/service", "service"),
];

/// A bare name on the command line.
struct Name<'a> {
    /// The id of its argument.
    id: &'a str,
    kind: &'a str,
    given: &'a str,
}

/// The names of the subcommands, and the arguments of the last one.
fn leaf(mut line: &ArgMatches) -> (Vec<&str>, &ArgMatches) {
    let mut path = Vec::new();
    while let Some((name, rest)) = line.subcommand() {
        path.push(name);
        line = rest;
    }
    (path, line)
}

/// Empty if the command has no such argument.
fn values<'a>(line: &'a ArgMatches, id: &str) -> Vec<&'a str> {
    let (_, arguments) = leaf(line);
    match arguments.try_get_raw(id) {
        Ok(Some(values)) => values.filter_map(|value| value.to_str()).collect(),
        _ => Vec::new(),
    }
}

fn names(line: &ArgMatches) -> Vec<Name<'_>> {
    let (subcommands, _) = leaf(line);
    let arguments = match subcommands[..] {
        // A script that removes a workload "if it exists" must never reach a service. A tenant's `--workloads` is a count.
        [.., "rm"] | ["approval" | "tenant", ..] => return Vec::new(),
        ["history", kind @ ("workload" | "instance")] => vec![("name", kind)],
        _ => ARGUMENTS.to_vec(),
    };
    // The present says nothing about what a name has meant at another time.
    if !values(line, "at").is_empty() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (id, kind) in arguments {
        found.extend(values(line, id).into_iter().map(|given| Name { id, kind, given }));
    }
    found.retain(|name| !name.given.contains(['/', '@']) && !crate::qualified::is_id(name.given));
    found
}

impl Name<'_> {
    /// The full names that it can mean in an app.
    fn candidates(&self, app: &AppRecord) -> Vec<String> {
        let mut found = Vec::new();
        for member in app.workloads() {
            // Empty for the service itself, and `-2` for one of its instances.
            let Some(suffix) = self.given.strip_prefix(member.service.as_str()) else {
                continue;
            };
            let full = format!("{}{suffix}", member.name);
            if self.kind == "instance" {
                let instances = app.instances_of(member).map(|instance| instance.name.clone());
                found.extend(instances.filter(|name| suffix.is_empty() || *name == full));
            } else if suffix.is_empty() {
                found.push(full);
            }
        }
        found
    }

    /// Replaces it in `args`. The same word can also be a subcommand or another flag's value, so the parser decides.
    fn replace(&self, root: &mut Command, args: &mut [OsString], full: &str) {
        let mut count = |args: &[OsString]| match root.try_get_matches_from_mut(args) {
            Ok(line) => values(&line, self.id).into_iter().filter(|value| *value == full).count(),
            Err(_) => 0,
        };
        let before = count(args);

        let original = args.to_vec();
        for (at, word) in original.into_iter().enumerate() {
            let Some(flag) = word.to_str().and_then(|word| word.strip_suffix(self.given)) else {
                continue;
            };
            args[at] = format!("{flag}{full}").into();
            if count(args) > before {
                return;
            }
            args[at] = word;
        }
    }
}

struct Lookup<'a> {
    client: &'a Client,
    /// The scope in which the command looks for its names.
    whose: &'a Whose,
    app: &'a AppRecord,
    /// The command reads the change history, which can know a name for longer than a timeline does.
    reads_history: bool,
}

impl Lookup<'_> {
    /// The full name, if the cluster confirms that the short one means nothing else, and that the full one leads to this app.
    async fn resolve(&self, name: &Name<'_>) -> Outcome<Option<String>> {
        let (kind, given, candidates) = (name.kind, name.given, name.candidates(self.app));
        let Some(full) = candidates.first() else { return Ok(None) };
        let path = |name: &str| format!("{BASE}/{kind}s/{}", segment(name));

        let mut meanings = vec![Call::get(path(given))];
        if self.reads_history {
            meanings.push(Call::get(format!("{}/history", path(given))));
        } else if kind != "service" {
            meanings.push(
                Call::get(format!("{BASE}/timeline"))
                    .query("name", given)
                    .query("kind", kind)
                    .query("since", "30d"),
            );
        }
        for call in meanings {
            let response = self.client.call(self.whose.say(call)).await;
            if !response.is_err_and(|error| error.is("NOT_FOUND")) {
                return Ok(None);
            }
        }

        if candidates.len() > 1 {
            let detail = format!("{given} has {} instances", candidates.len());
            return Err(Failure::new(Exit::NotFound, detail)
                .hint(format!("name one, such as {full}; `palisade ps` lists them")));
        }

        let Ok(found) = self.client.call(self.whose.say(Call::get(path(full)))).await else {
            return Ok(None);
        };
        let is_of_app = parse::<Identity>(&found.body)?.tenant == self.app.tenant;
        Ok(is_of_app.then(|| full.clone()))
    }
}

/// The app of this directory, and a client. The command needs neither, and reports by itself what is wrong with its cluster.
fn project(global: &Global, whose: &Whose) -> Option<(Target, Client)> {
    let app = std::env::var("PALISADE_APP").ok();
    let target = AppFlags { app, whose: whose.clone(), ..AppFlags::default() }.find(&[]).ok()??;
    let budget = global.timeout.map_or(BUDGET, |timeout| timeout.min(BUDGET));
    Some((target, Session::new(global.clone()).client_within(budget).ok()?))
}

/// The arguments to parse instead of `args`, if `line` names services of this directory's app. `root` builds the command tree.
///
/// # Errors
/// A service has several instances where the command takes one, or the runtime cannot start.
pub fn expand_service_names(
    global: &Global,
    root: &dyn Fn() -> Command,
    line: &ArgMatches,
    args: &[OsString],
) -> Outcome<Option<Vec<OsString>>> {
    let names = names(line);
    if names.is_empty() || crate::tenant::is_qualified() {
        return Ok(None);
    }
    let whose = Whose { tenant: crate::tenant::flag().map(str::to_owned) };
    let reads_history = line.subcommand_name() == Some("history");

    let mut expanded = args.to_vec();
    Session::new(global.clone()).run(async {
        let Some((target, client)) = project(global, &whose) else { return Ok(()) };
        let Ok(app) = target.read(&client).await else { return Ok(()) };
        let lookup = Lookup { client: &client, whose: &whose, app: &app, reads_history };
        for name in &names {
            if let Some(full) = lookup.resolve(name).await? {
                name.replace(&mut root(), &mut expanded, &full);
            }
        }
        Ok(())
    })?;
    Ok((expanded != args).then_some(expanded))
}

#[cfg(test)]
mod tests {
    use palisade_client::stub::{Stub, client};
    use serde_json::json;

    use super::*;

    fn shop() -> AppRecord {
        let members = ["web", "logs"].map(
            |name| json!({"kind": "workload", "service": name, "name": format!("shop-{name}")}),
        );
        let instances = [("shop-web", 4), ("shop-logs", 1), ("shop-logs", 2)]
            .map(|(workload, number)| json!({"workload": workload, "name": format!("{workload}-{number}")}));
        AppRecord::sample(json!({"tenant": "", "members": members, "instances": instances}))
    }

    #[test]
    fn only_the_names_of_workloads_and_instances_are_replaced() {
        for (given, expected) in [
            ("workload stop --tenant web web other", "workload stop --tenant web shop-web other"),
            (
                "workload logs logs --instance=logs-2",
                "workload logs shop-logs --instance=shop-logs-2",
            ),
            ("instance exec web -- ping web", "instance exec shop-web-4 -- ping web"),
            ("top --workload web", "top --workload shop-web"),
            ("history workload web", "history workload shop-web"),
            ("history node web", "history node web"),
            ("workload rm web", "workload rm web"),
            ("workload show workload/web", "workload show workload/web"),
            ("workload show web --at 7", "workload show web --at 7"),
        ] {
            let (mut root, line, mut args) = crate::tenant::tests::parse(given);
            for name in names(&line) {
                if let [full] = name.candidates(&shop()).as_slice() {
                    name.replace(&mut root, &mut args, full);
                }
            }
            let words = Vec::from_iter(args.iter().skip(1).map(|word| word.to_str().unwrap()));
            assert_eq!(words.join(" "), expected);
        }
    }

    #[test]
    fn a_name_that_has_or_had_another_meaning_keeps_it() {
        let missing = || (404, json!({"code": "NOT_FOUND", "detail": "not found"}));
        let found = |tenant: &str| (200, json!({ "tenant": tenant }));
        for (given, responses, expected) in [
            ("web", vec![missing(), missing(), found("")], Ok(Some("shop-web-4".to_owned()))),
            ("web", vec![found("")], Ok(None)),
            ("web", vec![missing(), found("")], Ok(None)),
            ("web", vec![missing(), missing(), found("lab")], Ok(None)),
            ("logs", vec![missing(), missing()], Err(Exit::NotFound)),
        ] {
            let stub = Stub::new(responses);
            let client = client(vec![stub.address()], Duration::from_secs(30));
            let (whose, app) = (Whose::default(), shop());
            let lookup = Lookup { client: &client, whose: &whose, app: &app, reads_history: false };
            let name = Name { id: "instance", kind: "instance", given };
            let resolved = crate::small_runtime().unwrap().block_on(lookup.resolve(&name));
            assert_eq!(resolved.map_err(|failure| failure.exit), expected);
        }
    }
}
