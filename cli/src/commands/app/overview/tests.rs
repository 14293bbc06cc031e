//! How instances and steps become containers.

use palisade_client::stub::{Stub, client};
use palisade_workloads::api::{WorkloadResponse, WorkloadVersions};
use serde_json::{Value, json};

use super::*;
use crate::samples;

fn instance(number: u32, status: &Value) -> Value {
    json!({
        "id": format!("in_{number}"), "name": format!("shop-web-{number}"), "workload": "shop-web",
        "nodeName": "a", "address": "10.0.0.1", "version": number, "status": status,
        "ports": {"http": 8080, "admin": 20001, "shared": 20002},
    })
}

/// The container `web-1` with this status and this spec.
pub(in crate::commands::app) fn web(status: &Value, spec: &Value) -> Container {
    let instance = samples::sample(instance(1, status));
    let spec = samples::sample(spec.clone());
    Container::of_instance("shop", "web", &instance, &spec, Wanted::Up).pop().unwrap()
}

#[test]
fn a_container_has_an_exit_code_only_if_nothing_restarts_it() {
    let failed = json!({"phase": "failed", "restarts": 2, "lastExit": {"code": 3}});
    let killed = json!({"phase": "stopped", "code": "INSTANCE_STOPPED", "lastExit": {"signal": 9}});
    let never = json!({"restart": {"mode": "never"}});
    let blocked = json!({"phase": "failed", "message": "init task a", "lastExit": {"code": 3}});
    for (status, spec, expected) in [
        (&blocked, &never, (State::Created, Some(3))),
        (&failed, &never, (State::Exited, Some(3))),
        (&failed, &json!({"maxRestarts": 2}), (State::Exited, Some(3))),
        (&failed, &json!({"maxRestarts": 3}), (State::Restarting, None)),
        (&killed, &json!({}), (State::Exited, Some(137))),
        (&json!({"phase": "stopped", "lastExit": {}}), &never, (State::Restarting, None)),
        (&json!({"phase": "failed"}), &never, (State::Created, None)),
        (&json!({"phase": "lost"}), &never, (State::Dead, None)),
    ] {
        let container = web(status, spec);
        assert_eq!((container.state, container.exit_code), expected, "{status} {spec}");
    }
}

#[test]
fn only_ports_that_clients_can_reach_are_published() {
    let spec = json!({
        "ports": [
            {"name": "http", "containerPort": 80, "port": 8080},
            {"name": "admin", "containerPort": 81, "private": true},
            {"name": "shared", "containerPort": 82, "private": true},
        ],
        "routes": [{"tcp": 9000, "port": "shared"}],
    });
    let ports = web(&json!({"phase": "healthy"}), &spec).ports;
    let endpoints = Vec::from_iter(ports.iter().map(|port| port.endpoint().unwrap_or_default()));
    assert_eq!(endpoints, ["10.0.0.1:8080", "", "0.0.0.0:9000"]);
}

#[tokio::test]
async fn a_snapshot_has_steps_and_the_image_of_each_version() {
    let healthy = json!({"phase": "healthy"});
    let app = json!({
        "name": "shop", "tenant": "",
        "deploy": {"job": "j", "state": "failed", "steps": [{"name": "migrate", "output": {"exitCode": 7}}]},
        "members": [
            {"kind": "workload", "service": "web", "name": "shop-web", "state": "degraded"},
            {"kind": "step", "service": "migrate", "state": "failed", "job": "j", "image": "tool"},
        ],
        "instances": [instance(10, &healthy), instance(2, &healthy)],
    });
    let workload =
        json!({"spec": {"task": {"image": "new"}}, "status": {"instances": 2, "upToDate": 1}});
    let versions = json!({"items": [{"version": 2, "spec": {"task": {"image": "old"}}}]});
    let stub = Stub::new(vec![
        (200, samples::complete::<WorkloadResponse>(workload)),
        (200, samples::complete::<WorkloadVersions>(versions)),
    ]);
    let client = client(vec![stub.address()], Duration::from_secs(30));

    let overview = Overview::of(&client, AppRecord::sample(app)).await.unwrap();
    let found =
        overview.containers.iter().map(|found| (&*found.name, &*found.image, found.exit_code));
    let expected =
        [("migrate-1", "tool", Some(7)), ("web-2", "old", None), ("web-10", "new", None)];
    assert_eq!(Vec::from_iter(found), expected);

    let only = |service: &str| Selection::new(Target::default(), &[service.to_owned()]);
    assert!(overview.is_over(&only("migrate")) && !overview.is_over(&only("web")));
    assert!(only("db").check(&overview).is_err() && only("web").narrow(&overview, 3).is_err());

    let mut second = only("web");
    second.narrow(&overview, 2).unwrap();
    assert_eq!(second.among(&overview)[0].name, "web-10");
}

#[test]
fn a_service_that_its_deploy_has_not_reached_is_listed() {
    let member = json!({"kind": "workload", "service": "web", "state": "missing"});
    for (state, count) in [("failed", 1), ("deploying", 1), ("removing", 0), ("degraded", 0)] {
        let record = json!({"state": state, "members": [member]});
        let mut overview = Overview { app: AppRecord::sample(record), ..Overview::default() };
        overview.add_unstarted();
        assert_eq!(overview.containers.len(), count, "{state}");
    }
}
