//! Records for the tests of functions that only read a few of their fields.

use palisade_apps::api::{AppSnapshot, DeployRecord, MemberRecord, State};
use palisade_workloads::api::{
    InstanceCondition, InstanceResponse, VolumeStatus, WorkloadResponse, WorkloadStatus,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// A record with the required fields of `base`, and these changes.
fn record<T: DeserializeOwned>(mut base: Value, changes: Value) -> T {
    let Value::Object(changes) = changes else { panic!("{changes} is no object") };
    base.as_object_mut().unwrap().extend(changes);
    serde_json::from_value(base).unwrap()
}

pub(crate) fn deploy(version: u64, state: State, created_at: &str) -> DeployRecord {
    DeployRecord {
        version,
        state: state.into(),
        created_at: created_at.to_owned(),
        ..DeployRecord::default()
    }
}

pub(crate) fn member(service: &str, healthy: u32) -> MemberRecord {
    let base = json!({ "kind": "workload", "name": "", "state": "", "desired": 0, "message": "", "hasImageData": false });
    record(base, json!({ "service": service, "healthy": healthy }))
}

pub(crate) fn instance(deploy: u64) -> InstanceResponse {
    let base = json!({
        "id": format!("in_{:026}", 1), "name": "", "workload": "", "workloadId": format!("wl_{:026}", 1), "tenant": "",
        "nodeName": "", "address": "", "ports": {}, "version": 1, "createdAt": "", "revision": 1,
        "status": InstanceCondition::default(),
    });
    record(base, json!({ "deploy": deploy }))
}

pub(crate) fn workload(name: &str, wanted: &str, status: &WorkloadStatus) -> WorkloadResponse {
    let base = json!({
        "id": format!("wl_{:026}", 1), "tenant": "", "pool": "", "version": 1, "count": 1, "createdAt": "", "updatedAt": "",
        "revision": 1, "spec": { "name": name, "task": { "command": ["true"] } },
    });
    record(base, json!({ "name": name, "wanted": wanted, "status": status }))
}

pub(crate) fn snapshot(changes: Value) -> AppSnapshot {
    let base = json!({
        "id": "", "createdAt": "", "createdBy": "", "cause": "manual", "message": "", "deploy": 1, "bytes": 0, "pauseMs": 0,
        "volumes": [], "leftOut": [],
    });
    record(base, changes)
}

pub(crate) fn volume(changes: Value) -> VolumeStatus {
    let base = json!({
        "id": "", "name": "", "tenant": "", "instance": "", "nodeName": "", "state": "attached", "message": "", "used": true,
        "backupLate": false, "createdAt": "", "revision": 1,
    });
    record(base, changes)
}

pub(crate) fn standby(state: &str, is_ready: bool) -> Value {
    json!({ "nodeName": "", "state": state, "ready": is_ready, "lagMs": 5000, "message": "" })
}
