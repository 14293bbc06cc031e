//! The archive, its limits and searches, on real files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use palisade_history_wire::{
    APP_LABEL, TENANT_LABEL,
    logs::{Item, Position, Query, Run, RunEnd, Source},
};
use palisade_proto::agent::InstanceSpec;
use tempfile::TempDir;

use super::{
    archive::{Archive, Owner},
    budget::{Limits, Sweeper},
    lines::{LINE_BYTES_MAX, Lines},
    search,
};
use crate::driver::{log::Writer, segments};

const ROOMY: Limits = Limits { retention_ms: u64::MAX, budget_bytes: 1 << 40 };

struct Node {
    dir: TempDir,
    archive: Archive,
}

impl search::Sink for Vec<Item> {
    fn send(&mut self, item: Item) -> io::Result<()> {
        self.push(item);
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = Self { archive: Archive::open(dir.path()), dir };
        node.sweep(ROOMY, 0);
        node
    }

    fn log(&self, id: &str) -> PathBuf {
        fs::create_dir_all(self.dir.path().join(id)).unwrap();
        self.dir.path().join(id).join("log")
    }

    fn start(&self, id: &str, tenant: &str, bytes_max: u64) -> Writer {
        self.archive.attach(id, &self.log(id)).unwrap();
        let owner = Owner { tenant: tenant.into(), workload: id.into(), ..Owner::default() };
        self.archive.change(id, |record| record.owner = owner).unwrap();
        Writer::new(self.log(id), bytes_max, 2)
    }

    fn remove(&self, id: &str, at_ms: u64) {
        fs::remove_dir_all(self.dir.path().join(id)).unwrap();
        self.archive.detach(id, at_ms).unwrap();
    }

    fn sweep(&self, limits: Limits, now_ms: u64) {
        Sweeper::new(self.archive.clone()).sweep(limits, now_ms).unwrap();
    }

    fn items(&self, ids: &[&str], change: impl FnOnce(&mut Query)) -> Vec<Item> {
        let (mut query, mut items) = (Query::default(), Vec::new());
        for id in ids {
            query.sources.push(Source::default());
            query.sources.last_mut().unwrap().id = (*id).to_owned();
        }
        change(&mut query);
        search::run(&self.archive, &query, 0, &mut items).unwrap();
        items
    }

    fn search(&self, ids: &[&str], change: impl FnOnce(&mut Query)) -> Vec<String> {
        texts(self.items(ids, change))
    }
}

fn texts(items: Vec<Item>) -> Vec<String> {
    let text = |item| match item {
        Item::Line { data, .. } => Some(data.into_parts().0),
        Item::Marker { run, .. } => {
            Some(format!("<{} {}>", if run.end.is_some() { "end" } else { "start" }, run.number))
        }
        Item::Gap { .. } => Some("<gap>".to_owned()),
        Item::Unknown { .. } => Some("<unknown>".to_owned()),
        _ => None,
    };
    items.into_iter().filter_map(text).collect()
}

/// Writes each number as a line, at that many seconds.
fn write(writer: &mut Writer, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        writer.write(number * 1000, false, format!("{number}\n").as_bytes());
    }
}

fn numbers(all: impl IntoIterator<Item = u64>) -> Vec<String> {
    all.into_iter().map(|number| number.to_string()).collect()
}

fn bytes_in(dir: &Path) -> u64 {
    let sizes = segments::list(dir).unwrap().into_iter();
    sizes.map(|(number, _)| segments::path(dir, number).metadata().unwrap().len()).sum()
}

#[test]
fn logs_outlive_rotation_removal_and_the_agent_and_are_merged_by_time() {
    let mut node = Node::new();
    write(&mut node.start("odd", "", 100), (1..200).step_by(2));
    write(&mut node.start("even", "", 100), (0..200).step_by(2));
    node.remove("odd", 1);
    node.archive = Archive::open(node.dir.path());
    assert_eq!(node.search(&["odd", "even"], |_| {}), numbers(0..200));
    let some = node.search(&["odd", "even", "other"], |query| {
        (query.since_ms, query.until_ms) = (Some(50_000), Some(130_000));
        query.grep = Some("[05]$".into());
    });
    assert_eq!((some[0].as_str(), &some[1..]), ("<unknown>", &numbers((50..=130).step_by(5))[..]));
}

#[test]
fn a_tail_counts_lines_that_span_files_once() {
    let node = Node::new();
    let mut writer = node.start("a", "", 40);
    for number in 10..60 {
        writer.write(1, false, format!("{}", number / 10).as_bytes());
        writer.write(1, false, format!("{}\n", number % 10).as_bytes());
    }
    for tail in 0..60 {
        let items = node.items(&["a"], |query| query.tail = Some(tail));
        assert_eq!(items[0], Item::Count(tail.min(50)));
        assert_eq!(texts(items), numbers(60 - tail.min(50)..60), "{tail}");
    }
    let found =
        node.search(&["a"], |query| (query.tail, query.grep) = (Some(2), Some("7$".into())));
    assert_eq!(found, ["47", "57"]);
}

