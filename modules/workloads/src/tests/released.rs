//! The released spec type reads and writes what its successor does.
#![expect(deprecated, reason = "it is under test")]

use super::*;
use crate::spec::{Spec, WorkloadSpec};

#[test]
fn a_released_spec_converts_both_ways_and_loses_nothing() {
    let task = json!({
        "image": "a:1", "env": {"A": {"secret": "a"}}, "files": {"/a": "a"}, "container": {"init": true},
        "mounts": [{"volume": "v", "path": "/v", "readOnly": true}],
    });
    let written = with(web(2), &json!({"task": task, "requires": ["db"], "priority": 3}));
    let old: Spec = serde_json::from_value(written.clone()).unwrap();
    let new: WorkloadSpec = serde_json::from_value(written).unwrap();
    assert_eq!(json!(old), json!(new));
    assert_eq!((old.task.files.len(), old.task.secrets().count(), old.can_surge()), (1, 1, false));
    assert_eq!(WorkloadSpec::from(old), new);
    let bare: WorkloadSpec = serde_json::from_value(json!({"name": "a", "task": {}})).unwrap();
    assert_eq!(WorkloadSpec::new("a", Default::default()), bare);
}
