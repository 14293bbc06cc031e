//! The boundaries that `ARCHITECTURE.md` describes.

mod backups;
mod english;
mod nodes;
mod warnings;

use std::{collections::BTreeSet, fs, path::Path};

use palisade_test_support::{root, sources};

use super::workspace::{contains, packages};

/// A crate and everything that it links, as far as the workspace's manifests show.
fn linked(packages: &[serde_json::Value], name: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::from([name.to_owned()]);
    let mut unvisited = vec![name];
    while let Some(name) = unvisited.pop() {
        let Some(package) = packages.iter().find(|package| package["name"] == name) else {
            continue;
        };
        for one in package["dependencies"].as_array().unwrap() {
            let name = one["name"].as_str().unwrap();
            if one["kind"].is_null() && found.insert(name.to_owned()) {
                unvisited.push(name);
            }
        }
    }
    found
}

#[test]
fn dependencies_point_one_way() {
    let packages = packages();
    for package in &packages {
        let name = package["name"].as_str().unwrap();
        let banned: &[&str] = match name {
            "palisade"
            | "palisade-backup"
            | "palisade-chaos"
            | "palisade-chaos-bench"
            | "palisade-chaos-runtime"
            | "palisade-chaos-sim" => &[],
            "palisade-state" => &["palisade-contract", "tokio", "rand", "sled", "openraft"],
            "palisade-raft" => &["palisade-contract"],
            "palisade-contract" => &["palisade-scheduler", "tonic", "hyper", "reqwest", "openraft"],
            "palisade-cli" => &["palisade-api", "sled", "openraft"],
            _ => &["openraft"],
        };
        let linked = linked(&packages, name);
        let is_module = package["manifest_path"].as_str().unwrap().contains("/modules/");
        let is_above_modules = ["palisade-backup", "palisade-builtin"].contains(&name);
        if (is_module && !is_above_modules) || name == "palisade-scheduler" {
            assert!(!linked.contains("palisade-api"), "{name} links the server");
        }
        let direct = package["dependencies"].as_array().unwrap();
        let has_openraft =
            direct.iter().any(|one| one["name"] == "openraft" && one["kind"].is_null());
        assert_eq!(
            has_openraft,
            ["palisade-raft", "palisade-chaos-runtime"].contains(&name),
            "{name}"
        );
        assert_eq!(banned.iter().find(|one| linked.contains(**one)), None, "{name} links it");
    }
}

#[test]
fn a_directory_links_no_directory_above_it() {
    let packages = packages();
    let directory = |name: &str| {
        let package = packages.iter().find(|package| package["name"] == name)?;
        let path = Path::new(package["manifest_path"].as_str().unwrap());
        let path = path.strip_prefix(root()).unwrap();
        Some(path.iter().next().unwrap().to_str().unwrap().to_owned())
    };
    for package in &packages {
        let name = package["name"].as_str().unwrap();
        let above: &[&str] = match directory(name).unwrap().as_str() {
            "libraries" => &["cli", "agent", "modules", "providers", "scheduler", "api", "raft"],
            "api" | "modules" | "scheduler" | "agent" => &["cli"],
            _ => &[],
        };
        for other in linked(&packages, name) {
            let is_above = directory(&other).is_some_and(|dir| above.contains(&dir.as_str()));
            assert!(!is_above, "{name} links {other}, which is in a layer above it");
        }
    }
}

#[test]
fn the_content_of_mounts_knows_no_driver() {
    let content = root().join("agent/src/driver/content");
    for file in sources(&content).into_iter().chain([content.with_extension("rs")]) {
        let code = product_code(&file);
        for root in ["driver::", "super::"] {
            let names = top_level_names(&code, root);
            assert!(!names.contains("docker") && !names.contains("process"), "{}", file.display());
        }
    }
}

#[test]
fn the_state_machine_does_no_io() {
    for path in sources(&root().join("state/src")) {
        let code = fs::read_to_string(&path).unwrap();
        let words = ["fs::", "net::", "env::", "process::", "thread::", "SystemTime", "Instant"];
        assert_eq!(words.iter().find(|word| code.contains(**word)), None, "{}", path.display());
    }
}

/// The string literals that directly follow `start`.
fn strings_after<'a>(code: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(start)
        .skip(1)
        .filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next())
}

