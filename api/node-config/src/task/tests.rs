//! Checks that no agent gets a task with a field that it would ignore.

use super::*;

/// The fields that the oldest agent in the upgrade window knows: a type and its fields on each line. Add to it only
/// when the window moves.
const KNOWN: &str = include_str!("fields-0.8.0.txt");

/// Each later field as `Type.field`, the capability of its release, and the JSON of a task that uses only that field.
const ADDED: &[(&str, Capability, &str)] = &[];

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

fn needs(task: &str) -> BTreeSet<Capability> {
    serde_json::from_str::<Task>(task).unwrap().needs()
}

#[test]
fn each_new_field_needs_the_capability_of_its_release() {
    let mut left = fields();
    for (name, own) in KNOWN.lines().map(|line| line.split_once(' ').unwrap()) {
        assert!(own.split(' ').all(|field| left.remove(&format!("{name}.{field}"))), "{name}");
    }
    for (field, release, task) in ADDED {
        assert!(needs(task).contains(release), "`Task::needs` ignores {field}");
        assert!(left.remove(*field), "{field} does not exist");
    }
    assert!(
        left.is_empty(),
        "add {left:?} to `Task::needs`, with the capability of this release, and to `ADDED`"
    );
}

#[test]
fn a_task_needs_what_only_some_machines_can_do() {
    use Capability::{
        DeviceRequests, Failover, InstantSnapshots, Network, RemoteVolumes, Subpaths,
    };
    let cases: [(&str, &[Capability]); 7] = [
        (r#"{"maxRestarts": 1, "attachesTerminal": true, "container": {"kvm": true}}"#, &[]),
        (r#"{"clusterNetwork": true}"#, &[Network]),
        (r#"{"container": {"deviceRequests": [{}]}}"#, &[DeviceRequests]),
        (r#"{"mounts": {"/a": {"remote": {}}}}"#, &[RemoteVolumes]),
        (r#"{"mounts": {"/a": {"pool": {}}}}"#, &[Failover]),
        (r#"{"mounts": {"/a": {"pool": {"isInstant": true}}}}"#, &[Failover, InstantSnapshots]),
        (r#"{"mounts": {"/a": {"subpath": "b"}}}"#, &[Subpaths]),
    ];
    for (settings, expected) in cases {
        let task = format!(r#"{{"settings": {settings}}}"#);
        assert_eq!(Vec::from_iter(needs(&task)), expected, "{settings}");
    }
}

#[test]
fn an_instance_needs_what_its_companions_need() {
    let task = r#"{"companions": [{"options": {"settings": {"clusterNetwork": true}}}]}"#;
    assert_eq!(needs(task), [Capability::Network].into());
    assert_eq!(Task::default().needs(), BTreeSet::new());
}
