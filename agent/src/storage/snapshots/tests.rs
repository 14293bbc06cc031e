//! Keeps snapshots of two small volumes on a disk whose size the tests choose.

use std::time::Duration;

use palisade_mirror::Meter;
use serde_json::{from_value, json};

use super::*;
use crate::{storage::pause::Writers, system::space::Space};

const MIB: u64 = 1 << 20;
const IDS: [&str; 3] = ["00000001", "00000002", "00000003"];

fn disk(size_mib: u64, free_mib: u64) -> Space {
    Space { size_bytes: size_mib * MIB, free_bytes: free_mib * MIB, ..Space::default() }
}

fn order(snapshot: &str) -> Capture {
    from_value(json!({"snapshot": snapshot, "volumes": ["vol_a", "vol_b"]})).unwrap()
}

fn write_rows(disks: &Disks) {
    for volume in ["vol_a/data", "vol_b/data"] {
        fs::create_dir_all(disks.root.join(volume)).unwrap();
        fs::write(disks.root.join(volume).join("rows"), vec![1; MIB as usize]).unwrap();
    }
}

/// Each snapshot takes 2 MiB, and shares nothing.
fn three_snapshots() -> (tempfile::TempDir, Disks) {
    take(IDS.map(order))
}

fn take(orders: [Capture; 3]) -> (tempfile::TempDir, Disks) {
    let dir = tempfile::tempdir().unwrap();
    let (disks, meter) = (Disks::new(dir.path().into()), Meter::default());
    write_rows(&disks);
    for order in orders {
        let mut capturing =
            Capturing::begin(&disks, &order, &Writers::default(), disk(100, 100), &meter).unwrap();
        capturing
            .pause(&Writers::default(), Duration::from_secs(600), &[], || (), |_| Ok(()))
            .unwrap();
        assert_eq!(capturing.commit().unwrap().bytes, [MIB, MIB]);
    }
    (dir, disks)
}

fn left(disks: &Disks) -> Vec<String> {
    let ids = disks.snapshot_dirs().unwrap().into_iter().map(|listed| listed.snapshot);
    BTreeSet::from_iter(ids).into_iter().collect()
}

#[test]
fn the_oldest_go_for_the_budget_for_space_and_for_age_and_are_reported() {
    let (_dir, disks) = three_snapshots();
    let now = Duration::from_millis(now_ms());
    for _ in 0..2 {
        disks.limit_snapshots(5 * MIB, now).unwrap();
        assert_eq!(left(&disks), IDS, "UNDO-12");
    }
    disks.limit_snapshots(5 * MIB, now + 2 * space::TRASH_TIME).unwrap();
    assert_eq!(left(&disks), IDS[1..]);

    let mut is_low = true;
    disks.expire_snapshots((u64::MAX, 0), || Ok(std::mem::take(&mut is_low))).unwrap();
    assert_eq!(left(&disks), IDS[2..], "a clock that has just jumped expires nothing");

    disks.expire_snapshots((u64::MAX, u64::MAX), || Ok(false)).unwrap();
    assert_eq!(disks.report_changes().unwrap().unwrap().disks["vol_b"].dropped_snapshots, IDS);
}

#[test]
fn one_that_is_being_read_stays_until_that_ends_even_in_the_trash() {
    let (_dir, disks) = three_snapshots();
    disks.remove(&from_value(json!({"volume": "vol_a"})).unwrap(), 1).unwrap();
    let reading = disks.open_snapshot("vol_a", IDS[0]).unwrap().unwrap();
    disks.discard_snapshots(&[IDS[0].to_owned()]).unwrap();
    disks.expire_snapshots((0, 0), || Ok(true)).unwrap();
    assert_eq!(left(&disks), IDS[..1]);

    drop(reading);
    disks.expire_snapshots((0, 0), || Ok(false)).unwrap();
    assert!(left(&disks).is_empty());
}

