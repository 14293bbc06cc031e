//! What keeps a removal or a held operation from doing harm: `SAFE-3`, `SAFE-5` and `SAFE-7`, with all built-in modules.

use palisade_contract::Code;
use serde_json::{Value, json};

use crate::world::{Lab, Team, VICTIM, admin, place};

fn web(program: &str) -> Value {
    json!({"name": "web", "task": {"command": [program]}})
}

/// A pipeline whose task waits for an approval.
fn gated(task: &Value) -> Value {
    let mut step = json!({"name": "task", "after": ["gate"], "task": {"command": ["x"]}});
    step.as_object_mut().unwrap().extend(task.as_object().unwrap().clone());
    json!({"name": "p", "steps": [{"name": "gate", "approvals": 1}, step]})
}

/// Leaves the volume `db-1.data` without a workload. No node can take its instance, so no agent has to stop it.
pub(super) fn detached_volume(lab: &Lab) -> Value {
    let task = json!({"command": ["db"], "mounts": [{"volume": "data", "path": "data"}]});
    let spec = json!({"name": "db", "task": task, "placement": {"includes": ["nowhere"]}});
    lab.call("workloads.apply", spec.clone());
    lab.call("workloads.remove", json!({"workload": "db"}));
    spec
}

#[test]
fn a_tenant_is_not_deleted_while_it_has_anything_to_lose() {
    let mut schedule = gated(&json!({}));
    schedule["schedule"] = json!({"cron": "@daily"});
    type Furnish<'a> = &'a dyn Fn(&mut Lab);
    let cases: [(&str, Furnish); 5] = [
        ("1 volume (db-1.data)", &|lab| drop(detached_volume(lab))),
        ("1 secret (key)", &|lab| {
            drop(lab.call("secrets.set", json!({"secret": "key", "value": "x"})))
        }),
        ("1 schedule (p)", &|lab| drop(lab.call("schedules.apply", schedule.clone()))),
        ("1 unfinished job (jb", &|lab| drop(lab.call("jobs.run", gated(&json!({}))))),
        ("1 node (own)", &|lab| drop(lab.0.node("own", "lab"))),
    ];
    for (loss, create) in cases {
        let mut lab = Lab::new();
        create(&mut lab);
        let refusal = lab.refusal("tenants.remove", json!({}));
        assert!(refusal.starts_with(&format!("tenant lab has {loss}")), "SAFE-3: {refusal}");
        lab.call("tenants.remove", json!({"force": true}));
    }
}

#[test]
fn credentials_and_history_do_not_keep_a_tenant() {
    let team = Team::new();
    let job = team.submit("jobs.run", &gated(&json!({})));
    team.lab.call("jobs.cancel", json!({ "job": job }));
    assert_eq!(team.lab.call("tenants.remove", json!({}))["state"], "deleting");
}

#[test]
fn the_refusal_lists_every_loss_and_only_the_tenants_own() {
    let place = place();
    let refused = place.world.call(&admin(), "tenants.remove", &json!({"tenant": VICTIM}), false);
    let detail = refused.unwrap_err().detail;
    for loss in [
        "1 workload with 2 instances (ledger)",
        "2 volumes (ledger-1.data, ledger-2.data)",
        "2 secrets (ledger-hook, ledger-password)",
        "1 subscription (ledger-pager)",
        "1 node (vault-1)",
        &format!("1 unfinished job ({})", place.victim.job),
    ] {
        assert!(detail.contains(loss), "SAFE-3: {loss} is not in: {detail}");
    }
}

#[test]
fn a_held_deploy_does_not_undo_a_later_change() {
    let mut counted = web("v2");
    counted["count"] = json!(1);
    for (spec, method, input) in [
        (web("v2"), "workloads.stop", json!({"workload": "web"})),
        (counted, "workloads.scale", json!({"workload": "web", "count": 0})),
        (
            web("v2"),
            "workloads.apply",
            json!({"name": "web", "task": {"command": ["v1"]}, "priority": 5}),
        ),
    ] {
        let team = Team::new();
        team.lab.call("workloads.apply", web("v1"));
        let job = team.deploy(&spec);
        team.lab.call(method, input);
        let wanted = team.web();
        team.approve();
        assert_eq!(team.web(), wanted, "SAFE-5: {method}");
        let error = team.lab.call("jobs.get", json!({ "job": job }))["error"].clone();
        assert!(error.to_string().contains("the plan is stale: web was changed"), "{error}");
    }
}

