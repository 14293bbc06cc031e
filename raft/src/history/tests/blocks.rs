//! Events and versions in blocks, and the stored form of each format.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use palisade_state::{Txn, command::EventDraft};

use super::{
    World,
    archive::{reader, scrub},
    empty, put, with_blocks, write,
};
use crate::history::{
    archive::{Book, Retention},
    kv::{MemShelf, Pair, Shelf},
};

fn pairs(book: &Book) -> Vec<Pair> {
    book.shelf.scan(&[0], &[0xff], usize::MAX).unwrap()
}

/// In each of `rounds` entries and batches, replaces so many rows and publishes an event for each.
fn churn(book: &mut Book, rounds: u64, rows: u64) -> World {
    let mut world = World::new();
    for round in 0..rounds {
        let text =
            |n| format!(r#"{{"instance":"web-{n}","round":{round},"message":"{:100}"}}"#, "");
        let event = |n| EventDraft {
            kind: "test.happened".into(),
            data: text(n).into(),
            ..EventDraft::default()
        };
        let mut commands = write(
            (0..rows)
                .map(|n| put(["t", "u"][n as usize % 2], &format!("k{n}"), &text(n)))
                .collect(),
        );
        commands.push(Txn { events: (0..rows).map(event).collect(), ..Txn::default() }.into());
        let range = world.apply(vec![commands], true).unwrap();
        book.append(&world.more(book, vec![range])).unwrap();
    }
    world
}

#[test]
fn blocks_read_as_single_rows_do_with_a_fiftieth_of_the_keys() {
    let (mut single, mut packed) = (empty(), with_blocks());
    churn(&mut single, 4, 1000);
    churn(&mut packed, 4, 1000);
    let (old, new) = (reader(&single), reader(&packed));
    for (from, limit) in [(0, 1000), (1, 1), (399, 700), (1000, 2), (3990, 100), (4001, 1)] {
        assert_eq!(old.events(from, limit), new.events(from, limit), "{from} {limit}");
    }
    for revision in 0..=4 {
        assert_eq!(old.ended("t", revision), new.ended("t", revision), "{revision}");
    }
    assert_eq!(old.lives("u", |_, _| true), new.lives("u", |_, _| true));
    assert_eq!(old.versions("u", b"k1"), new.versions("u", b"k1"));
    assert_eq!(new.versions("u", b"k1").unwrap().versions.len(), 3);
    let size = |book: &Book| (pairs(book).len(), book.progress.bytes.iter().sum::<u64>());
    let ((keys_before, bytes_before), (keys, bytes)) = (size(&single), size(&packed));
    assert!(keys * 50 < keys_before && bytes * 4 < bytes_before, "{keys} {bytes}");
}

#[test]
fn a_block_that_is_missing_or_altered_is_found() {
    let mut book = with_blocks();
    churn(&mut book, 3, 1000);
    let blocks = pairs(&book).into_iter().filter(|(key, _)| matches!(key[0], b'b' | b'e'));
    let blocks: Vec<Pair> = blocks.collect();
    assert!(blocks.len() > 10);
    for (key, value) in blocks {
        book.shelf.write(vec![(key.clone(), None)]).unwrap();
        assert!(scrub(&book).is_err(), "{key:?}");
        let mut altered = value.clone();
        altered[value.len() / 2] ^= 1;
        book.shelf.write(vec![(key.clone(), Some(altered))]).unwrap();
        let versions = ["t", "u"].map(|table| reader(&book).ended(table, 0));
        assert!(scrub(&book).is_err() || versions.iter().any(Result::is_err), "{key:?}");
        book.shelf.write(vec![(key, Some(value))]).unwrap();
    }
    scrub(&book).unwrap();
}

#[test]
fn retention_removes_whole_blocks_and_nothing_younger() {
    let mut book = with_blocks();
    let world = churn(&mut book, 5, 1000);
    let kept = Duration::from_millis(1500);
    while book
        .trim(world.wall_ms, &Retention { audit: kept, events: kept, versions: kept })
        .unwrap()
    {}
    assert_eq!((book.progress.event_first, book.progress.versions_from), (3001, 3));
    assert_eq!(reader(&book).events(0, 1).unwrap().items[0].0, 3001);
    assert_eq!(reader(&book).lives("t", |_, _| true).unwrap().len(), 1000);
    assert_eq!(book.progress.bytes, crate::history::sizes::count(&*book.shelf).unwrap());
    scrub(&Book::open(book.shelf.clone()).unwrap()).unwrap();
}

/// A golden file has a line for each key and its value, in hex. `PALISADE_GOLDEN=write` creates a missing one.
fn golden(format: u32, today: &Book) -> Book {
    let path = format!("{}/tests/golden/history-{format}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var("PALISADE_GOLDEN").is_ok_and(|what| what == "write")
        && !std::fs::exists(&path).unwrap()
    {
        let mut text = String::new();
        for (key, value) in pairs(today) {
            for (bytes, end) in [(key, ' '), (value, '\n')] {
                bytes.iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
                text.push(end);
            }
        }
        std::fs::write(&path, text).unwrap();
    }
    let bytes = |hex: &str| {
        Vec::from_iter(
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()),
        )
    };
    let (text, shelf) = (std::fs::read_to_string(path).unwrap(), MemShelf::default());
    let rows = text.lines().map(|line| line.split_once(' ').unwrap());
    shelf.write(rows.map(|(key, value)| (bytes(key), Some(bytes(value)))).collect()).unwrap();
    Book::open(Arc::new(shelf)).unwrap()
}

#[test]
fn each_format_is_read_and_written_as_it_always_was() {
    for (format, mut today) in [(1, empty()), (2, with_blocks())] {
        let world = churn(&mut today, 3, 4);
        let stored = golden(format, &today);
        assert!(pairs(&stored) == pairs(&today), "the bytes of format {format} changed");
        let events = reader(&stored).events(0, 100).unwrap().items;
        assert!(events.iter().map(|(seq, event)| (*seq, event)).eq(world.view().events(0)));
        let versions = reader(&stored).versions("u", b"k3").unwrap().versions;
        assert_eq!(Vec::from_iter(versions.iter().map(|past| past.ended_rev)), [2, 3]);
        assert!(versions[1].value.starts_with(br#"{"instance":"web-3","round":1"#));
    }
}
