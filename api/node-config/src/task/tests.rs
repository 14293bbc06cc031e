//! Checks that no agent gets a task with a field that it would ignore.

use super::*;

/// The fields that the levels and capabilities of 0.3.0 cover: a type and its fields on each line. Never add to it.
const RELEASED: &str = include_str!("fields-0.3.0.txt");

/// Each later field, and a task that uses only that field.
const ADDED: &[(&str, &str)] = &[
    ("ContainerSettings.unset_env", r#"{"settings": {"container": {"unsetEnv": ["A"]}}}"#),
    ("Settings.max_restarts", r#"{"settings": {"maxRestarts": 1}}"#),
    (
        "ContainerSettings.post_start",
        r#"{"settings": {"container": {"postStart": [{"command": []}]}}}"#,
    ),
    (
        "ContainerSettings.pre_stop",
        r#"{"settings": {"container": {"preStop": [{"command": []}]}}}"#,
    ),
    (
        "ContainerSettings.device_requests",
        r#"{"settings": {"container": {"deviceRequests": [{}]}}}"#,
    ),
    ("ContainerSettings.kvm", r#"{"settings": {"container": {"kvm": true}}}"#),
    ("MountSettings.remote", r#"{"settings": {"mounts": {"/a": {"remote": {}}}}}"#),
    (
        "MountSettings.read_only",
        r#"{"settings": {"mounts": {"/a": {"remote": {}, "readOnly": true}}}}"#,
    ),
    ("MountSettings.pool", r#"{"settings": {"mounts": {"/a": {"pool": {}}}}}"#),
    ("MountSettings.subpath", r#"{"settings": {"mounts": {"/a": {"subpath": "b"}}}}"#),
    ("Settings.attaches_terminal", r#"{"settings": {"attachesTerminal": true}}"#),
    (
        "ContainerSettings.image_volumes_of",
        r#"{"settings": {"container": {"imageVolumesOf": "a"}}}"#,
    ),
];

/// Later fields that ask for what released agents always do.
const IMPLIED: &[&str] = &["ContainerSettings.fresh_on_restart"];

/// Later fields that no agent gets. The gateway calculates released fields from them.
const GATEWAY_ONLY: &[&str] =
    &["Companion.has_separate_cpu_limit", "Companion.has_separate_memory_limit"];

/// `Type.field` for each field in the files that define a task.
fn fields() -> BTreeSet<String> {
    let files = [
        include_str!("../task.rs"),
        include_str!("../instance.rs"),
        include_str!("../identity.rs"),
    ];
    let mut all = BTreeSet::new();
    for definition in files.iter().flat_map(|code| code.split("\npub struct ").skip(1)) {
        let (name, body) = definition.split_once("\n}").unwrap().0.split_once(" {").unwrap();
        let own = body.lines().filter_map(|line| line.strip_prefix("    pub ")?.split_once(':'));
        all.extend(own.map(|(field, _)| format!("{name}.{field}")));
    }
    all
}

#[test]
fn each_new_field_needs_a_capability_that_released_agents_lack() {
    let mut left = fields();
    for (name, own) in RELEASED.lines().map(|line| line.split_once(' ').unwrap()) {
        assert!(own.split(' ').all(|field| left.remove(&format!("{name}.{field}"))), "{name}");
    }
    assert!(IMPLIED.iter().chain(GATEWAY_ONLY).all(|field| left.remove(*field)));
    for (field, task) in ADDED {
        let needs = serde_json::from_str::<Task>(task).unwrap().needs();
        // Later capabilities are appended to the enum.
        assert!(needs.last() > Some(&Capability::Site), "{field} has no new capability");
        assert!(left.remove(*field), "{field} does not exist");
    }
    assert!(
        left.is_empty(),
        "add {left:?} to `Task::needs`, with a new capability, and to `ADDED`"
    );
}

#[test]
fn an_instance_needs_what_its_companions_need() {
    let task =
        r#"{"companions": [{"options": {"settings": {"identity": {"tokens": {"a": {}}}}}}]}"#;
    assert_eq!(serde_json::from_str::<Task>(task).unwrap().needs(), [Capability::Identity].into());
    assert_eq!(Task::default().needs(), BTreeSet::new());
}