#[test]
fn a_held_deploy_without_a_count_keeps_a_later_scale() {
    let team = Team::new();
    team.lab.call("workloads.apply", web("v1"));
    team.deploy(&web("v2"));
    team.lab.call("workloads.scale", json!({"workload": "web", "count": 3}));
    team.approve();
    assert_eq!((&team.web()["count"], &team.web()["task"]["command"]), (&json!(3), &json!(["v2"])));
}

#[test]
fn a_held_deploy_does_not_replace_a_recreated_workload() {
    let team = Team::new();
    let idle = |program: &str| json!({"name": "web", "count": 0, "task": {"command": [program]}});
    team.lab.call("workloads.apply", idle("v1"));
    team.deploy(&idle("v2"));
    team.lab.call("workloads.remove", json!({"workload": "web"}));
    team.lab.call("workloads.apply", idle("other"));
    team.approve();
    assert_eq!(team.web()["task"]["command"], json!(["other"]), "SAFE-5");
}

#[test]
fn a_held_removal_does_not_undo_a_later_change() {
    let secret = |value: &str| json!({"secret": "key", "value": value});
    for (change, [first, later], removal, input) in [
        ("workloads.apply", ["v1", "v2"].map(web), "workloads.remove", json!({"workload": "web"})),
        ("secrets.set", ["a", "b"].map(secret), "secrets.remove", json!({"secret": "key"})),
    ] {
        let team = Team::new();
        team.lab.call(change, first);
        let request = json!({"calls": [{"method": removal, "input": input}], "required": 1});
        team.submit("approvals.create", &request);
        team.lab.call(change, later);
        let ended = team.approve();
        assert_eq!(ended["state"], "failed", "SAFE-5: {removal}");
        assert!(ended.to_string().contains("was changed after approval was requested"), "{ended}");
        team.submit("approvals.create", &request);
        assert_eq!(team.approve()["state"], "released");
    }
}

#[test]
fn a_held_policy_does_not_replace_a_later_one() {
    let mut team = Team::new();
    team.requester = team.lab.0.token("boss", "tenant-admin", "lab").0;
    let on = |seconds: u64| json!({"mode": "on", "thresholds": [{"size": 1, "required": 1}], "lifeSeconds": seconds});
    team.lab.call("approvalPolicies.set", on(3600));
    team.submit("approvalPolicies.set", &json!({"tenant": "lab", "mode": "off"}));
    team.lab.call("approvalPolicies.set", on(1800));
    assert_eq!(team.approve()["state"], "failed", "SAFE-5");
    assert_eq!(team.lab.call("approvalPolicies.get", json!({}))["mode"], "on");
}

#[test]
fn a_secret_that_unfinished_work_will_need_is_removed_only_by_force() {
    let task = json!({"command": ["x"], "env": {"KEY": {"secret": "key"}}});
    for is_deploy in [false, true] {
        let team = Team::new();
        let set = || team.lab.call("secrets.set", json!({"secret": "key", "value": "x"}));
        set();
        let job = match is_deploy {
            true => team.deploy(&json!({"name": "web", "task": task})),
            false => team.submit("jobs.run", &gated(&json!({ "task": task }))),
        };
        let refusal = team.lab.refusal("secrets.remove", json!({"secret": "key"}));
        assert_eq!(refusal, format!("secret key is needed by job/{job}"), "SAFE-7");
        team.lab.call("secrets.remove", json!({"secret": "key", "force": true}));
        set();
        team.lab.call("jobs.cancel", json!({ "job": job }));
        team.lab.call("secrets.remove", json!({"secret": "key"}));
    }
}

#[test]
fn a_volume_that_a_held_deploy_will_mount_is_removed_only_by_force() {
    let team = Team::new();
    let job = team.deploy(&detached_volume(&team.lab));
    let refusal = team.lab.refusal("volumes.remove", json!({"volume": "db-1.data"}));
    assert_eq!(refusal, format!("volume db-1.data is needed by job/{job}"), "SAFE-7");
    team.lab.call("volumes.remove", json!({"volume": "db-1.data", "force": true}));
}

