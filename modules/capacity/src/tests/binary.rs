//! Plugins that are programs, of both generations, and the ways in which they misbehave.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use palisade_scheduler::resources::Calls;
use serde_json::json;
use tempfile::TempDir;

use crate::plugins::load;

const VERBS: &str =
    r#"[ "$1" = verbs ] && { echo '["get-nodes-deploy-capacity", "calculate-deploy"]'; exit; }"#;
const NO_VERBS: &str = r#"[ "$1" = verbs ] && { echo 'No help topic'; exit 3; }"#;

pub(super) fn install(dir: &TempDir, name: &str, text: &str, mode: u32) {
    let (draft, path) = (dir.path().join("draft"), dir.path().join(name));
    fs::write(&draft, text).unwrap();
    // Another program writes it: a child of another test could inherit our open file, which keeps it from running.
    assert!(std::process::Command::new("cp").args([&draft, &path]).status().unwrap().success());
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn plugin(generation: &str, body: &str, timeout_ms: u64) -> (TempDir, Calls) {
    let dir = tempfile::tempdir().unwrap();
    install(&dir, "x", &format!("#!/bin/sh\n{generation}\n{body}\n"), 0o755);
    let manager = load(dir.path(), Duration::from_millis(timeout_ms)).unwrap();
    (dir, manager.plugins()["x"].clone())
}

async fn capacity(plugin: &Calls) -> Result<u64, String> {
    let fits = plugin.deploy_capacity(&["a".to_owned()], &json!({"n": 1})).await?;
    Ok(fits.values().map(|fit| fit.capacity).sum())
}

#[test]
fn only_files_that_everybody_may_execute_are_plugins() {
    let dir = tempfile::tempdir().unwrap();
    for (name, mode) in [("gpu", 0o755), ("gpu.yaml", 0o644), ("own", 0o700), ("cpumem", 0o755)] {
        install(&dir, name, "", mode);
    }
    fs::create_dir(dir.path().join("below")).unwrap();
    let manager = load(dir.path(), Duration::ZERO).unwrap();
    assert_eq!(Vec::from_iter(manager.plugins().keys()), ["gpu"]);
    assert!(load(&dir.path().join("missing"), Duration::ZERO).unwrap().plugins().is_empty());
}

#[tokio::test]
async fn both_generations_are_understood() {
    let new = r#"cat > input; echo log >&2; echo '{"nodes_deploy_capacity_map": {"a": {"capacity": 3}}}'"#;
    let (dir, second) = plugin(VERBS, new, 20_000);
    assert_eq!(capacity(&second).await, Ok(3));
    let input = fs::read_to_string(dir.path().join("input")).unwrap();
    assert_eq!(input, r#"{"nodenames":["a"],"workload_resource":{"n":1}}"#);
    assert_eq!(second.describe_metrics().await, Ok(vec![]), "a verb that it lacks is not called");

    let old = r#"[ "$1" = remove-node ] || echo '{"nodes_deploy_capacity_map": {"a": {"Capacity": 4, "Weight": 1}}}'"#;
    let (_dir, first) = plugin(NO_VERBS, old, 20_000);
    assert_eq!(capacity(&first).await, Ok(4));
    assert_eq!(first.remove_node("a").await, Ok(()));
}

#[tokio::test]
async fn a_verb_without_a_response_may_print_nothing() {
    let verbs =
        r#"[ "$1" = verbs ] && { echo '["remove-node", "set-node-resource-info"]'; exit; }"#;
    let (_dir, silent) = plugin(verbs, "echo log >&2", 20_000);
    assert_eq!(silent.remove_node("a").await, Ok(()));
    assert_eq!(silent.set_node_info("a", &json!({}), &json!({})).await, Ok(()));

    let (_dir, failing) = plugin(verbs, "exit 1", 20_000);
    assert!(failing.remove_node("a").await.unwrap_err().contains("exited with code 1"));
}

#[tokio::test]
async fn a_bad_response_is_an_error_that_names_the_plugin_and_the_verb() {
    for (body, expected) in [
        ("true", "printed nothing"),
        ("echo garbage", "did not print JSON"),
        ("echo '{} {}'", "did not print JSON"),
        ("echo '\"text\"'", "malformed"),
        ("echo out of order >&2; exit 128", "exited with code 128: out of order"),
        ("printf '{\"nodes'; kill -9 $$", "killed by signal 9"),
        ("exec yes", "printed more than 8 MiB"),
        (r#"echo '{"nodes_deploy_capacity_map": {"b": {"capacity": 1}}}'"#, "not asked about"),
        (r#"echo '{"nodes_deploy_capacity_map": {"a": {"capacity": -1}}}'"#, "negative"),
    ] {
        let (_dir, plugin) = plugin(VERBS, body, 20_000);
        let error = capacity(&plugin).await.unwrap_err();
        assert!(error.starts_with("plugin x: get-nodes-deploy-capacity "), "{error}");
        assert!(error.contains(expected), "{body}: {error}");
    }
    let (_dir, few) =
        plugin(VERBS, r#"echo '{"engines_params": [{}], "workloads_resource": [{}]}'"#, 20_000);
    assert!(few.calculate_deploy("a", 2, &json!({})).await.unwrap_err().contains("exactly 2"));
}

#[tokio::test]
async fn a_plugin_that_hangs_is_killed_and_then_left_alone() {
    let (_dir, hangs) = plugin(VERBS, "sleep 60 & wait", 300);
    assert!(capacity(&hangs).await.unwrap_err().contains("did not respond within 300 ms"));
    assert!(capacity(&hangs).await.unwrap_err().contains("was not called"));
    let (_dir, leaves) = plugin(VERBS, "sleep 60 & echo '{}'", 20_000);
    assert_eq!(
        capacity(&leaves).await,
        Ok(0),
        "a child that it leaves behind does not hold up the call"
    );
}
