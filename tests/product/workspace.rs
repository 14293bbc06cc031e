//! The workspace's manifests and source files.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use palisade_test_support::sources;
use serde_json::Value;

/// Packages that only test or demonstrate the product.
const NOT_PRODUCT: [&str; 6] = [
    "palisade-features",
    "palisade-fuzz",
    "palisade-product-tests",
    "palisade-protocols",
    "palisade-test-support",
    "plugin-widgets",
];

/// As `str::contains`, which is too slow for all of the sources in a crate that is not optimised.
pub(crate) fn contains(text: &str, word: &str) -> bool {
    memchr::memmem::find(text.as_bytes(), word.as_bytes()).is_some()
}

/// The workspace's packages, apart from those.
pub(crate) fn packages() -> Vec<Value> {
    let mut cargo = Command::new(env!("CARGO"));
    let output =
        cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let all = metadata["packages"].as_array().unwrap().iter();
    let is_product = |package: &&Value| !NOT_PRODUCT.iter().any(|name| package["name"] == *name);
    let found: Vec<Value> = all.filter(is_product).cloned().collect();
    assert!(found.iter().any(|package| package["name"] == "palisade-contract"));
    found
}

#[test]
fn sled_is_built_without_the_metrics_that_crash_on_basic_virtual_cpus() {
    let packages = packages();
    let mut all = packages.iter().flat_map(|package| package["dependencies"].as_array().unwrap());
    let sled = all.find(|dependency| dependency["name"] == "sled").unwrap();
    assert!(sled["features"].as_array().unwrap().contains(&Value::from("no_metrics")));
    assert!(
        sled["features"].as_array().unwrap().contains(&Value::from("miri_optimizations")),
        "its unused histograms would take 20 MiB"
    );
}

#[test]
fn a_library_whose_tests_are_switched_off_has_none() {
    for package in packages() {
        let library = &package["targets"][0];
        if library["kind"][0] == "lib" && library["test"] == false {
            for file in sources(Path::new(library["src_path"].as_str().unwrap()).parent().unwrap())
            {
                let code = fs::read_to_string(&file).unwrap();
                let has_tests = ["cfg(test)", "#[test]"].iter().any(|mark| code.contains(mark));
                assert!(!has_tests, "remove `test = false` from the crate of {}", file.display());
            }
        }
    }
}

/// Each package that a command with these arguments can build, with its features.
fn with_features(selection: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--prefix=none", "--format={p} {f}"]).args(selection);
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let lines = String::from_utf8(output.stdout).unwrap();
    lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_of_one_crate_build_no_dependency_again() {
    let whole = with_features(&["--workspace"]);
    let single = with_features(&["-p", "palisade-state", "-p", "palisade-features"]);
    assert!(single.iter().any(|line| line.starts_with("tokio ")), "{single:?}");
    let other = Vec::from_iter(single.difference(&whole));
    assert!(
        other.is_empty(),
        "add the crate that gives {other:?} more features to tests/features/Cargo.toml"
    );
}