#[test]
fn a_pool_that_work_will_need_is_removed_only_by_force() {
    let team = Team::new();
    let pools = |method: &str, input: Value| team.lab.0.call(&admin(), method, &input, false);
    for name in ["gpu", "spare"] {
        pools("pools.apply", json!({ "name": name })).unwrap();
    }
    let in_pool = |name: &str| json!({"name": name, "pool": "gpu", "task": {"command": ["x"]}});
    team.lab.call("workloads.apply", in_pool("web"));
    let mut pipeline = gated(&json!({"pool": "gpu"}));
    let mut jobs = [team.deploy(&in_pool("api")), team.submit("jobs.run", &pipeline)];
    jobs.sort();
    pipeline["schedule"] = json!({"cron": "@daily"});
    team.lab.call("schedules.apply", pipeline);
    let [first, second] = jobs.map(|id| format!("job/{id}"));
    let all =
        [&first, &second, "schedule/p", "workload/web"].map(|one| format!("{one} of tenant lab"));
    let refusal = pools("pools.remove", json!({"name": "gpu"})).unwrap_err().detail;
    assert_eq!(refusal, format!("pool gpu is needed by {}", all.join(", ")), "SAFE-7");
    pools("pools.remove", json!({"name": "spare"})).unwrap();
    pools("pools.remove", json!({"name": "gpu", "force": true})).unwrap();
}

#[test]
fn the_output_of_a_fleet_command_is_only_for_those_who_may_run_one() {
    use futures::executor::block_on;
    use palisade_contract::{
        SessionId,
        command::{Answer, CommandResult},
    };
    let Lab(world) = Lab::new();
    let run = json!({"command": ["id"], "target": {"nodes": ["n1"]}});
    let operation = json!({"operation": world.done(&admin(), "fleet.run", &run)["id"]});
    world.settle();
    let (port, node) = (world.cx.ports.deliveries.get().unwrap(), world.nodes().remove(0));
    let id = port.due(&world.view(), &node).unwrap().remove(0).id;
    let session = (&node, &SessionId::mint(&*world.cx.rt));
    let data = json!({"exitCode": 0, "stdout": "marker", "stderr": "marker"});
    let done = Answer::Succeeded(CommandResult { data, ..CommandResult::default() });
    let fence = palisade_state::Fence::NONE;
    block_on(world.cx.commit(|tx| port.send(tx, &id, session, fence, false).map(drop))).unwrap();
    block_on(world.cx.commit(|tx| port.answered(tx, &id, session, &done))).unwrap();
    world.pass(std::time::Duration::from_secs(1));
    world.settle();
    for (method, input) in [
        ("fleet.results", operation),
        ("commands.list", json!({})),
        ("commands.get", json!({"command": id})),
    ] {
        for role in ["viewer", "operator", "cluster-admin"] {
            let shown = world.done(&crate::world::somebody(role, ""), method, &input).to_string();
            assert!(shown.contains("succeeded"), "{shown}");
            assert_eq!(shown.contains("marker"), role == "cluster-admin", "{role}: {shown}");
        }
    }
}

#[test]
fn only_an_admin_changes_or_removes_a_secret_of_the_control_plane() {
    use crate::world::somebody;

    let Lab(world) = Lab::new();
    for (tenant, owner) in [("", admin()), ("lab", somebody("tenant-admin", "lab"))] {
        let first =
            json!({"secret": "bmc", "tenant": tenant, "value": "a", "controlPlaneOnly": true});
        world.done(&owner, "secrets.set", &first);
        for (method, input) in [
            ("secrets.set", first),
            ("secrets.set", json!({"secret": "bmc", "tenant": tenant, "value": "b"})),
            ("secrets.remove", json!({"secret": "bmc", "tenant": tenant, "force": true})),
        ] {
            for operator in [somebody("operator", ""), somebody("operator", tenant)] {
                let error = world.call(&operator, method, &input, false).unwrap_err();
                assert_eq!(error.code, Code::AccessDenied, "SEC-17: {method} {input}");
            }
            world.done(&owner, method, &input);
        }
    }
}
