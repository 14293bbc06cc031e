//! Exchanges on a real file system.

use std::{fs, io::Seek, os::unix::fs::symlink, path::Path};

use super::*;
use crate::{
    listing::list,
    merge::{
        Merge,
        tests::{listed, tree},
    },
};

/// A link on which the other side has sent these paths.
fn sending(from: &Path, paths: &[String]) -> Link {
    let mut wire = tempfile::tempfile().unwrap();
    let mut link =
        Link { input: Box::new(io::empty()), output: Box::new(wire.try_clone().unwrap()) };
    send_files(&mut link, from, paths).unwrap();
    wire.rewind().unwrap();
    Link { input: Box::new(wire), output: Box::new(io::sink()) }
}

/// Returns the paths that are refused.
fn fetch(from: &Path, to: &Path, paths: &str, before: &str) -> Vec<String> {
    let before = listed(before);
    let expected =
        Contents::from_iter(paths.split(' ').map(|path| (path.into(), before.get(path).cloned())));
    let mut link = sending(from, &Vec::from_iter(expected.keys().cloned()));
    receive_files(&mut link, to, &expected, Links::Within).unwrap().refused.into_keys().collect()
}

#[test]
fn only_what_is_as_expected_is_replaced_or_deleted() {
    let (from, to) = (tree("a=2 b=2 d=2 new/f=2 x/y=2"), tree("a=1 b=9 d/e=1 gone=1 mine=9 x=1"));
    let paths = "a b d d/e gone mine new/f x x/y";
    let refused = fetch(from.path(), to.path(), paths, "a=1 b=1 d/e=1 gone=1 mine=1 x=1");
    assert_eq!(refused, ["b", "mine"]);
    assert_eq!(list(to.path()).unwrap(), listed("a=2 b=9 d=2 mine=9 new/f=2 x/y=2"));
}

#[test]
fn nothing_outside_the_directory_is_read_or_written() {
    let (from, top) = (tree("live/a=2 out/secret=2"), tree("project/a=1 secret=1"));
    let to = top.path().join("project");
    symlink(top.path(), to.join("out")).unwrap();
    symlink(top.path(), from.path().join("far")).unwrap();
    for (name, target) in [("live/good", "../a"), ("live/up", "../.."), ("via", "live/..")] {
        symlink(target, from.path().join(name)).unwrap();
    }
    let paths = "far far/secret live/good live/up out/secret via";
    let refused = fetch(from.path(), &to, paths, "out/secret=1");
    assert_eq!(refused, ["far", "live/up", "out/secret", "via"]);
    assert_eq!(fs::read(to.join("live/good")).unwrap(), b"1");
    assert!(!to.join("far").exists());

    let before = list(top.path()).unwrap();
    for path in ["../new", top.path().join("new").to_str().unwrap(), ".GIT/config", ""] {
        let mut link = sending(from.path(), &["live/a".to_owned()]);
        let expected = Contents::from([(path.to_owned(), None)]);
        assert!(receive_files(&mut link, &to, &expected, Links::Within).is_err(), "{path}");
    }
    assert_eq!(list(top.path()).unwrap(), before);
    assert_eq!(fs::read(top.path().join("secret")).unwrap(), b"1");
}

#[test]
fn a_merge_deletes_what_is_deletable_and_never_a_fetched_file() {
    let mut sent = Sent { files: listed("dump=1 old=1 table=1"), ..Sent::default() };
    let mut record = Record::default();
    record.own.files.insert("dump".into(), sent.files.get("dump").cloned());
    record.deletable = Some(["dump".into(), "old".into()].into());
    record.apply(&mut sent);
    let copy = tree("dump=1 log=9 old=1 table=1");
    let merge = Merge::plan(copy.path(), &sent, &listed("new=1")).unwrap();
    assert_eq!((merge.deletions, merge.kept), (vec!["old".into()], vec!["table".into()]));
}

#[test]
fn a_survey_arrives_whole_at_the_cost_of_what_the_client_lacks() {
    use std::os::unix::net::UnixStream;

    let entry = |number: usize| {
        let content = Some(crate::listing::describe_link(&number.to_le_bytes()));
        (format!("src/{number}"), Entry { content, bytes: 7, ..Entry::default() })
    };
    let local = Survey { entries: (0..5000).map(entry).collect(), ..Survey::default() };
    let mut remote = Survey { seed: "seed".to_owned(), ..local.clone() };
    let written = Entry { stamp: "1".to_owned(), is_open: true, ..Entry::default() };
    remote.entries.insert("src/2500.db".to_owned(), written);
    let expected = remote.entries.clone();

    // The node's output goes to a file, whose size is what travels.
    let (client, node) = UnixStream::pair().unwrap();
    let base = serde_json::to_vec(&Columns::from(local.clone())).unwrap();
    let format = palisade_tunnel::delta::Format::List;
    let (_, hashes) = palisade_tunnel::delta::Base::read(format, &base[..]).unwrap();
    Link { input: Box::new(io::empty()), output: Box::new(client) }.send_frame(&hashes.0).unwrap();
    let mut wire = tempfile::tempfile().unwrap();
    let mut link = Link { input: Box::new(node), output: Box::new(wire.try_clone().unwrap()) };
    link.send_changes(&Columns::from(remote)).unwrap();
    assert!(wire.stream_position().unwrap() < base.len() as u64 / 50);

    wire.rewind().unwrap();
    let mut link = Link { input: Box::new(wire), output: Box::new(io::sink()) };
    let arrived = Survey::from(link.receive_changes::<Columns>(&Columns::from(local)).unwrap());
    assert!(arrived.entries == expected && arrived.seed == "seed");
}