#[test]
fn one_that_is_being_restored_outlasts_the_shortage_that_its_first_volume_causes() {
    let (_dir, disks) = three_snapshots();
    disks.open_snapshot("vol_a", IDS[0]).unwrap().unwrap().1.note_restored();
    disks.expire_snapshots((0, 0), || Ok(true)).unwrap();
    assert_eq!(left(&disks), IDS[..1]);
}

#[test]
fn old_snapshots_make_room_only_if_that_is_enough_and_an_unfinished_one_is_cleaned_up() {
    let (_dir, disks) = three_snapshots();
    let meter = Meter::default();
    let begin =
        |space| Capturing::begin(&disks, &order("00000004"), &Writers::default(), space, &meter);
    for space in [disk(7, 7), disk(100, 5)] {
        assert_eq!(begin(space).err().unwrap().kind(), io::ErrorKind::StorageFull);
    }
    assert_eq!(left(&disks), IDS);

    drop(begin(disk(100, 11)).unwrap());
    let again = begin(disk(100, 100)).unwrap();
    disks.discard_snapshots(&[]).unwrap();
    assert_eq!(left(&disks), [IDS[1], IDS[2], "00000004"]);
    assert!(disks.captured(&order("00000004")).unwrap().is_none());

    drop(again);
    disks.discard_snapshots(&[]).unwrap();
    assert_eq!(left(&disks), IDS[1..]);
}

#[test]
fn a_spared_snapshot_makes_no_room_for_a_new_one() {
    let (_dir, disks) = three_snapshots();
    let mut order = order("00000004");
    order.spared = vec![IDS[0].to_owned()];

    drop(
        Capturing::begin(&disks, &order, &Writers::default(), disk(100, 11), &Meter::default())
            .unwrap(),
    );
    disks.discard_snapshots(&[]).unwrap();
    assert_eq!(left(&disks), [IDS[0], IDS[2]]);
}

#[test]
fn automatic_snapshots_go_before_spared_ones_and_those_before_manual_ones() {
    let mut orders = IDS.map(order);
    orders[0].is_manual = true;
    orders[2].spared = vec![IDS[1].to_owned()];
    let (_dir, disks) = take(orders);

    disks.expire_snapshots((0, 0), || Ok(true)).unwrap();
    let disk = &disks.report_changes().unwrap().unwrap().disks["vol_a"];
    assert_eq!(disk.dropped_snapshots, [IDS[2], IDS[1], IDS[0]]);
}

#[test]
fn a_snapshot_in_the_trash_stays_readable_and_goes_first_for_space() {
    let mut orders = IDS.map(order);
    orders[1].is_manual = true;
    let (_dir, disks) = take(orders);
    disks.trash_snapshots(&[IDS[1].to_owned()]).unwrap();
    assert!(disks.open_snapshot("vol_a", IDS[1]).unwrap().is_some());

    let mut is_low = true;
    disks.expire_snapshots((0, 0), || Ok(std::mem::take(&mut is_low))).unwrap();
    assert_eq!(left(&disks), [IDS[0], IDS[2]]);
}

#[test]
fn manual_snapshots_push_none_out_of_the_budget() {
    let mut orders = IDS.map(order);
    orders[1].is_manual = true;
    orders[2].is_manual = true;
    let (_dir, disks) = take(orders);
    disks.limit_snapshots(3 * MIB, Duration::ZERO).unwrap();
    assert!(!disks.snapshot_parts().unwrap().iter().any(Part::is_trashed));
}

#[test]
fn a_manual_snapshot_makes_room_only_for_another() {
    let mut orders = IDS.map(order);
    orders[0].is_manual = true;
    orders[1].is_manual = true;
    let (_dir, disks) = take(orders);
    let (mut next, meter) = (order("00000004"), Meter::default());
    assert!(Capturing::begin(&disks, &next, &Writers::default(), disk(100, 11), &meter).is_err());

    next.is_manual = true;
    drop(Capturing::begin(&disks, &next, &Writers::default(), disk(100, 11), &meter).unwrap());
    let disk = &disks.report_changes().unwrap().unwrap().disks["vol_a"];
    assert_eq!(disk.snapshots.as_deref().unwrap(), [IDS[1], IDS[2], "00000004"]);
}