#[test]
fn only_the_documented_files_hold_the_name_of_another_crates_table() {
    let (root, mut found) = (root(), BTreeSet::new());
    let tables = crate::world::World::new().registry.tables().clone();
    let modules = fs::read_dir(root.join("modules")).unwrap().map(|entry| entry.unwrap().path());
    for dir in modules.chain([root.join("api/server"), root.join("scheduler")]) {
        let read = |path| (fs::read_to_string(&path).unwrap(), path);
        let files: Vec<_> = sources(&dir.join("src")).into_iter().map(read).collect();
        let own: BTreeSet<&str> =
            files.iter().flat_map(|(code, _)| strings_after(code, "Table::new(")).collect();
        for (code, path) in &files {
            for table in strings_after(code, ": &str =") {
                if tables.contains(table) && !own.contains(table) {
                    found.insert(format!("{} {table}", path.strip_prefix(root).unwrap().display()));
                }
            }
        }
    }
    let documented = [
        "api/server/src/gateway/commands.rs commands",
        "api/server/src/gateway/mod.rs nodes",
        "api/server/src/gateway/mod.rs pki_revocations",
        "modules/capacity/src/mirror.rs nodes",
        // This constant is a key in a report, not a table.
        "modules/ingress/src/reports.rs nodes",
        "modules/ingress/src/rules.rs secrets",
        // This constant is a topic, not a table.
        "modules/network/src/topics.rs nodes",
    ];
    assert_eq!(Vec::from_iter(found), documented);
}

/// `VOL-10`. A new entry here must not be able to reach what an instance has written to a volume.
#[test]
fn only_the_trash_deletes_the_data_of_volumes() {
    let allowed = [
        ("driver/content/incoming.rs", 2, "an upload's files on their way into a volume"),
        ("driver/content/staging.rs", 2, "read-only copies of uploads that no start has taken"),
        ("driver/conformance/capabilities.rs", 1, "the temporary directory of a check"),
        ("driver/content/filling.rs", 2, "an image's files on their way into an empty volume"),
        ("driver/content/generated.rs", 1, "the files of a spec"),
        ("storage/pools/subvolumes.rs", 1, "a temporary snapshot, or one that was copied"),
        ("features/failover/btrfs/roles.rs", 2, "an unfinished copy of unsent writes"),
        ("driver/content/seeds.rs", 1, "read-only copies of uploads"),
        ("driver/content/shared_files.rs", 3, "a draft that is unwritten, or that has a volume"),
        ("storage/snapshots/mod.rs", 1, "snapshots, which share no file with their volume"),
        (
            "storage/snapshots/pooled.rs",
            2,
            "an unfinished copy of a snapshot that its pool still has",
        ),
        ("storage/trash.rs", 1, "volumes"),
        ("driver/docker/builds/workspace.rs", 1, "the context and the image of a build"),
        ("driver/docker/fill.rs", 1, "the engine's name for a directory, without its files"),
        ("driver/docker/mod.rs", 1, "a container's record"),
        ("driver/docker/volumes/compare.rs", 1, "a fresh copy of an image's VOLUME"),
        ("driver/docker/volumes.rs", 2, "an image's VOLUME that has only the image's files"),
        ("driver/process/lifecycle.rs", 1, "an instance's directory, which only links to volumes"),
        ("driver/task_end.rs", 1, "a task's scratch directories, which only link to volumes"),
        ("features/logs/archive.rs", 1, "logs"),
        ("features/discovery/sync.rs", 1, "the files of service discovery"),
        ("features/host/guard.rs", 1, "the earlier files of the agent's unit"),
        ("features/upgrade/store.rs", 1, "binaries"),
        ("uploads/backup.rs", 1, "a staging directory for restored uploads"),
        ("uploads/store.rs", 1, "such a directory that an earlier run has left"),
        ("uploads/unpack.rs", 2, "a staging directory"),
        ("features/volumes/cache.rs", 1, "restic's cache"),
        (
            "shim/runner.rs",
            1,
            "what a task has left in its directories, which only link to volumes",
        ),
        ("watchdog.rs", 1, "a watchdog's record"),
    ];
    let root = root().join("agent/src");
    for file in sources(&root) {
        let code = fs::read_to_string(&file).unwrap();
        let code = code.split("mod tests {").next().unwrap();
        let calls =
            code.matches("remove_dir_all").count() + code.matches(".remove_volume(").count();
        let own = allowed.iter().find(|(name, ..)| file == root.join(name));
        assert_eq!(calls, own.map_or(0, |one| one.1), "{} may delete only {own:?}", file.display());
    }
}