#[test]
fn a_search_by_time_finds_every_line_of_large_files_and_across_a_jump_of_the_clock() {
    let node = Node::new();
    let mut writer = node.start("a", "", 300_000);
    write(&mut writer, (100_000..130_000).chain(110_000..125_000));
    let between = |from: u64, to: u64| {
        node.search(&["a"], |it| (it.since_ms, it.until_ms) = (Some(from * 1000), Some(to * 1000)))
    };
    assert_eq!(between(117_000, 117_002), numbers((117_000..117_003).chain(117_000..117_003)));
    assert_eq!(between(129_998, 900_000), numbers(129_998..130_000));
    assert_eq!(between(0, 100_001), numbers(100_000..100_002));
}

#[test]
fn the_files_of_an_older_writer_are_kept_and_what_it_deleted_is_a_gap() {
    let node = Node::new();
    let log = node.log("old");
    let mut writer = Writer::new(log.clone(), 30, 2);
    write(&mut writer, 10..20);
    node.archive.attach("old", &log).unwrap();
    fs::remove_file(segments::link_of(&log)).unwrap();
    write(&mut writer, 20..30);
    let found = node.search(&["old"], |_| {});
    assert_eq!(found.iter().filter(|text| *text == "<gap>").count(), 2, "{found:?}");
    assert!(found[0] == "<gap>" && found.contains(&"19".into()) && found.ends_with(&["29".into()]));
}

#[test]
fn a_huge_or_binary_line_is_read_in_pieces_and_whole() {
    let node = Node::new();
    let data: Vec<u8> = (11..=255).cycle().take(3_000_000).chain([b'\n']).collect();
    node.start("a", "", 1 << 20).write(1, true, &data);
    let mut lines = Lines::open(&node.archive.dir("a").unwrap(), Position::default());
    let mut read = Vec::new();
    while let Some(line) = lines.next().unwrap() {
        assert!(line.stderr && line.text.len() < 2 * LINE_BYTES_MAX);
        read.extend(line.text.into_iter().chain((!line.partial).then_some(b'\n')));
    }
    assert!(read == data);
}

#[test]
fn runs_are_marked_and_selected_and_a_follower_gets_everything_once() {
    let node = Node::new();
    let mut writer = node.start("a", "", 50);
    let note = |number, has_ended: bool| {
        let (mut run, at) = (Run::default(), node.archive.end("a").unwrap());
        (run.number, run.end) = (number, has_ended.then(RunEnd::default));
        node.archive.change("a", |record| record.note(run, at, !has_ended)).unwrap();
    };
    let (mut after, mut followed) = (None, Vec::new());
    let mut follow = || {
        let items = node.items(&["a"], |it| (it.sources[0].after, it.is_followed) = (after, true));
        let Some(Item::End(cursors)) = items.last() else { panic!("{items:?}") };
        after = Some(cursors[0]);
        followed.extend(texts(items));
    };
    note(1, false);
    write(&mut writer, 1..3);
    writer.write(3000, false, b"un");
    follow();
    writer.write(3000, false, b"finished\n");
    note(1, true);
    follow();
    note(2, false);
    // A report from before the restart arrives late.
    note(1, true);
    write(&mut writer, 4..6);
    follow();
    follow();
    let all = ["<start 1>", "1", "2", "unfinished", "<end 1>", "<start 2>", "4", "5"];
    assert_eq!(followed, all);
    assert_eq!(node.search(&["a"], |_| {}), all);
    assert_eq!(node.search(&["a"], |query| query.sources[0].run = Some(1)), all[..5]);
}

/// `KEEP-1`
#[test]
fn a_noisy_tenant_loses_its_own_logs_first() {
    let node = Node::new();
    write(&mut node.start("quiet", "calm", 2000), 0..1000);
    node.remove("quiet", 1);
    for id in ["loud-1", "loud-2", "loud-3"] {
        write(&mut node.start(id, "noisy", 2000), 1000..5000);
    }
    node.sweep(Limits { budget_bytes: 80_000, ..ROOMY }, 0);
    assert_eq!(node.search(&["quiet"], |_| {}), numbers(0..1000));
    let kept: u64 = node.archive.list().iter().map(|one| bytes_in(&one.dir)).sum();
    assert!(kept <= 80_000 && kept > 50_000, "{kept}");
    let loud = node.search(&["loud-2"], |_| {});
    assert_eq!((loud[0].as_str(), loud.last().unwrap().as_str()), ("<gap>", "4999"));
}

