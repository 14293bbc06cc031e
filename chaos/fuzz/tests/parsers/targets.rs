//! The parsers, with samples of their input.

use std::io;

use palisade_batch::Pipeline;
use palisade_compose::{Entry, Host};
use palisade_contract::input::decode;
use palisade_document::{Limits, parse};
use palisade_filter::{Filter, Known, Order};
use palisade_values::{cpus, duration, size, template};
use palisade_workloads::spec::WorkloadSpec;
use serde_json::json;

pub struct Target {
    pub name: &'static str,
    pub run: fn(&str),
    pub samples: &'static [&'static str],
    /// Words of its language, separated by spaces.
    pub words: &'static str,
}

const YAML_WORDS: &str =
    "&a *a <<: !!int !x --- | > ? # { } [[ = ~ true - ${A} ${secret:a} ${A:- 1-65535";
const ENV_FILE: &str = "A=1\nexport B7=\"$A\\n${C:-${A}}\" # note\nC='x\ny'\nA=$A$A\nD\n";

pub const ALL: &[Target] = &[
    Target {
        name: "document",
        run: document,
        samples: &[
            include_str!("../../../../examples/hello.yaml"),
            include_str!("../../../../examples/pipeline.yaml"),
            include_str!("../../../../examples/sleep.toml"),
            include_str!("../../../../examples/discovery/haproxy.yaml"),
            "x-a7: &a {A7: 1.10, B: [x, -]}\nx-b: &b [*a, *a]\nx-c: [*b, *b]\nname: a\ntask:\n  env: {<<: *a}\n---\n- a: 1\n",
            r#"{"name": "a", "ports": [{"name": "p7"}, {"name": "q"}], "labels": {"a7": "1", "b": "2"}, "count": 1,
                "requires": ["a7", "b"], "placement": {"constraints": ["name != \"n7\"", "name ~ a"]},
                "task": {"expand": true, "command": ["${PORT_P7}", "x"], "files": {"a7": "${secret:s7}", "b": ""},
                "mounts": [{"volume": "v7", "path": "d7"}, {"volume": "w", "path": "e"}]}}"#,
            "name: p\nsteps:\n- {name: a7, count: 7, task: {command: [x]}}\n- {name: b, count: 9, after: [a7, a7], approvals: 1}\n",
            "name = 'a'\na7.b.c = {d.e = [1, {f = 0x1F}], g = 2026-01-02}\n[[ports]]\nname = 'p7'\n",
        ],
        words: YAML_WORDS,
    },
    Target {
        name: "compose",
        run: document,
        samples: &[
            include_str!("../../../../examples/discovery/compose.yaml"),
            "x-a: &a\n  image: redis:7\n  expose: [7, 70-79]\n  command: sh -c 'a db:7' $B7\n  env_file: [a, {path: b, format: raw}]\n\
             \x20 environment: [A, 'B7=${A:+x}', C]\n  configs: [{source: c, target: /c7}, d]\n  secrets: [s]\n\
             \x20 volumes: ['./f:/f7:ro', '/d']\n  healthcheck: {test: [CMD, x], interval: 1m7s, retries: 7}\n\
             \x20 deploy: {replicas: 7, resources: {limits: {cpus: 0.7, memory: 7G}}}\n\
             services:\n  s7: *a\n  db:\n    <<: *a\n    ports: ['80:7', {target: 7}]\n    depends_on: [s7]\n\
             \x20   networks: {default: {aliases: [a7, b]}}\n\
             configs: {c: {content: text}, d: {file: f}}\nsecrets: {s: {name: n}}\n",
        ],
        words: YAML_WORDS,
    },
    Target {
        name: "variables",
        run: variables,
        samples: &[ENV_FILE],
        words: "$A ${A:- ${A:? ${A+ $$ = export #",
    },
    Target {
        name: "template",
        run: template,
        samples: &["a ${PORT}${secret:db} $host $${x} é$"],
        words: "$${ ${secret: }",
    },
    Target {
        name: "filter",
        run: filter,
        samples: &[
            r#"name ~ "a\"b" and (count >= 7 or not labels.a = x) and tags not in (a, 7)"#,
            "-name,count",
        ],
        words: "and or not ( ) = != ~ < >= null in",
    },
    Target {
        name: "cron",
        run: cron,
        samples: &["*/7 1-5,7 L * MON#2", "0 30 2 15W JAN-MAR ?", "@daily", "0 0 30 2 5L"],
        words: "* ? L W # / 59 31 SUN +",
    },
    Target {
        name: "units",
        run: units,
        samples: &["1h7m30s", "1.5GiB", "500m", "0.25", "7 MB", "250ms"],
        words: "d h ms k Ei EiB 0.0000000001 1152921504606846976",
    },
];

