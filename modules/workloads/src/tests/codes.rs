//! The codes beside our texts, and the rows of 0.6.0 that lack them.

use palisade_contract::rebuild::Rebuild;
use palisade_node_config::disks::{AWAITED, WAIT_LABEL};

use super::{
    cluster::{Cluster, spec},
    *,
};
use crate::records::{VERSIONS, VersionReason, VersionRow};

fn stored_versions(world: &World) -> Vec<VersionRow> {
    VERSIONS.behind(&world.bench.view(), "").map(|row| row.unwrap().1.value).collect()
}

#[test]
fn a_version_has_the_same_reason_with_its_code_and_without() {
    use VersionReason::{Apply, AutoRevert, Resume, Rollback, Scale, Start, Stop};
    let cluster = Cluster::running(&json!({}));
    cluster.apply(spec("crash", &json!({})));
    cluster.pass(10);
    cluster.act("resume");
    cluster.call("rollback", &json!({"to": 1})).unwrap();
    cluster.pass(30);
    cluster.apply(spec("crash", &json!({"update": {"autoRevert": true}})));
    cluster.pass(30);
    cluster.call("scale", &json!({"count": 4})).unwrap();
    cluster.act("stop");
    cluster.act("start");

    let rows = stored_versions(&cluster.world);
    let expected =
        [Apply, Apply, Resume, Rollback { to: 1 }, Apply, AutoRevert { to: 4 }, Scale, Stop, Start];
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.reason_code)), expected.map(Some));
    for (row, reason) in rows.into_iter().zip(expected) {
        assert_eq!(VersionRow { reason_code: None, ..row.clone() }.reason(), reason);
        assert_eq!(VersionRow { reason_text: "reworded".into(), ..row }.reason(), reason);
    }
}

#[test]
fn the_versions_of_other_releases_are_understood() {
    use VersionReason::{Apply, AutoRevert, Resume, Rollback, Scale, Start, Stop, Unknown, Up};
    let reason = |fields: Value| {
        let row = json!({"spec": spec("v1", &json!({})), "by": "user/ada", "atMs": 1});
        palisade_state::json::from_value::<VersionRow>(&with(row, &fields)).unwrap().reason()
    };
    for (text, expected) in [
        ("apply", Apply),
        ("up", Up),
        ("scale", Scale),
        ("start", Start),
        ("stop", Stop),
        ("resume", Resume),
        ("rollback to 12", Rollback { to: 12 }),
        ("autoRevert to 3", AutoRevert { to: 3 }),
        ("moved to 3", Unknown),
    ] {
        assert_eq!(reason(json!({ "reason": text })), expected);
    }

    let later =
        |code: &str| json!({"reason": "x", "reasonCode": {"code": code, "to": 2, "more": 1}});
    assert_eq!(reason(later("addedLater")), Unknown);
    assert_eq!(reason(later("scale")), Scale);
    assert_eq!(reason(later("rollback")), Rollback { to: 2 });
}

#[test]
fn an_instance_that_a_rehearsal_refuses_is_marked() {
    for is_rehearsal in [false, true] {
        let world = World::new(&["a"]);
        let mut rebuild = Rebuild::default();
        rebuild.rehearsal_users = is_rehearsal.then(BTreeMap::new);
        world.bench.commit(|tx| rebuild.write(tx));
        // A process is not on the cluster network, so nothing confines it.
        world.apply(spec("v1", &json!({"count": 1})));
        world.bench.settle();
        let told = world.told("a").spec.instances;
        assert_eq!(told.values().any(|one| one.labels.contains_key(WAIT_LABEL)), is_rehearsal);

        let mut status = world.status_of("a");
        status.instances[0].phase = InstancePhase::Pending;
        status.instances[0].code = AWAITED.into();
        world.report_as("a", &status);
        let mark = world.instances()[0].get("refusedByRehearsal").cloned();
        assert_eq!(mark, is_rehearsal.then_some(json!(true)));
    }
}
