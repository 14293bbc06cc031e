//! Bringing deleted volumes back.

use palisade_contract::volumes::VolumeReports;

use super::*;

fn trashed(name: &str) -> Value {
    json!({"label": {"name": name, "tenant": "lab"}, "trashMs": [1, 2]})
}

fn report_disks(site: &Site, disks: &Value) {
    let world = &site.team.lab.0;
    let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "n1").unwrap().unwrap();
    let report = json!({"disks": disks, "after": "", "isLast": true}).to_string();
    let (cx, session) = (&world.cx, node.session.unwrap().id);
    let reports = cx.service::<dyn VolumeReports>().unwrap();
    block_on(cx.commit(|tx| reports.report(cx, tx, (&node.id, &session), report.as_bytes())))
        .unwrap();
}

#[test]
fn a_volume_that_comes_back_knows_its_last_backup() {
    for (verb, input, lineage, expected) in [
        ("undelete", json!({}), "vol_a", json!("00000002")),
        ("undelete", json!({}), "another", Value::Null),
        ("restore", json!({}), "vol_a", json!("00000002")),
        ("restore", json!({"switch": true}), "vol_a", json!("00000002")),
    ] {
        let mut site = Site::new();
        site.ok("backup", json!({}));
        site.ok("backup", json!({}));
        for id in ["vol_a", "vol_b"].map(str::to_owned) {
            block_on(site.team.lab.0.cx.commit(|tx| Ok(tx.delete(&VOLUMES, &id)?))).unwrap();
        }
        let mut disk = trashed(DATA);
        disk["label"]["lineage"] = json!(lineage);
        report_disks(&site, &json!({"vol_a": disk}));

        site.ok(verb, input.clone());

        let volume = site.team.lab.call("volumes.get", json!({"volume": DATA}));
        assert_eq!(volume["lastBackup"], expected, "{verb} {input}, {lineage}: {volume}");
    }
}

#[test]
fn an_undelete_names_the_related_volumes_that_stay_in_the_trash() {
    let mut site = Site::new();
    let disks = json!({"vol_x": trashed("pg-1.data"), "vol_y": trashed("pg-1.wal"), "vol_z": trashed("pg-2.wal")});
    report_disks(&site, &disks);

    let mut undelete = |name| {
        let job = site.team.lab.call("volumes.undelete", json!({"volume": name}));
        site.finish();
        site.team.lab.call("jobs.steps", json!({"job": job["id"]})).to_string()
    };
    let first = undelete("pg-1.data");
    assert!(first.contains("`palisade volume undelete pg-1.wal --tenant lab`"), "{first}");
    let second = undelete("pg-1.wal");
    assert!(second.contains("is back") && !second.contains("trash"), "{second}");
}

#[test]
fn volumes_that_were_deleted_together_are_switched_to_together() {
    for (wal_trashed_ms, is_refused) in [(900, true), (3_600_000, false)] {
        let mut site = Site::new();
        let mut wal = trashed(WAL);
        wal["trashMs"] = json!([wal_trashed_ms, 7_200_000]);
        let mut disks = json!({"vol_x": trashed(DATA), "vol_y": wal});
        report_disks(&site, &disks);
        for id in ["vol_x", "vol_y"] {
            site.team.lab.call("volumes.undelete", json!({"volume": id}));
            // The node's report can arrive before its answer.
            site.team.lab.0.settle();
            disks[id]["trashMs"].take();
            report_disks(&site, &disks);
            site.finish();
        }

        let switched = site.team.lab.try_call("volumes.switch", json!({"volume": "vol_x"}));

        let refusal = switched.err().map(|error| error.detail).unwrap_or_default();
        assert_eq!(refusal.contains("from the same moment"), is_refused, "{refusal}");
    }
}
