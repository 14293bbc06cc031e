//! What `up` and `doctor` say about data without backups, and about the loss of a node.

use super::*;

fn risks(team: &Team) -> Value {
    team.lab.0.done(&admin(), "cluster.risks", &json!({}))
}

fn severity(site: &Site, check: &str) -> Value {
    let report = risks(&site.team);
    let found =
        report["findings"].as_array().unwrap().iter().find(|finding| finding["check"] == check);
    found.map(|finding| finding["severity"].clone()).unwrap_or_default()
}

#[test]
fn a_volume_needs_a_schedule_or_must_opt_out() {
    for (backup, is_risk) in
        [(Value::Null, true), (json!({}), true), (json!({"enabled": false}), false)]
    {
        let site = Site::new();
        assert!(!site.finds("volumes.no-backup"));
        let mut spec = db(1);
        spec["task"]["mounts"] =
            json!(["data", "wal"].map(|name| json!({"volume": name, "path": name})));
        spec["count"] = json!(1);
        spec["backup"] = backup;

        let app = json!({"app": "shop", "tenant": "lab", "workloads": [spec]});
        let plan = site.team.lab.0.call(&admin(), "apps.up", &app, true).unwrap();
        assert_eq!(
            plan["warnings"].to_string().contains("one copy and no backup"),
            is_risk,
            "{plan}"
        );

        site.team.lab.call("workloads.apply", spec);
        assert_eq!(site.finds("no scheduled backup: lab/db-1.data, lab/db-1.wal"), is_risk);
        assert_eq!(severity(&site, "volumes.no-backup") == "error", is_risk);
    }
}

#[test]
fn a_schedule_is_not_yet_a_backup() {
    let mut site = Site::new();
    assert_eq!(severity(&site, "volumes.first-backup"), "error");
    site.ok("backup", json!({}));
    assert_eq!(severity(&site, "volumes.first-backup"), Value::Null);

    let machine = risks(&site.team)["machines"][0].clone();
    assert_eq!(machine["instances"][0]["outlook"], "waitsForData", "{machine}");
    assert!(machine["data"][0]["lastBackupAt"].is_string(), "{machine}");
}

#[test]
fn replacements_share_the_capacity_that_is_left() {
    let mut team = Team::new();
    team.lab.call("tenants.setIsolation", json!({"enabled": false}));
    let spec = |name: &str, count: u32| json!({"name": name, "count": count, "task": {"command": ["web"]}, "resources": {"cpumem": {"memory-request": "400MB"}}});
    team.lab.call("workloads.apply", spec("web", 2));
    team.lab.0.node("n2", "");
    team.lab.0.settle();
    team.lab.call("workloads.apply", spec("other", 1));

    let machine = risks(&team)["machines"][0].clone();
    let instances = machine["instances"].as_array().unwrap();
    for outlook in ["replaced", "noCapacity"] {
        assert!(instances.iter().any(|instance| instance["outlook"] == outlook), "{machine}");
    }
}
