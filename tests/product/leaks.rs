//! Plants a marked value in each place that holds one, calls every method as each built-in role, and compares who saw what
//! with a table. `tests/e2e/leaks.rs` does the same for what needs real processes.

mod credentials;
mod output;
mod site;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use palisade_api::envelope::Caller;
use palisade_contract::{
    Code, Method, fields,
    method::{Binding, Handler, PUBLIC},
};
use serde_json::{Value, json};

use self::site::{MARKS, ROLES, Site, TENANT};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/leaks/seen.txt");

const HEAD: &str = "\
# Who sees which planted value in which method's response or error. Methods that write are called as dry runs.
# Generated: if a test fails, check that each new line is intended, and run
# `cargo test -p palisade --test product leaks` with UPDATE_GOLDEN=1.
";

const UNANSWERED: &str = "
# These methods read, but gave no role a response, so only their errors were searched. If one can return a planted
# value, give it an input in tests/product/leaks/site.rs.
";

/// What all calls have shown.
#[derive(Default)]
struct Survey {
    /// The roles, by the place of a value and the method that showed it.
    seen: BTreeMap<(&'static str, String), BTreeSet<&'static str>>,
    /// For each of those, one call with the text around the value.
    examples: BTreeMap<(&'static str, String), String>,
    answered: BTreeSet<String>,
    unanswered: Vec<String>,
}

/// Every combination of the planted objects that fits a method's path, with and without the tenant.
fn inputs(site: &Site, method: &Method, binding: &Binding) -> Vec<Value> {
    let mut inputs = site::bodies(&method.full_name());
    let mut vary = |field: &str, values: &[Option<String>]| {
        let mut varied = Vec::new();
        for input in &inputs {
            for value in values {
                let mut input = input.clone();
                if let Some(value) = value {
                    input[field] = json!(value);
                }
                varied.push(input);
            }
        }
        inputs = varied;
    };

    for field in binding.parameters() {
        vary(field, &Vec::from_iter(site.names(field).into_iter().map(Some)));
    }
    let is_in_path = binding.parameters().any(|field| field == "tenant");
    if fields::names(method).contains("tenant") && !is_in_path {
        vary("tenant", &[None, Some(TENANT.to_owned())]);
    }
    inputs
}

impl Survey {
    fn of(site: &Site) -> Self {
        let mut survey = Self::default();
        for (method, binding) in site.world.registry.methods() {
            // An action has effects outside the state, and a public method has no caller.
            if matches!(method.handler, Handler::Action(_)) || method.action == PUBLIC {
                continue;
            }

            let name = method.full_name();
            let writes = matches!(method.handler, Handler::Mutation(_));
            for input in inputs(site, &method, &binding) {
                site.world.back_off();
                for (role, caller) in &site.callers {
                    survey.call(site, (*role, caller), &name, &input, writes);
                }
            }
            if !writes && !survey.answered.contains(&name) {
                survey.unanswered.push(name);
            }
        }
        survey.unanswered.sort();
        survey
    }

    fn call(
        &mut self,
        site: &Site,
        (role, caller): (&'static str, &Caller),
        method: &str,
        input: &Value,
        dry_run: bool,
    ) {
        let text = match site.world.read(caller, method, input, dry_run) {
            Ok(text) => {
                self.answered.insert(method.to_owned());
                text
            }
            Err(error) => {
                let is_unheard = matches!(error.code, Code::RateLimited | Code::Unauthenticated);
                assert!(!is_unheard, "{role} could not call {method}: {error}");
                format!("{} {:?} {:?}", error.detail, error.hint, error.problems)
            }
        };

        for (place, mark) in MARKS {
            let Some((before, _)) = text.split_once(mark) else { continue };
            let context =
                String::from_iter(before.chars().skip(before.chars().count().saturating_sub(120)));
            let key = (place, method.to_owned());
            self.examples
                .entry(key.clone())
                .or_insert_with(|| format!("{role}: {input} -> ...{context}{mark}"));
            self.seen.entry(key).or_default().insert(role);
        }
    }

    fn readers(&self, place: &str) -> Vec<&'static str> {
        let sees = |role: &&str| {
            self.seen.iter().any(|(key, roles)| key.0 == place && roles.contains(role))
        };
        ROLES.into_iter().filter(sees).collect()
    }

    fn examples(&self, place: &str) -> String {
        let mut text = String::new();
        for ((_, method), example) in self.examples.iter().filter(|(key, _)| key.0 == place) {
            writeln!(text, "  {method} as {example}").unwrap();
        }
        text
    }

    fn table(&self) -> String {
        let mut text = format!("{HEAD}\n");
        for (place, _) in MARKS {
            if self.readers(place).is_empty() {
                writeln!(text, "{place:<20}nobody").unwrap();
            }
            for ((_, method), roles) in self.seen.iter().filter(|(key, _)| key.0 == place) {
                let roles = Vec::from_iter(ROLES.into_iter().filter(|role| roles.contains(role)));
                writeln!(text, "{place:<20}{method:<24}{}", roles.join(" ")).unwrap();
            }
        }
        format!("{text}{UNANSWERED}{}\n", self.unanswered.join("\n"))
    }
}

/// The lines of `text` that `other` lacks.
fn only_in(text: &str, other: &str) -> String {
    Vec::from_iter(text.lines().filter(|line| !other.lines().any(|known| known == *line)))
        .join("\n")
}

#[test]
fn each_planted_value_is_seen_only_by_the_roles_that_the_table_names() {
    let survey = Survey::of(&Site::with_credentials());

    // Regenerating the table cannot waive these.
    for (place, _) in MARKS {
        let expected = match place {
            "app-variable" | "dotenv" | "env-file" => &ROLES[1..],
            "spec-env" => &ROLES[..],
            _ => &[],
        };
        assert_eq!(
            survey.readers(place),
            expected,
            "who sees {place}:\n{}",
            survey.examples(place)
        );
    }
    for method in site::HOLDERS {
        assert!(survey.answered.contains(method), "{method} did not find what was planted");
    }

    let table = survey.table();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(PATH, &table).unwrap();
    }
    let committed = std::fs::read_to_string(PATH).unwrap_or_default();
    assert!(
        committed == table,
        "{PATH} has drifted. If that is intended, run this test with UPDATE_GOLDEN=1.\nNew:\n{}\nGone:\n{}",
        only_in(&table, &committed),
        only_in(&committed, &table),
    );
}
