//! The cluster's backup setting.

use std::time::Duration;

use palisade_volumes::snapshots::plan_backup;

use super::*;

pub(super) fn set(site: &Site, input: &Value) -> palisade_contract::Result<Value> {
    let response = site.team.lab.0.call(&admin(), "backupSetting.set", input, false);
    site.team.lab.0.settle();
    response
}

pub(super) fn store(url: &str, digit: &str) -> Value {
    json!({"url": url, "stateKey": digit.repeat(64), "password": "another-password"})
}

/// A site with the setting, whose database has this `backup`.
fn site_with(backup: Value) -> Site {
    let site = Site::new();
    set(&site, &store("/nowhere", "a")).unwrap();
    let mut spec = db(1);
    spec["task"]["mounts"] =
        json!(["data", "wal"].map(|name| json!({"volume": name, "path": name})));
    spec["count"] = json!(1);
    spec["backup"] = backup;
    site.team.lab.call("workloads.apply", spec);
    site
}

fn coverage(site: &Site) -> Value {
    site.team.lab.0.done(&admin(), "backupSetting.coverage", &json!({}))
}

#[test]
fn a_tenants_volumes_are_backed_up_together_each_night_until_it_is_turned_off() {
    let site = site_with(Value::Null);
    let group = json!({
        "tenant": "lab", "volumes": [DATA, WAL], "schedule": "0 3 * * *", "stops": [], "lastBackupAt": null,
    });
    assert_eq!(coverage(&site), json!({"groups": [group], "omitted": []}));
    set(&site, &json!({"consistency": "stop"})).unwrap();
    assert_eq!(coverage(&site)["groups"][0]["stops"], json!(["db-1"]));
    let next =
        || site.team.lab.call("volumes.get", json!({"volume": DATA}))["nextBackupAt"].clone();
    assert!(next().as_str().unwrap().contains("T03:00:00"));

    site.team.lab.0.done(&admin(), "backupSetting.disable", &json!({}));
    site.team.lab.0.settle();
    assert_eq!(next(), Value::Null);
}

#[test]
fn a_spec_opts_out_or_takes_only_the_schedule() {
    let opted_out = coverage(&site_with(json!({"enabled": false})));
    assert_eq!(opted_out["groups"], json!([]));
    assert_eq!(opted_out["omitted"][0]["reason"], "its spec opts out");

    let mut site = site_with(json!({"volumes": ["data"], "consistency": "live"}));
    assert_eq!(coverage(&site)["groups"][0]["stops"], json!([]));
    assert_eq!(coverage(&site)["omitted"][0]["name"], WAL);
    set(&site, &json!({"schedule": "* * * * *"})).unwrap();
    site.team.lab.0.pass(Duration::from_secs(60));
    site.team.lab.0.settle();
    site.finish();
    assert_eq!(Vec::from_iter(site.stored.keys().map(|(_, name)| name.as_str())), [DATA]);
}

#[test]
fn a_spec_inherits_what_it_leaves_out() {
    let site = site_with(Value::Null);
    set(&site, &json!({"timeZone": "Europe/Berlin", "consistency": "stop"})).unwrap();
    let mut spec = db(1);
    spec["name"] = json!("other");
    spec["backup"] = json!({"schedule": "@hourly", "keep": {"monthly": 12, "weekly": 0}});
    site.team.lab.call("workloads.apply", spec);

    let stored = site.team.lab.call("workloads.get", json!({"workload": "other"}));
    let wanted = json!({
        "schedule": "@hourly", "timeZone": "Europe/Berlin", "consistency": "stop",
        "keep": {"last": 3, "hourly": 0, "daily": 7, "weekly": 0, "monthly": 12},
    });
    assert_eq!(stored["spec"]["backup"], wanted);
}

#[test]
fn a_services_schedule_stops_nothing_and_takes_the_volumes_under_the_setting_along() {
    let site = site_with(json!({"schedule": "@hourly"}));
    assert_eq!(coverage(&site)["groups"][0]["stops"], json!([]));

    let view = site.team.lab.0.view();
    let own = VOLUMES.get(&view, &"vol_a".to_owned()).unwrap().unwrap().value;
    let sibling =
        json!({"id": "vol_c", "tenant": "lab", "name": "media", "used": true, "createdAtMs": 1});
    let volumes = vec![own, serde_json::from_value(sibling).unwrap()];
    let planned = plan_backup(&mut palisade_state::Tx::new(view), volumes, Some("@hourly"));
    assert_eq!(planned.unwrap(), ["vol_a", "vol_c"]);
}

#[test]
fn a_failed_backup_is_retried_with_a_growing_delay_only_while_one_is_overdue() {
    const MINUTE_MS: u64 = 60_000;
    let id = "vol_a".to_owned();
    let wall_ms = |site: &Site| site.team.lab.0.view().clock().wall_ms;
    let row = |site: &Site| VOLUMES.get(&site.team.lab.0.view(), &id).unwrap().unwrap().value;
    let minutes_to_next = |site: &Site| {
        (row(site).upkeep.next_backup_ms.unwrap() - wall_ms(site)).div_ceil(MINUTE_MS)
    };

    let mut site = Site::new();
    site.ok("backup", json!({}));
    let scheduled = minutes_to_next(&site);
    site.fails = |work| matches!(work, Work::Snapshot { .. });
    assert_ne!(site.run("backup", json!({})), "");
    assert_eq!(minutes_to_next(&site), scheduled);

    for (overdue, delay) in [(600, 240), (40, 40), (1, 5)] {
        let mut volume = row(&site);
        volume.upkeep.backup_due_ms = Some(wall_ms(&site) - overdue * MINUTE_MS);
        block_on(site.team.lab.0.cx.commit(|tx| Ok(tx.put(&VOLUMES, &id, &volume)?))).unwrap();
        assert_ne!(site.run("backup", json!({})), "");
        assert_eq!(minutes_to_next(&site), delay);
    }

    site.fails = |_| false;
    site.team.lab.0.pass(Duration::from_mins(5));
    site.team.lab.0.settle();
    site.finish();
    assert_eq!(site.passes, 2);
    assert!(row(&site).upkeep.backup_due_ms > Some(wall_ms(&site)));
}

#[test]
fn its_rules_apply_only_to_the_backups_that_were_made_under_them() {
    let mut site = site_with(Value::Null);
    site.fails = |work| match work {
        Work::Expire { keep, like, .. } => keep.is_empty() || !like.is_of_setting,
        _ => false,
    };
    assert_eq!(site.run("backup", json!({"consistency": "live"})), "", "VOL-9");
}

#[test]
fn it_keeps_its_key_the_stores_password_and_the_way_to_backups() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    assert_eq!(set(&site, &store("/nowhere", "a")).unwrap()["usesPassword"], false);
    for (input, refusal) in [
        (store("/nowhere", "b"), "another recovery file"),
        (store("/elsewhere", "a"), "already has the store default"),
    ] {
        let error = set(&site, &input).unwrap_err();
        assert!(error.detail.contains(refusal), "{error}");
    }

    let mut replacement = store("/nowhere", "b");
    replacement["newKey"] = json!(true);
    set(&site, &replacement).unwrap();
    set(&site, &store("/nowhere", "b")).unwrap();
}
