//! The modules of this crate import each other in one direction.

use std::{fs, path::Path};

/// Each may import those before it.
const LAYERS: &[&str] = &[
    "spec",
    "rollout",
    "records",
    "backup_setting",
    "plan",
    "cache",
    "lookup",
    "places",
    "image_volumes",
    "adoption",
    "versions",
    "network",
    "known",
    "store",
    "outlook",
    "routing",
    "membership",
    "discovery",
    "outage",
    "storage",
    "shared",
    "remaining_tasks",
    "relocation",
    "effects",
    "harms",
    "snapshot",
    "conversion",
    "failover",
    "secrets",
    "tenancy",
    "credentials",
    "tenant_limits",
    "placement",
    "autoscale",
    "placed",
    "task",
    "exemptions",
    "contribution",
    "directory",
    "status",
    "verdict",
    "present",
    "moves",
    "risks",
    "ops",
    "revive",
    "written_files",
    "reconcile",
    "volumes",
    "task_volumes",
    "methods",
    "teardown",
    "removal",
    "apps",
    "scopes",
];

/// It is no layer: it exports the types of all layers, and methods take their paths from it.
const API: &str = "api";

/// The names that follow `crate::`, and those at the top level of `crate::{…}`.
fn imports(source: &str) -> Vec<String> {
    let code: String = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let word = |text: &str| -> String {
        text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    };
    let mut found = Vec::new();
    for rest in code.split("crate::").skip(1) {
        found.push(word(rest));
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => found.push(word(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    found.retain(|name| !name.is_empty());
    found
}

#[test]
fn no_module_imports_a_later_one() {
    let (src, mut checked) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), 0);
    for (position, layer) in LAYERS.iter().enumerate() {
        let files = match fs::read_dir(src.join(layer)) {
            Ok(entries) => entries.map(|entry| entry.unwrap().path()).collect(),
            Err(_) => vec![src.join(format!("{layer}.rs"))],
        };
        for file in files {
            for name in imports(&fs::read_to_string(&file).unwrap()) {
                assert!(
                    LAYERS[..=position].contains(&name.as_str()) || name == API,
                    "{} imports {name}",
                    file.display()
                );
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "{checked}");
    assert_eq!(fs::read_dir(src).unwrap().count(), LAYERS.len() + [API, "lib", "tests"].len());
}
