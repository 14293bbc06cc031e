//! Undeleting some of the volumes that belong together.

use palisade_contract::volumes::VolumeReports;

use super::*;

#[test]
fn an_undelete_names_the_related_volumes_that_stay_in_the_trash() {
    let mut site = Site::new();
    let world = &site.team.lab.0;
    let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "n1").unwrap().unwrap();
    let trashed = |name| json!({"label": {"name": name, "tenant": "lab"}, "trashMs": [1, 2]});
    let disks = json!({"vol_x": trashed("pg-1.data"), "vol_y": trashed("pg-1.wal"), "vol_z": trashed("pg-2.wal")});
    let report = json!({"disks": disks, "after": "", "isLast": true}).to_string();
    let (cx, session) = (&world.cx, node.session.unwrap().id);
    let reports = cx.service::<dyn VolumeReports>().unwrap();
    block_on(cx.commit(|tx| reports.report(cx, tx, (&node.id, &session), report.as_bytes())))
        .unwrap();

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
