//! The workspace's manifests and source files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

/// Packages that only test or demonstrate the product.
const NOT_PRODUCT: [&str; 4] =
    ["palisade-fuzz", "palisade-protocols", "palisade-test-support", "plugin-widgets"];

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

pub(crate) fn sources(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.file_stem().is_some_and(|stem| stem != "tests"));
    let files = paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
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