#[test]
fn a_writer_keeps_to_the_budget_without_an_agent() {
    let node = Node::new();
    node.sweep(Limits { budget_bytes: 10_000, ..ROOMY }, 0);
    write(&mut node.start("a", "", 1000), 0..5000);
    let kept = bytes_in(&node.archive.dir("a").unwrap());
    assert!((10_000..13_000).contains(&kept), "{kept}");
}

#[test]
fn a_log_expires_after_its_removal_and_never_while_its_instance_is_there() {
    let (node, removed_ms) = (Node::new(), 1 << 50);
    write(&mut node.start("gone", "", 1000), 0..3);
    write(&mut node.start("here", "", 1000), 3..6);
    node.remove("gone", removed_ms);
    let limits = Limits { retention_ms: 1000, ..ROOMY };
    node.sweep(limits, removed_ms + 1000);
    assert_eq!(node.search(&["gone", "here"], |_| {}), numbers(0..6));
    node.sweep(limits, removed_ms + 1001);
    assert_eq!(node.search(&["gone", "here"], |_| {}), ["<unknown>", "3", "4", "5"]);
    assert!(!node.dir.path().join("logs/gone").exists());
}

#[test]
fn a_sidecars_log_belongs_to_the_tenant_and_the_app_of_its_instance() {
    let mut main = InstanceSpec { id: "in_a".into(), ..InstanceSpec::default() };
    let sidecar = InstanceSpec { id: "in_a.proxy".into(), ..main.clone() };
    main.labels.extend([(TENANT_LABEL.into(), "shop".into()), (APP_LABEL.into(), "till".into())]);
    let owner = &Owner::of_all(&[sidecar, main])["in_a.proxy"];
    assert_eq!((owner.tenant.as_str(), owner.app.as_str()), ("shop", "till"));
}

fn unbatched(item: Item) -> Vec<Item> {
    let Item::Lines(spans) = item else { return vec![item] };
    let mut items = Vec::new();
    for (source, at_ms, stderr, text) in spans {
        for line in text.split_terminator('\n') {
            let data = line.as_bytes().to_vec().into();
            items.push(Item::Line { source, at_ms, stderr, partial: false, data });
        }
    }
    items
}

#[test]
fn batches_have_the_same_lines_in_few_items() {
    let node = Node::new();
    let (mut odd, mut even) = (node.start("odd", "", 1 << 20), node.start("even", "", 1 << 20));
    write(&mut odd, (1..4000).step_by(2));
    write(&mut even, (0..4000).step_by(2));
    odd.write(4_000_000, false, b"one\n\ntwo\r\n\xff\nthree\n");
    odd.write(4_000_000, true, b"error\n");
    even.write(4_000_001, false, &[&[b'x'; 2 * LINE_BYTES_MAX][..], b"\nunfinished"].concat());
    for grep in [None, Some("[5e]")] {
        let items = |is_batched| {
            node.items(&["odd", "even", "other"], |query| {
                (query.is_batched, query.grep) = (is_batched, grep.map(str::to_owned));
            })
        };
        let (single, batched) = (items(false), items(true));
        assert!(single.len() > 1000 && batched.len() < 15, "{} items", batched.len());
        assert_eq!(Vec::from_iter(batched.into_iter().flat_map(unbatched)), single);
    }
}

#[test]
fn a_batch_of_control_characters_fits_into_a_message() {
    let node = Node::new();
    let mut writer = node.start("a", "", 1 << 20);
    for length in [LINE_BYTES_MAX - 100, LINE_BYTES_MAX - 1, 10] {
        writer.write(1, false, &[&vec![1; length][..], b"\n"].concat());
    }
    let items = node.items(&["a"], |query| query.is_batched = true);
    let largest = items.iter().map(|item| serde_json::to_vec(item).unwrap().len()).max().unwrap();
    assert!((700_000..(1 << 20) - super::MESSAGE_BYTES).contains(&largest), "{largest}");
}

#[test]
fn a_log_stays_a_clients_after_its_task_has_lost_its_settings_and_the_agent_has_restarted() {
    let node = Node::new();
    let finished =
        InstanceSpec { id: "dump".into(), driver: "process.v4".into(), ..InstanceSpec::default() };
    let mut running = finished.clone();
    running
        .labels
        .insert(palisade_node_config::instance::LABEL.into(), r#"{"attach": "output"}"#.into());
    let owner = Owner::of_all(&[running]).remove("dump").unwrap();
    assert!(owner.is_attached);
    node.archive.attach("dump", &node.log("dump")).unwrap();
    node.archive.change("dump", |record| record.owner = owner).unwrap();

    let archive = Archive::open(node.dir.path());
    archive.attach("dump", &node.log("dump")).unwrap();
    let recorder =
        super::runs::Recorder::new(palisade_state::step::StepRuntime::new(1), archive.clone());
    recorder.follow(&[finished]);
    assert!(archive.list()[0].owner.is_attached && !recorder.is_behind("dump"), "RUN-3");
}