/// Every file has this text.
struct Files<'a>(&'a str);

impl Host for Files<'_> {
    fn directory_name(&self) -> String {
        "project".to_owned()
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn text(&self, _: &str) -> Result<Option<String>, String> {
        Ok(Some(self.0.to_owned()))
    }

    fn entry(&self, _: &str, limit: usize) -> io::Result<Entry> {
        Ok(Entry::File { bytes: self.0.bytes().take(limit).collect(), is_executable: false })
    }
}

/// Reads a text as the console does, and validates what is in it as a replica does.
pub fn document(text: &str) {
    for mut document in parse(text, None, Limits::REQUEST).unwrap_or_default() {
        if palisade_compose::is_compose(&document.value) {
            drop(palisade_compose::convert(document.written, &Files(ENV_FILE)));
        } else if document.value.get("steps").is_some() {
            drop(decode::<Pipeline>(&document.value));
        } else if let Some(fields) = document.value.as_object_mut() {
            fields.retain(|name, _| !name.starts_with("x-"));
            drop(decode::<WorkloadSpec>(&document.value));
        }
    }
}

fn variables(text: &str) {
    let service =
        json!({"image": "a", "env_file": ["a", {"path": "b", "format": "raw"}], "command": text});
    drop(palisade_compose::convert(json!({"services": {"a": service}}), &Files(text)));
}

fn template(text: &str) {
    drop(template::parse(text));
    let escaped = text.replace("${", "$${");
    let literal = |part| match part {
        template::Part::Text(text) => Some(text),
        _ => None,
    };
    let read: Option<String> =
        template::parse(&escaped).unwrap().into_iter().map(literal).collect();
    assert_eq!(read.as_deref(), Some(text));
}

fn filter(text: &str) {
    let record = json!({"name": "a\"b", "count": 7, "labels": {"a": "x"}, "tags": ["é", 1.5]});
    if let Ok(filter) = Filter::read(text, &Known::anything()) {
        let _ = filter.matches(&record);
    }
    if let Ok(order) = Order::read(text, &Known::anything()) {
        let keys = order.keys(&record);
        assert!(order.compare((&keys, "a"), (&keys, "a")).is_eq());
    }
}

fn cron(text: &str) {
    let pipeline =
        json!({"name": "p", "schedule": {"cron": text}, "steps": [{"name": "a", "approvals": 1}]});
    if decode::<Pipeline>(&pipeline).is_ok() {
        let from_ms = 1_800_000_000_000;
        let next = palisade_workloads::spec::Cron::new(text, None).next_after(from_ms).unwrap();
        assert!(next.is_none_or(|next_ms| next_ms > from_ms));
    }
}

/// A quantity that is accepted is printed as a text that means the same.
fn units(text: &str) {
    if let Ok(ms) = duration::parse(text) {
        assert_eq!(duration::parse(&duration::exact(ms)), Ok(ms));
    }
    if let Ok(bytes) = size::parse(text) {
        assert_eq!(size::parse(&size::exact(bytes)), Ok(bytes));
    }
    if let Ok(milli) = cpus::parse(text) {
        assert_eq!(cpus::parse(&cpus::exact(milli)), Ok(milli));
    }
    drop(duration::parse_flag(text));
}
