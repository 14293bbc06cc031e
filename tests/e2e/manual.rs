//! Runs the manual's examples against `palisade dev`.
//!
//! The code blocks of a page that are marked `sh test` run in order, in one shell that stops at the first failure. A
//! block whose first line is a comment with a file name, such as `# web.yaml`, writes that file.

#[path = "../manual/markdown.rs"]
#[expect(dead_code, reason = "the static checks use the rest")]
mod markdown;

use std::{fmt::Write, os::unix::fs::symlink, path::Path, process::Command};

use markdown::{Block, Page};
use palisade_test_support::{has_programs, root};
use serde_json::{Value, json};

use crate::support::{BINARY, Dev, Home, Slot, finish};

const QUICK_START: &str = "docs/start/quick-start.md";

fn file_name(block: &Block) -> Option<&str> {
    let name = block.text.lines().next()?.strip_prefix("# ")?;
    let is_data = matches!(block.info.as_str(), "yaml" | "toml");
    (is_data && name.contains('.') && !name.contains([' ', '/'])).then_some(name)
}

/// The page as a shell script; `None` if it has nothing to run.
fn script(page: &Page) -> Option<String> {
    let mut script = String::new();
    for block in &page.blocks {
        if let Some(name) = file_name(block) {
            writeln!(script, "cat > {name} <<'END_OF_FILE'\n{}END_OF_FILE", block.text).unwrap();
        } else if block.info == "sh test" {
            script.push_str(&block.text);
        }
    }
    page.blocks.iter().any(|block| block.info == "sh test").then_some(script)
}

/// Runs a page in `home`, with `palisade` on the path.
fn run(home: &Home, page: &Page) {
    script(page).inspect(|script| run_script(home, page, script));
}

/// Follows the page for a new cluster, with another URL for its store.
pub fn rebuild(home: &Home, url: &str) {
    let pages = markdown::pages();
    let page = pages.iter().find(|page| page.path == "docs/guides/recovery.md").unwrap();
    for block in page.blocks.iter().filter(|block| block.info == "sh rebuild") {
        let script = block.text.replace("s3:https://s3.example.com/backups/volumes", url);
        assert!(!script.contains("https:"), "{script}");
        run_script(home, page, &script);
    }
}

fn run_script(home: &Home, page: &Page, script: &str) {
    let path = std::env::var("PATH").unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-euxo", "pipefail", "-c", script]).current_dir(home.path()).env_clear();
    shell.env("PATH", format!("{}:{path}", Path::new(BINARY).parent().unwrap().display()));
    // The same environment as in every other test: its own contexts, and no container engine.
    let isolated = home.command::<&str>(&[]);
    shell.envs(isolated.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let start = std::time::Instant::now();
    let out = finish(shell.stdin(std::process::Stdio::null()));
    eprintln!("{}: {:.1?}", page.path, start.elapsed());
    assert_eq!(out.code, 0, "{}:\n{}\n{}", page.path, out.stdout, out.stderr);
}

/// The workload spec in a code block: a document with a `task`.
fn spec(block: &Block) -> Option<Value> {
    let value: Value = match block.info.as_str() {
        "yaml" | "json" => serde_yaml_ng::from_str(&block.text).ok()?,
        "toml" => toml::from_str(&block.text).ok()?,
        _ => return None,
    };
    value.get("task").is_some().then_some(value)
}

/// The names of the secrets that a spec refers to.
fn secrets(value: &Value) -> Vec<&str> {
    match value {
        Value::Object(fields) => {
            let own = fields.get("secret").and_then(Value::as_str);
            own.into_iter().chain(fields.values().flat_map(secrets)).collect()
        }
        Value::Array(items) => items.iter().flat_map(secrets).collect(),
        Value::String(text) => {
            text.split("${secret:").skip(1).filter_map(|rest| rest.split('}').next()).collect()
        }
        _ => Vec::new(),
    }
}

/// Why the cluster rejects a spec. That no node of this cluster could run it is no reason.
fn rejection(dev: &Dev, language: &str, text: &str, spec: &Value) -> Option<String> {
    // It is also a valid file for `basicAuth`.
    let value = dev.home.write("secret-value", "user:$apr1$example$2XX.uJ0zL1H2eEhnYB3Cy1");
    for name in secrets(spec) {
        dev.palisade(&["secret", "set", name, "--from-file", value.to_str().unwrap()]).ok();
    }
    let file = dev.home.write(&format!("spec.{language}"), text);
    let out = dev.palisade(&["workload", "apply", "--dry-run", "-f", file.to_str().unwrap()]);
    let cannot_run = out.code == 8 || out.stderr.contains("the cluster has no network");
    (out.code != 0 && !cannot_run).then_some(out.stderr)
}

#[test]
fn the_quick_start_runs() {
    if !has_programs(&["curl"]) {
        return;
    }
    let (_slot, home) = (Slot::for_replicas(3), Home::new());
    let pages = markdown::pages();
    let page = pages.iter().find(|page| page.path == QUICK_START).unwrap();
    assert!(script(page).is_some_and(|script| script.contains("palisade dev stop")));
    run(&home, page);
}

#[test]
fn the_guides_run_and_their_specs_are_valid() {
    if !has_programs(&["curl"]) {
        return;
    }
    let dev = Dev::start();
    symlink(root().join("examples"), dev.home.path().join("examples")).unwrap();
    symlink(dev.dir(), dev.home.path().join(".palisade-dev")).unwrap();
    let pages = markdown::pages();
    for page in pages.iter().filter(|page| page.path != QUICK_START) {
        run(&dev.home, page);
    }

    let (mut count, mut problems) = (0, Vec::new());
    for (page, block) in pages.iter().flat_map(|page| page.blocks.iter().map(move |b| (page, b))) {
        let Some(spec) = spec(block) else { continue };
        count += 1;
        // An excerpt may leave out the name.
        let name = match (spec.get("name"), block.info.as_str()) {
            (None, "yaml") => "name: example\n",
            (None, "toml") => "name = 'example'\n",
            _ => "",
        };
        let reason = rejection(&dev, &block.info, &format!("{name}{}", block.text), &spec);
        problems.extend(reason.map(|reason| format!("{}:{}: {reason}", page.path, block.line)));
    }
    assert!(problems.is_empty() && count >= 5, "of {count} specs: {problems:#?}");
    let wrong = json!({"name": "wrong", "task": {"command": ["true"]}, "cuont": 1});
    assert!(
        rejection(&dev, "json", &wrong.to_string(), &wrong)
            .is_some_and(|why| why.contains("cuont"))
    );
}
