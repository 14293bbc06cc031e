//! `HIST-9`: runs that one replica's history passes to another's.

use std::ops::RangeInclusive;

use super::{World, with_blocks, write};
use crate::history::{
    archive::Book,
    blocks,
    keys::Numbered,
    reading::Reader,
    run::{Filled, Run, Sequence},
    scrub::Scrub,
};

fn world(records: u64) -> World {
    let mut world = World::new();
    world.tell(records);
    world
}

/// A history that has only these audit records and events.
fn book(world: &World, has: &[RangeInclusive<u64>]) -> Book {
    let mut book = with_blocks();
    let mut more = world.more(&book, vec![]);
    let is_had = |seq: &u64| has.iter().any(|range| range.contains(seq));
    more.audit.retain(|record| is_had(&record.seq));
    more.events.retain(|(seq, _)| is_had(seq));
    book.append(&more).unwrap();
    book
}

fn reader(book: &Book) -> Reader {
    Reader { shelf: book.shelf.clone(), progress: book.progress.clone() }
}

fn lacking(book: &Book, of: Sequence) -> Vec<(u64, u64)> {
    of.lacking(&book.progress).iter().map(|gap| (gap.from, gap.to)).collect()
}

/// Fetches everything that a peer has. After each run, reopens the history and reads all of it.
fn refill(book: &mut Book, peer: &Book, of: Sequence, since_ms: u64) {
    for (from, mut to) in lacking(book, of) {
        loop {
            let run = reader(peer).run(of, from, to, since_ms).unwrap();
            if run.rows.is_empty() {
                break;
            }
            to = run.first - 1;
            assert_eq!(book.fill(run), Ok(Filled::Taken));
            *book = Book::open(book.shelf.clone()).unwrap();
            let mut scrub = Scrub::begin();
            while scrub != Scrub::Done {
                scrub = scrub.step(&reader(book)).unwrap();
            }
        }
    }
}

#[test]
fn peers_that_each_have_a_part_make_a_whole() {
    let world = world(1300);
    let mut ours = book(&world, &[50..=60, 1290..=1300]);
    for of in Sequence::ALL {
        assert_eq!(lacking(&ours, of), [(1, 49), (61, 1289)]);
        refill(&mut ours, &book(&world, &[5..=20, 70..=80, 100..=1250]), of, 0);
        assert_eq!(lacking(&ours, of), [(1, 4), (21, 49), (61, 69), (81, 99), (1251, 1289)]);
        refill(&mut ours, &book(&world, &[1..=99, 1200..=1300]), of, 0);
    }
    let all = |book: &Book| {
        let rows = |kind| blocks::range(&*book.shelf, kind, (1, 1300), usize::MAX).unwrap();
        [Numbered::Audit, Numbered::Event].map(rows)
    };
    assert!(all(&ours) == all(&book(&world, &[1..=1300])), "byte for byte");
}

#[test]
fn what_retention_would_remove_is_not_fetched() {
    let world = world(30);
    let since_ms = world.view().audit(11).next().unwrap().at_ms;
    let mut ours = book(&world, &[25..=30]);
    for of in Sequence::ALL {
        refill(&mut ours, &book(&world, &[1..=30]), of, since_ms);
        assert_eq!(lacking(&ours, of), [(1, 10)]);
    }
}

#[test]
fn what_does_not_fit_changes_nothing() {
    let world = world(30);
    let mut other = World::new();
    other.apply(vec![write(vec![])], false);
    other.tell(30);
    let (right, forged) = (reader(&book(&world, &[1..=30])), reader(&book(&other, &[1..=30])));
    let mut ours = book(&world, &[1..=10, 21..=30]);
    let before = ours.shelf.scan(&[0], &[0xff], 100).unwrap();
    let mut refused = |run: Run, words: &str| {
        let filled = format!("{:?}", ours.fill(run).unwrap());
        assert!(filled.contains(words), "{filled}");
        assert_eq!(ours.shelf.scan(&[0], &[0xff], 100).unwrap(), before);
    };
    let audit = |of: &Reader, from, to| of.run(Sequence::Audit, from, to, 0).unwrap();
    refused(audit(&forged, 15, 20), "entry 21 of the audit records does not follow");
    refused(audit(&forged, 11, 15), "entry 11 of the audit records does not follow");
    let mut mixed = audit(&right, 11, 20);
    mixed.rows[4] = audit(&forged, 15, 15).rows.remove(0);
    refused(mixed, "entry 15 of the audit records does not follow");
    refused(Run { first: 12, ..audit(&right, 11, 15) }, "does not match its hash");
    refused(audit(&right, 15, 21), "NotLacking");
    for first in [0, u64::MAX] {
        refused(Run { first, ..audit(&right, 11, 15) }, "NotLacking");
    }
    let mut events = right.run(Sequence::Events, 11, 20, 0).unwrap();
    events.rows.swap(2, 3);
    refused(events.clone(), "entry 14 of the events does not follow");
    events.rows[0][3] ^= 1;
    refused(events, "event 11 is corrupt");
}