/// Source code without its comments and unit tests.
fn product_code(file: &Path) -> String {
    let code = fs::read_to_string(file).unwrap();
    let lines = code.split("mod tests {").next().unwrap().lines();
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

/// The top-level names of its crate that some code uses. `root` is how it names the crate's root.
fn top_level_names(code: &str, root: &str) -> BTreeSet<String> {
    let first = |text: &str| {
        text.trim_start().chars().take_while(|one| one.is_alphanumeric() || *one == '_').collect()
    };
    let mut names = BTreeSet::new();
    for rest in code.split(root).skip(1) {
        names.insert(first(rest));
        let mut depth = 0;
        for (at, letter) in rest.char_indices() {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            match (depth, letter) {
                (0, _) => break,
                (1, '{' | ',') => _ = names.insert(first(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.remove("");
    names
}

#[test]
fn the_agents_modules_import_each_other_one_way() {
    // Each may import only earlier ones. So there is no circle, `driver` knows neither the engine nor a feature, and
    // `router` and `session` know no feature.
    let layers = "port fence system config environment identity tls token readmission mask sections uploads storage \
                  driver router watchdog shim spec health converge commands error engine session features inventory join \
                  plan daemon";
    let layers = Vec::from_iter(layers.split(' '));
    assert_eq!(
        Vec::from_iter(top_level_names("crate::{a::{x, y}, b,}; crate::c()", "crate::")),
        ["a", "b", "c"]
    );
    let root = root().join("agent/src");
    for layer in &layers {
        let module = root.join(layer);
        assert!(module.is_dir() || module.with_extension("rs").is_file(), "{layer} is not a layer");
    }

    for file in sources(&root) {
        let path = file.strip_prefix(&root).unwrap().with_extension("");
        let parts = Vec::from_iter(path.to_str().unwrap().split('/').filter(|one| *one != "mod"));
        if ["lib", "bin"].contains(&parts[0]) {
            continue;
        }
        let own = layers.iter().position(|one| *one == parts[0]).expect("list the new module");
        let code = product_code(&file);
        for root in ["crate::".to_owned(), "super::".repeat(parts.len())] {
            for name in top_level_names(&code, &root) {
                assert!(
                    layers[..=own].contains(&name.as_str()),
                    "{} imports {name}",
                    file.display()
                );
            }
        }
    }
}

#[test]
fn the_map_puts_every_api_crate_library_and_module_in_a_group() {
    let root = root();
    let map = fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    let groups = [
        ("api", "### The crates in `api`"),
        ("libraries", "### The libraries"),
        ("modules", "### The modules"),
    ];
    for (dir, heading) in groups {
        let section = map.split_once(heading).unwrap().1.split("\n#").next().unwrap();
        let listed: String = section.lines().filter_map(|row| row.split('|').nth(2)).collect();

        for entry in fs::read_dir(root.join(dir)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            // `modules/builtin` only registers the others.
            let is_listed = name == "builtin" || listed.contains(&format!("`{name}`"));
            assert!(is_listed, "add {dir}/{name} to ARCHITECTURE.md");
        }
    }
}

#[test]
fn the_strings_of_the_node_contract_are_in_one_place() {
    let contract = root().join("api/node-config/src");
    let (wire, capabilities) = (contract.join("wire.rs"), contract.join("capability.rs"));
    // It lists what every agent advertises, and some of those names end like a driver's level.
    let baseline = root().join("agent/src/inventory.rs");
    let names = product_code(&capabilities);
    let names = strings_after(&names, "=>").map(|name| format!("\"{name}\""));
    let marks = [
        "palisade.settings",
        "}.secrets",
        "\".secrets",
        ".v2\"",
        ".v3\"",
        ".v4\"",
        "=task:",
        "=secret:",
        "docker.pull",
    ];
    let strings = Vec::from_iter(names.chain(marks.map(str::to_owned)));
    for package in packages() {
        let dir = Path::new(package["manifest_path"].as_str().unwrap()).with_file_name("src");
        for file in sources(&dir) {
            let is_test = file.strip_prefix(&dir).unwrap().to_str().unwrap().contains("tests");
            if !is_test && ![&wire, &capabilities, &baseline].contains(&&file) {
                let code = product_code(&file);
                assert_eq!(
                    strings.iter().find(|one| contains(&code, one)),
                    None,
                    "{}",
                    file.display()
                );
            }
        }
    }
}
