//! An omitted field, a wrong clock or a restore does not widen access or lose usage.

use futures::executor::block_on;
use palisade_contract::Code;
use palisade_state::Table;
use serde_json::{Value, json};

use crate::world::{Lab, admin};

const DAY_MS: u64 = 86_400_000;

fn put(lab: &Lab, table: &'static str, key: &str, row: &Value) {
    let table = Table::<String, Value>::new(table, &[]);
    block_on(lab.0.cx.commit(|tx| Ok(tx.put(&table, &key.to_owned(), row)?))).unwrap();
}

#[test]
fn the_clusters_scope_grants_no_role_in_every_tenant() {
    let world = Lab::new().0;
    world.done(&admin(), "principals.create", &json!({"name": "x", "tenant": "_"}));
    let token = |role| json!({"name": "x", "roles": [role], "secretSha256": "a".repeat(64)});
    let rule = json!({"name": "x", "provider": "p", "claims": ["a=b"], "role": "operator"});
    for (method, input, is_refused) in [
        ("apiTokens.create", token("operator"), true),
        ("apiTokens.create", token("cluster-admin"), false),
        ("roleBindings.create", json!({"principal": "x", "role": "operator"}), true),
        ("signinRules.create", rule, true),
    ] {
        for field in ["tenant", "defaultTenant"] {
            let mut input = input.clone();
            input[field] = json!("_");
            let code = world.call(&admin(), method, &input, true).err().map(|error| error.code);
            assert_eq!(code, is_refused.then_some(Code::InvalidInput), "{method} {input}");
        }
    }
}

#[test]
fn a_pool_is_not_opened_by_omission() {
    let world = Lab::new().0;
    let strict = json!({"name": "p", "owner": "lab", "class": "metal", "sharing": "dedicated",
        "policy": {"tenants": {"runAsRoot": false}}});
    world.done(&admin(), "pools.apply", &strict);
    for field in ["owner", "sharing", "policy", "class"] {
        let mut input = strict.clone();
        input.as_object_mut().unwrap().remove(field);
        let applied = world.call(&admin(), "pools.apply", &input, true);
        assert_eq!(applied.is_ok(), field == "class", "{field}");
    }
    let open = json!({"name": "p", "sharing": "shared", "policy": {"tenants": {}}});
    assert_eq!(world.done(&admin(), "pools.apply", &open)["owner"], "");
}

#[test]
fn a_policy_does_not_need_fewer_approvals_by_omission() {
    let lab = Lab::new();
    for (required, is_accepted) in [(2, false), (1, true)] {
        let thresholds = json!([{"size": 1, "required": required}]);
        lab.call("approvalPolicies.set", json!({"mode": "on", "thresholds": thresholds}));
        let set = lab.try_call("approvalPolicies.set", json!({"mode": "on", "lifeSeconds": 600}));
        assert_eq!(set.is_ok(), is_accepted);
    }
}

/// `TEN-10`
#[test]
fn a_new_epoch_skips_the_users_that_were_assigned_after_the_backup() {
    let lab = Lab::new();
    let of_another_epoch = json!({"isolateNew": true, "uidsAssigned": 1, "epoch": 7});
    put(&lab, "tenancy_settings", "cluster", &of_another_epoch);
    let [first, second] = ["a", "b"].map(|name| {
        let tenant = lab.0.done(&admin(), "tenants.create", &json!({"name": name}));
        tenant["isolation"]["uid"].as_u64().unwrap()
    });
    assert!(first > 2_100_010_000 && second == first + 1, "{first} {second}");
}

fn sample(lab: &Lab, gib: u64) {
    let volume = json!({"id": "v", "tenant": "lab", "name": "db-1.data", "nodeName": "",
                "createdAtMs": 1});
    let mut volume: palisade_instances::volumes::VolumeRow =
        serde_json::from_value(volume).unwrap();
    volume.upkeep.bytes = Some(gib << 30);
    put(lab, "workload_volumes", "v", &json!(volume));
    block_on(lab.0.cx.commit(|tx| Ok(tx.enqueue("usage.volumes", "sample")?))).unwrap();
    lab.0.settle();
}

fn change(lab: &Lab, count: u64) {
    let spec = json!({"name": "web", "count": count, "task": {"command": ["x"]},
                "resources": {"cpumem": {"cpu-request": 0.25}}});
    lab.call("workloads.apply", spec);
    sample(lab, count);
}

#[test]
fn a_clock_that_was_ahead_bills_no_future_day_and_erases_no_past_one() {
    for days in [20, 800] {
        let lab = Lab::new();
        let usage = || lab.call("dailyUsage.list", json!({}))["items"].as_array().unwrap().clone();
        let past = json!({"tenant": "lab", "day": "2023-11-01", "gibHours": 1.0});
        put(&lab, "usage_volume_days", "lab/2023-11-01", &past);
        change(&lab, 1);
        lab.0.store.set_clock_ahead(days * DAY_MS);
        change(&lab, 2);
        lab.0.store.correct_clock().unwrap();
        sample(&lab, 2);
        let found = Vec::from_iter(usage().iter().map(|one| one["day"].clone()));
        assert_eq!(found, ["2023-11-01", "2023-11-14"], "{days}");
        lab.0.store.set_clock_ahead(2 * DAY_MS);
        let next = &usage()[2];
        assert_eq!(json!([next["cpuHours"], next["volumeGibHours"]]), json!([12.0, 48.0]));
    }
}

#[test]
fn a_clock_that_was_ahead_does_not_bill_the_rest_of_the_day() {
    const HOUR_MS: u64 = DAY_MS / 24;
    // The store's clock starts at 22:13.
    for ahead_ms in [HOUR_MS * 3 / 2, 20 * DAY_MS, 800 * DAY_MS] {
        let lab = Lab::new();
        change(&lab, 1);
        lab.0.store.set_clock_ahead(ahead_ms);
        change(&lab, 2);
        change(&lab, 3);
        lab.0.store.correct_clock().unwrap();
        for hours in [0_u32, 1] {
            lab.0.store.set_clock_ahead(u64::from(hours) * HOUR_MS);
            sample(&lab, 3);
            let today = lab.call("dailyUsage.list", json!({}))["items"][0].take();
            for (field, rate) in [("cpuHours", 0.75), ("volumeGibHours", 3.0)] {
                let excess = today[field].as_f64().unwrap() - rate * f64::from(hours);
                assert!(excess.abs() < 0.01, "{ahead_ms} {hours}: {today}");
            }
        }
    }
}
